//! The table that drops the SYNs which the relay's allow lists forbid. The relay sees a client only after its
//! handshake, so scanners would list the port as open.
//!
//! The relay enforces the lists itself, and an outdated rule would delay allowed clients. So the agent removes the
//! table while a long list loads, after a failure, and when it stops. After a crash, the table's lease runs out.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use forwarding::planes::PlaneHandle;
use portolan_firewall::Family;
use portolan_model::Protocol;
use portolan_netfilter::{
    Chain, Desired, Error, Patch, RELAY_TABLE as TABLE, Set, Table, counters,
};
use portolan_plane::AllowLists;
use socket2::{Domain, Socket, Type};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, MissedTickBehavior, interval, sleep_until},
};

use crate::{
    allow_table::{AllowTable, is_long},
    filter::{Allowed, END_OF_INPUT, EXEMPT, PortMatch, header},
    list::{Carrier, Entrance, Role},
};

/// The set whose element keeps the rules in force. Packets renew it, which is no change of the ruleset for other
/// programs.
const LEASE: &str = "typeof meta pkttype; size 4; flags dynamic,timeout; timeout 20s";
/// The mark of those packets: `ptrl` in ASCII. Only privileged processes can set a mark.
const RENEWAL_MARK: u32 = 0x7074_726c;
/// The interval at which the refusals are counted, and the lease is renewed.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The wait before a long list is loaded. The planes and Docker's ports enforce it, so they load it first.
const LOAD_DELAY: Duration = Duration::from_secs(3);
/// The wait after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Writes [`TABLE`], and adds its refusals to the relay's.
pub(crate) struct Handshakes {
    table: Table,
    applied: Arc<AllowTable>,
    /// The last reading of the counters, by their keys.
    counted: BTreeMap<Vec<u8>, u64>,
    has_failed: bool,
    plane: PlaneHandle,
}

impl Handshakes {
    pub(crate) async fn run(
        mut listeners: watch::Receiver<Vec<Entrance>>,
        mut lists: watch::Receiver<AllowLists>,
        plane: PlaneHandle,
    ) {
        let mut this = Self {
            table: Table::new(&[TABLE]),
            applied: Arc::new(AllowTable::named(TABLE, Vec::new(), &AllowLists::default())),
            counted: BTreeMap::new(),
            has_failed: false,
            plane,
        };
        // An agent that has crashed leaves its table.
        block_in_place(|| this.remove());

        let mut ticks = interval(COUNT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut lists_changed_at = Instant::now();
        loop {
            let latest = listeners.borrow_and_update().clone();
            let known = lists.borrow_and_update().clone();
            let load_at = lists_changed_at + LOAD_DELAY;
            let is_complete =
                block_in_place(|| this.update(latest, &known, load_at <= Instant::now()));
            let retry_at = Instant::now() + RETRY_DELAY;
            loop {
                tokio::select! {
                    Ok(()) = listeners.changed() => break,
                    Ok(()) = lists.changed() => {
                        lists_changed_at = Instant::now();
                        break;
                    }
                    () = sleep_until(load_at), if !is_complete => break,
                    () = sleep_until(retry_at), if this.has_failed => break,
                    _ = ticks.tick(), if this.applied.is_needed() => {
                        renew();
                        this.count();
                    }
                    else => return,
                }
            }
        }
    }

    /// Writes the table. Returns false if it has left out the ports with long lists, because it `may_load` none yet.
    fn update(&mut self, mut listeners: Vec<Entrance>, lists: &AllowLists, may_load: bool) -> bool {
        let mut wanted = AllowTable::named(TABLE, chains(&listeners), lists);
        let needs_load = wanted.without_long_lists(Some(&self.applied)).is_some();
        if needs_load && may_load {
            self.count();
            self.remove();
        } else if needs_load {
            listeners.retain(|port| {
                !lists.named(&port.owner.restrictions.allow_lists).any(|list| is_long(list))
            });
            wanted = AllowTable::named(TABLE, chains(&listeners), lists);
        }

        let written = self.write(wanted);
        if let Err(error) = &written {
            if !self.has_failed {
                tracing::warn!(%error, "cannot hide restricted ports from scanners; allow lists still apply");
            }
            self.remove();
        }
        self.has_failed = written.is_err();
        may_load || !needs_load
    }

    fn write(&mut self, wanted: AllowTable) -> Result<(), Error> {
        if wanted == *self.applied {
            return Ok(());
        }

        self.count();
        let patch = wanted.commands_from(&self.applied).map(Patch::Script);
        let wanted = Arc::new(wanted);
        let contents = Arc::clone(&wanted);
        let desired = Desired::replacing(move || {
            let mut table = contents.definition();
            if let Some(table) = &mut table {
                table.sets.extend(Family::BOTH.map(refusals));
                table.sets.push(Set::new("lease", LEASE, ["host"]));
            }
            Vec::from_iter(table)
        });
        self.table.write(desired, patch)?;
        self.applied = wanted;
        self.count();
        Ok(())
    }

    /// Removes the table, which needs no `nft`.
    fn remove(&mut self) {
        self.applied = Arc::new(AllowTable::named(TABLE, Vec::new(), &AllowLists::default()));
        if let Err(error) = self.table.remove() {
            tracing::warn!("{error}");
        }
    }

    /// Tells the relay about the SYNs that were dropped since the last call.
    fn count(&mut self) {
        let Ok(now) = counters(TABLE, Family::BOTH.map(|family| refusals(family).name)) else {
            return;
        };
        let before = std::mem::replace(&mut self.counted, now.into_iter().collect());
        for (key, total) in &self.counted {
            // A table that was restored counts from zero.
            let new = total.checked_sub(before.get(key).copied().unwrap_or(0)).unwrap_or(*total);
            if let Some(dialled) = dialled(key).filter(|_| new > 0) {
                self.plane.count_forbidden(dialled.into(), new);
            }
        }
    }
}

impl Drop for Handshakes {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Returns the relay's TCP ports with an allow list. Those of Swarm's mesh already have a rule, which covers the relay
/// too.
pub(crate) fn restricted_listeners(all: &[Entrance]) -> Vec<Entrance> {
    let port = |entrance: &Entrance| (entrance.family, entrance.address, entrance.port);
    let restricted = all.iter().filter(|entrance| {
        entrance.protocol == Protocol::Tcp
            && entrance.role != Role::Failed
            && !entrance.owner.restrictions.allow.is_empty()
    });
    let of_mesh = restricted.clone().filter(|entrance| entrance.carrier == Carrier::SwarmMesh);
    let of_mesh: BTreeSet<_> = of_mesh.map(port).collect();
    let relayed = restricted.filter(|entrance| matches!(entrance.carrier, Carrier::Relay { .. }));
    relayed.filter(|entrance| !of_mesh.contains(&port(entrance))).cloned().collect()
}

fn chains(ports: &[Entrance]) -> Vec<Chain> {
    if ports.is_empty() {
        return Vec::new();
    }

    let mut groups: BTreeMap<Allowed, Vec<&Entrance>> = BTreeMap::new();
    for port in ports {
        groups.entry(Allowed::of(&port.owner.restrictions)).or_default().push(port);
    }
    let mut rules = vec![
        format!("meta mark {RENEWAL_MARK:#x} update @lease {{ meta pkttype }} drop"),
        "meta l4proto != tcp accept\ntcp flags & (syn | ack) != syn accept".to_owned(),
        "meta pkttype != @lease accept".to_owned(),
        format!("{EXEMPT}\nfib daddr type != local accept"),
        // The agent, Podman and libvirt have DNS servers for the guests of bridges, beside a published port 53.
        "tcp dport 53 meta iifkind \"bridge\" accept".to_owned(),
    ];
    for (allowed, ports) in groups {
        let matches = PortMatch::of(ports.into_iter());
        rules.extend(matches.iter().map(|at| at.forbidden(&allowed) + "goto refuse"));
    }

    let mut refuse = Chain::new(
        "refuse",
        Family::BOTH.map(|family| {
            let set = refusals(family).name;
            let ip = header(family);
            format!("update @{set} {{ {ip} daddr . tcp dport counter }}")
        }),
    );
    refuse.extend(["drop"]);
    vec![
        refuse,
        Chain::hooked("input", format!("type filter hook input priority {END_OF_INPUT}"), rules),
    ]
}

/// Sends the packet that renews the lease. If that fails, only scanners notice.
fn renew() {
    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, 9));
    drop(Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), None).and_then(|socket| {
        socket.set_mark(RENEWAL_MARK)?;
        socket.send_to(&[], &to.into())
    }));
}

/// Returns the set that counts the dropped SYNs by the address and the port that they were sent to.
fn refusals(family: Family) -> Set {
    let address = if family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
    let declaration = format!("type {address} . inet_service; size 65535; flags dynamic");
    Set::empty(format!("refused_{}", header(family)), declaration)
}

/// Returns the address and the port in a key of such a set. The kernel pads the port to four bytes.
fn dialled(key: &[u8]) -> Option<(IpAddr, u16)> {
    let (address, [high, low, ..]) = key.split_last_chunk::<4>()?;
    let v4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from)).ok()?;
    Some((address, u16::from_be_bytes([*high, *low])))
}
