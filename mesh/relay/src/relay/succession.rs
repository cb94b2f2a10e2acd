//! The end of a relay at a reload, and the start of the next one.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use portolan_model::Protocol;
use portolan_plane::{BanList, EnginePorts, Frontends};
use tokio::{runtime::Handle, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{Relay, read};
use crate::{
    RelayConfig,
    engine::Engine,
    handover::{Handover, ListPlaces, Parked, ParkedFrontend},
    listener::Listener,
    served::{Served, lock},
    tcp,
    vips::Vips,
};

/// The time that the relay's threads have to come to rest. They wait for nothing but the CPU.
const REST_WAIT: Duration = Duration::from_secs(10);

impl Relay {
    /// Stops the relay without closing a socket. The result lets [`Self::resume`] go on, also in another program.
    pub fn hand_over(mut self) -> Handover {
        *lock(&self.engine.parking) = Some(Handover::default());
        let frontends: Vec<Arc<Served>> = read(&self.table).values().cloned().collect();
        self.vips.close();
        self.engine.listening.close();
        for served in &frontends {
            served.closing.cancel();
            served.tasks.close();
        }
        let at_rest = async {
            self.engine.listening.wait().await;
            for served in
                frontends.iter().filter(|served| served.frontend.protocol == Protocol::Tcp)
            {
                served.tasks.wait().await;
            }
        };
        if self.engine.runtime.block_on(async { timeout(REST_WAIT, at_rest).await }).is_err() {
            tracing::warn!("some connections were not handed over in time and will be closed");
        }
        let mut handover = lock(&self.engine.parking).take().unwrap_or_default();
        if let [tcp, udp] = park(std::mem::take(&mut self.vips.listeners), &mut handover)[..] {
            handover.parked.vips = Some((tcp, udp));
        }
        let mut lists = ListPlaces::default();
        for (served, spec) in frontends.iter().zip(self.specs.values()) {
            let listeners =
                park(self.listeners.remove(&served.frontend).unwrap_or_default(), &mut handover);
            handover.parked.add(spec, listeners, &mut lists);
            handover.parked.turns.push(served.turn.load(Ordering::Relaxed));
        }
        handover
    }

    /// Does the same as [`Self::new`], and serves everything that an earlier relay has handed over. Limits apply only to
    /// new frontends and flows.
    ///
    /// `bans` is called if there are published ports. Their new clients and all datagrams wait for it, while TCP connections go on.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn resume(
        config: RelayConfig,
        runtime: Handle,
        handover: Handover,
        bans: impl FnOnce() -> Arc<BanList>,
    ) -> io::Result<Self> {
        let Handover {
            parked: Parked { vips, lists, frontends, turns, connections, flows },
            mut luggage,
        } = handover;
        let mut relay = Self {
            engine: Arc::new(Engine::new(config, runtime)),
            table: Arc::default(),
            specs: Frontends::new(),
            listeners: BTreeMap::new(),
            ports: 0,
            vips: Vips::new(),
            transparent: BTreeMap::new(),
            bound: BTreeMap::new(),
            engine_ports: EnginePorts::default(),
            dockers: BTreeSet::new(),
            ended: CancellationToken::new(),
        };
        let (mut sockets, mut turns) = (Vec::new(), turns.into_iter());
        let lists: Vec<_> = lists.into_iter().map(Arc::new).collect();
        for ParkedFrontend { mut spec, list, shared_list, other_shared_lists, listeners } in
            frontends
        {
            spec.policy.allow = lists.get(list).map(Arc::as_ref).cloned().unwrap_or_default();
            let shared = shared_list.into_iter().chain(other_shared_lists);
            spec.policy.allow_shared =
                shared.filter_map(|place| lists.get(place)).cloned().collect();
            let served = Arc::new(Served::new(&Arc::new(spec), &relay.ended));
            served.turn.store(turns.next().unwrap_or(0), Ordering::Relaxed);
            sockets.extend(listeners.into_iter().map(|place| (Arc::clone(&served), place)));
            relay.insert(served);
        }
        let table = read(&relay.table).clone();
        relay.vips.serve(table.values());
        for connection in connections {
            if let Some(served) = table.get(&connection.frontend) {
                tcp::resume(&relay.engine, served, connection, &mut luggage);
            }
        }
        // A listener would begin a new flow for a client whose flow is not back yet.
        let (engine, mut listeners) = (Arc::clone(&relay.engine), HashMap::new());
        let _not_yet = engine.resuming.clone().drop_guard();
        relay.vips.listen(
            &engine,
            vips.and_then(|(tcp, udp)| luggage.take(tcp).zip(luggage.take(udp))),
        )?;
        listeners.extend(vips.map(|(_, udp)| udp).zip(relay.vips.listeners.last().cloned()));
        if !sockets.is_empty() {
            relay.set_bans(&bans());
        }
        for (served, place) in sockets {
            if let Some(socket) = luggage.take(place) {
                listeners.insert(place, relay.listen(&served, socket)?);
            }
        }
        for flow in flows {
            if let (Some(Listener::Udp(listener)), Some(served)) =
                (listeners.get(&flow.listener), table.get(&flow.frontend))
            {
                listener.resume(&engine, served, &flow, &mut luggage);
            }
        }
        Ok(relay)
    }
}

/// Adds listeners and their UDP flows to a handover. Returns the places of the listeners.
fn park(listeners: Vec<Listener>, handover: &mut Handover) -> Vec<usize> {
    let places = listeners.into_iter().filter_map(|listener| {
        let place = handover.luggage.put(listener.duplicate().ok()?);
        if let Listener::Udp(listener) = listener {
            listener.park(place, handover);
        }
        Some(place)
    });
    places.collect()
}
