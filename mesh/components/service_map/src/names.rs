//! Gives the ends of calls their names.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use portolan_api::MapRow;
use portolan_ebpf::Call;
use portolan_model::{
    Directory, NetworkContext, Protocol, Scope, Side, Snapshot, TaskId, Workload, is_internet,
};
use portolan_overlay::Refused;
use sandboxes::Sandbox;
use tokio::time::Instant;

/// The time for which a container that has ended keeps its name.
const NAME_TTL: Duration = Duration::from_mins(3);

/// The row to which a call belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pair {
    pub from: String,
    pub to: String,
    pub port: (Protocol, u16),
    /// The rule that would allow an end outside, if it needs one.
    pub outside: Option<String>,
    /// Set if a relay judges the call, whose refusals no filter counts. True under `audit`.
    pub refused_by_relay: Option<bool>,
}

/// The result of a search for names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Named {
    Pair(Pair),
    /// The call does not count here.
    Not,
    /// A record may be on its way. If none comes, this is the result.
    Later(Option<Pair>),
}

struct Local {
    workload: Workload,
    network: NetworkContext,
    seen: Instant,
}

/// The containers of this node and of the cluster.
#[derive(Default)]
pub(super) struct Names {
    input: Option<(Arc<Snapshot>, Arc<Vec<Sandbox>>)>,
    /// It is made when the first call needs it.
    directory: Option<Directory>,
    locals: BTreeMap<TaskId, Local>,
    cookies: BTreeMap<u64, TaskId>,
}

impl Names {
    /// Takes the latest state.
    pub(super) fn update(
        &mut self,
        snapshot: &Arc<Snapshot>,
        sandboxes: &Arc<Vec<Sandbox>>,
        now: Instant,
    ) {
        let before = self.input.replace((Arc::clone(snapshot), Arc::clone(sandboxes)));
        if before.is_none_or(|(it, _)| !Arc::ptr_eq(&it, snapshot)) {
            self.directory = None;
        }
        for sandbox in sandboxes.iter() {
            let Ok(netns) = &sandbox.netns else { continue };
            let workload = sandbox.workload(snapshot);
            let network = sandbox.network.completed(snapshot, &workload);
            self.locals.insert(sandbox.id.clone(), Local { workload, network, seen: now });
            self.cookies.extend(netns.cookie.map(|it| (it, sandbox.id.clone())));
        }
        self.locals.retain(|_, local| now - local.seen < NAME_TTL);
        self.cookies.retain(|_, id| self.locals.contains_key(id));
    }

    /// Names a connection. Its caller counts it, unless that is outside.
    pub(super) fn of_call(&mut self, call: &Call) -> Named {
        let Some(id) = self.cookies.get(&call.netns).cloned() else { return Named::Later(None) };
        let side = if call.is_incoming { Side::From } else { Side::To };
        let port = (Protocol::Tcp, call.port);
        let Some(view) = self.view(&id) else { return Named::Not };
        let other = call.peer.and_then(|ip| view.directory.at(&view.local.workload, ip));
        match (side, other) {
            (Side::From, Some(_)) => Named::Not,
            (Side::To, Some(other)) => {
                let pair = view.pair(side, other.name(), port);
                Named::Pair(Pair { refused_by_relay: view.by_relay(other, call), ..pair })
            }
            (_, None) => match view.stranger(side, call.peer, port) {
                // A balancer's caller has counted the call.
                Named::Later(_) if side == Side::From => Named::Not,
                named => named,
            },
        }
    }

    /// Names a call that a filter has refused, and returns true if that only audits.
    pub(super) fn of_refusal(&mut self, id: &TaskId, refused: &Refused) -> (Named, bool) {
        let Some(view) = self.view(id) else { return (Named::Not, false) };
        let (own, Refused { side, peer, port }) = (&view.local.workload, *refused);
        let named = match view.directory.at(own, peer) {
            // Its first packet came before its record.
            Some(other) if view.directory.judge((own, side), other, port) != Some(None) => {
                Named::Not
            }
            Some(other) => Named::Pair(view.pair(side, other.name(), port)),
            None => view.stranger(side, Some(peer).filter(|ip| !is_internet(*ip)), port),
        };
        (named, own.rules.as_ref().is_some_and(|it| it.audit))
    }

    fn view(&mut self, id: &TaskId) -> Option<View<'_>> {
        let (snapshot, _) = self.input.as_ref()?;
        let directory = self.directory.get_or_insert_with(|| Directory::of(snapshot));
        Some(View { snapshot, directory, local: self.locals.get(id)? })
    }
}

/// The cluster as one container sees it.
struct View<'a> {
    snapshot: &'a Snapshot,
    directory: &'a Directory,
    local: &'a Local,
}

impl View<'_> {
    fn pair(&self, side: Side, other: &str, port: (Protocol, u16)) -> Pair {
        let (own, other) = (self.local.workload.name().to_owned(), other.to_owned());
        let (from, to) = if side == Side::From { (other, own) } else { (own, other) };
        Pair { from, to, port, outside: None, refused_by_relay: None }
    }

    /// Names an end that no record has. `None` is the internet.
    fn stranger(&self, side: Side, peer: Option<IpAddr>, port: (Protocol, u16)) -> Named {
        let network = &self.local.network;
        let is_published =
            side == Side::From && network.published.iter().any(|it| it.contains(port));
        let subnet = peer.and_then(|ip| network.subnets.iter().find(|it| it.address.contains(ip)));
        let neighbour = peer.and_then(|ip| network.of_neighbour(ip));
        let is_free = neighbour.is_none() && (is_published || side == Side::To && port.1 == 53);
        let rule = peer.map_or_else(|| "internet".to_owned(), |ip| ip.to_string());
        let outside = self.pair(side, MapRow::OUTSIDE, port);
        match subnet {
            Some(subnet) if subnet.is_ingress && is_published => Named::Pair(outside),
            // These are health checks and relays.
            Some(subnet)
                if matches!(subnet.scope, Scope::Own(_)) && (side == Side::From || is_free) =>
            {
                let pair = self.pair(side, MapRow::UNKNOWN, port);
                Named::Later(neighbour.map(|_| pair))
            }
            Some(subnet) if neighbour.is_some() && subnet.scope != Scope::Lan => {
                Named::Later(Some(self.pair(side, MapRow::UNKNOWN, port)))
            }
            _ => Named::Pair(Pair { outside: (!is_free).then_some(rule), ..outside }),
        }
    }

    /// Returns [`Pair::refused_by_relay`] for an outgoing call.
    fn by_relay(&self, to: &Workload, call: &Call) -> Option<bool> {
        let is_vip = |(scope, ip): &(Scope, IpAddr)| {
            matches!(scope, Scope::Own(_)) && Some(*ip) == call.peer
        };
        let audits = to
            .rules
            .as_ref()
            .filter(|_| to.place.is_none() && to.addresses.iter().any(is_vip))?
            .audit;
        let own =
            self.directory.workloads().iter().find(|it| it.place == self.local.workload.place)?;
        let is_refused =
            self.directory.judge((to, Side::From), own, (Protocol::Tcp, call.port))?.is_none();
        // Under `audit`, the task's filter counts what the fast path brings.
        let is_counted = audits && self.snapshot.node(&self.snapshot.me)?.fast_path;
        (is_refused && !is_counted).then_some(audits)
    }
}
