//! The gate: the way for clients whose packets have to pass the kernel before the fast path gets them. The overlay makes its
//! links, and the fast path takes the packets at the far end (`ebpf/bpf/gate.h`). This module decides which packets go there,
//! and programs the rules that send them.

mod rules;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use ipnetwork::IpNetwork;
use portolan_ebpf::{EbpfPlane, Intake, Verdicts};
use portolan_firewall::{Clients, Family, Verdict};
use portolan_model::{INGRESS_NETWORK, Protocol, Snapshot, with_causes};
use portolan_netfilter::Table;
use portolan_overlay::{NodeNetwork, Tracker, forget_udp_flows, forget_unanswered_flows};
use portolan_plane::{Allowed, DataPlane, Frontend, FrontendAddress, Planes};
use socket2::{Domain, Socket, Type};

use crate::fast_path::RENEWAL_INTERVAL;
use rules::{Entrance, RENEWAL_MARK, Rules, TABLE, TABLES};

const MODULES_REMEDY: &str =
    "check that the kernel has the modules nft_nat, nft_chain_nat, nft_socket and nft_dup_ipv4";

/// The rules of the gate. They belong to the thread that drives the planes.
#[derive(Debug)]
pub(crate) struct Gate {
    table: Table,
    /// The rules that this agent has programmed.
    applied: Option<Rules>,
    /// True if the table has existed, or `None` until the agent has looked. It stays even if no port needs it, because open
    /// flows need the kernel's translation.
    is_open: Option<bool>,
    /// The UDP ports whose flows may pass the gate.
    udp: BTreeSet<Frontend>,
    /// The TCP ports whose new connections pass it.
    tcp: BTreeMap<Frontend, TcpPort>,
    renewed: Option<Instant>,
    problem: Option<String>,
    /// True if the table has earlier rules, because the last ones could not be applied.
    is_outdated: bool,
    /// The reason why the last open flows could not be moved to the gate.
    untracked: Option<String>,
}

/// The settings under which connection tracking has taken the handshakes of a port.
#[derive(Debug)]
struct TcpPort {
    has_ipv6: bool,
    allowed: Option<Arc<Allowed>>,
}

/// The clients of a port that take the gate if the fast path leaves their packets to the kernel.
#[derive(Debug, Clone)]
struct Admitted {
    clients: Arc<Clients>,
    /// Further clients, whose first packet has to pass `input` too.
    screened: Arc<Clients>,
    /// True if the fast path does not take all of them by itself.
    is_needed: bool,
}

/// Computes the [`Admitted`] clients of ports. A list of bans or an allow list can be long, and most ports have the same clients.
#[derive(Default)]
struct Admissions<'a> {
    /// The results for the services' own entries.
    own: HashMap<(*const Verdict, Port, Option<&'a Clients>), Admitted>,
    shared: Vec<SharedAdmission<'a>>,
}

/// The result for a set that services share. It gets rules of its own, so that the table does not repeat it for each service.
struct SharedAdmission<'a> {
    verdict: Arc<Verdict>,
    port: Port,
    set: &'a Arc<Clients>,
    admitted: Admitted,
}

/// All that decides on the clients of a port, apart from the firewall and the service's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "each property is independent of the others")]
struct Port {
    /// See [`Intake::NewFlows`].
    ipv6: bool,
    is_partial: bool,
    /// True if Docker listens on the port.
    is_shared: bool,
    /// True if the gate needs only containers, and the clients that the firewall has to judge.
    is_reduced: bool,
}

impl Gate {
    /// Creates a gate whose rules are not known yet.
    pub(crate) fn new() -> Self {
        Self {
            table: Table::new(&TABLES),
            applied: None,
            is_open: None,
            udp: BTreeSet::new(),
            tcp: BTreeMap::new(),
            renewed: None,
            problem: None,
            is_outdated: false,
            untracked: None,
        }
    }

    /// Makes the rules fit the planes' last step. Returns the frontends whose outside clients can take the gate.
    pub(crate) fn update<R: DataPlane>(
        &mut self,
        planes: &mut Planes<R, EbpfPlane>,
        snapshot: &Snapshot,
        node: &NodeNetwork,
    ) -> BTreeSet<Frontend> {
        let verdicts = verdicts(planes);
        if verdicts.is_empty() {
            self.untracked = None;
        }
        if let Some(plane) = planes.fast_path_mut() {
            plane.set_verdicts(verdicts);
        }
        let (Some(links), Some(plane)) = (&node.gate, planes.fast_path()) else {
            // The rules must not lead to links that are gone.
            if self.applied.is_some() || self.problem.is_some() {
                self.close(Some(node));
            }
            return BTreeSet::new();
        };
        let (mut entrances, mut frontends) = (BTreeMap::new(), BTreeSet::new());
        let mut admissions = Admissions::default();
        let has_vpn = has_vpn_clients(node);
        let is_always_needed =
            has_vpn || node.cards.values().any(|card| card.forwards() && card.has_containers);
        for (frontend, spec) in planes.desired_state() {
            let address = match frontend.address {
                FrontendAddress::Node => None,
                FrontendAddress::Ip(ip) => Some(ip),
                FrontendAddress::Vip(..) => continue,
            };
            let Intake::NewFlows { ipv6, is_partial } = plane.intake(frontend) else { continue };
            let verdict = planes.firewall().verdict(frontend.protocol, frontend.port);
            let port = Port {
                ipv6,
                is_partial,
                is_shared: planes.shared().contains(frontend),
                is_reduced: false,
            };
            let allowed = planes.allowed(&spec.service).map(Arc::as_ref);
            // The kernel puts fragments together if they arrive out of order, and the relay would not get them.
            let has_fragments = frontend.protocol == Protocol::Udp && verdict.relay_is_shut;
            let needs_all = has_fragments || has_vpn;
            for (part, admitted) in
                admissions.of(&verdict, port, allowed, needs_all, node).enumerate()
            {
                let Admitted { clients, screened, is_needed } = admitted;
                let is_needed = is_needed || is_always_needed || has_fragments;
                let groups = [(clients, false)].into_iter().filter(|_| is_needed);
                let groups = groups.chain([(screened, true)]);
                for (clients, is_screened) in groups.filter(|(clients, _)| !clients.is_empty()) {
                    // `part` gives two entrances with the same ports a stable order.
                    let of_clients = entrances.entry((part, Arc::as_ptr(&clients), address));
                    let entrance =
                        of_clients.or_insert_with(|| Entrance::new(address, &clients, is_screened));
                    entrance.ports.insert((frontend.protocol, frontend.port));
                    frontends.insert(frontend.clone());
                }
            }
        }
        let was_open = *self.is_open.get_or_insert_with(|| self.table.exists());
        if !was_open && frontends.is_empty() {
            self.problem = None;
            return frontends;
        }
        let (stay, gone): (BTreeSet<Frontend>, _) = std::mem::take(&mut self.udp)
            .into_iter()
            .partition(|frontend| plane.intake(frontend) != Intake::Nothing);
        let udp = frontends.iter().filter(|frontend| frontend.protocol == Protocol::Udp);
        self.udp = udp.cloned().chain(stay).collect();
        let shared = planes.shared().iter().map(|one| (one.protocol, one.port)).collect();
        let kept = planes.desired_state().values().filter(|it| it.policy.requires_client_address);
        let kept = kept.map(|it| (it.frontend.protocol, it.frontend.port)).collect();
        let own = dialled(node);
        let addresses = planes.fast_path_mut().map(|plane| plane.open_gate(&own)).transpose();
        let done = addresses
            .map_err(|error| format!("{}; {MODULES_REMEDY}", with_causes(&error)))
            .and_then(|pairs| {
                let mut entrances: Vec<Entrance> = entrances.into_values().collect();
                entrances.sort_by(|a, b| a.order().cmp(&b.order()));
                self.apply(Rules {
                    links: links.clone(),
                    cards: node.cards.clone(),
                    underlay: snapshot.node(&snapshot.me).map(|me| me.own_address()),
                    addresses: pairs.unwrap_or_default(),
                    shared,
                    kept,
                    entrances,
                })
            });
        if !gone.is_empty() {
            let ports: BTreeSet<u16> = gone.iter().map(|frontend| frontend.port).collect();
            forget(&links.ranges, |port| ports.contains(&port));
        }
        self.release_handshakes(planes, &frontends, &links.ranges);
        self.problem = done.err().map(|error| {
            format!("cannot program the gate, so tasks do not see the addresses of clients that need it: {error}")
        });
        let mut cards = node.cards.values();
        let has_clients =
            cards.any(|interface| interface.forwards_ipv4 && !interface.has_containers);
        if self.applied.is_some() && has_clients { frontends } else { BTreeSet::new() }
    }

    /// Lets the rules judge anew the clients whose SYN has gone to the gate, if the fast path stops taking or holding them, or the
    /// allow list changes. Connection tracking would send each repetition there too. `gated` are the frontends in the present rules.
    fn release_handshakes<R: DataPlane>(
        &mut self,
        planes: &mut Planes<R, EbpfPlane>,
        gated: &BTreeSet<Frontend>,
        ranges: &BTreeSet<IpNetwork>,
    ) {
        let specs = planes.desired_state();
        let tcp = gated.iter().filter(|frontend| frontend.protocol == Protocol::Tcp);
        let tcp = tcp.filter_map(|frontend| {
            let spec = specs.get(frontend)?;
            let allowed = planes.allowed(&spec.service).cloned();
            Some((frontend.clone(), TcpPort { has_ipv6: spec.has_ipv6_backends(), allowed }))
        });
        // Each port with true if it has lost its IPv4 clients too.
        let mut lost = BTreeMap::<u16, bool>::new();
        for (frontend, old) in std::mem::replace(&mut self.tcp, tcp.collect()) {
            let new = self
                .tcp
                .get(&frontend)
                .filter(|new| new.allowed == old.allowed || new.allowed.is_none());
            if new.is_none_or(|new| old.has_ipv6 && !new.has_ipv6) {
                *lost.entry(frontend.port).or_default() |= new.is_none();
            }
        }
        if lost.is_empty() {
            return;
        }
        let is_lost = |to: SocketAddr| {
            lost.get(&to.port()).is_some_and(|is_whole| *is_whole || to.is_ipv6())
                && ranges.iter().any(|range| range.contains(to.ip()))
        };
        if let Err(error) = forget_unanswered_flows(is_lost) {
            tracing::warn!(%error, "clients that were in the middle of connecting through the gate will get no answer");
        }
        if let Some(Err(error)) =
            planes.fast_path_mut().map(|plane| plane.forget_gated_syns(is_lost))
        {
            tracing::warn!(%error, "a new allow list may not apply to clients held behind the gate");
        }
    }

    /// Takes over the open flows that the last sweep has found, whose clients the kernel has to judge now. Returns true if
    /// [`Self::problem`] has changed.
    pub(crate) fn take_over(&mut self, plane: &mut EbpfPlane) -> bool {
        let (mut tracker, mut has_flows) = (Tracker::default(), false);
        let done = plane.gate_flows(|flow| {
            has_flows = self.applied.is_some();
            self.applied.as_ref().ok_or_else(|| std::io::Error::other("the gate has no rules"))?;
            tracker.translate(flow.protocol, flow.client, flow.dialled, flow.behind.ip())
        });
        let untracked = done.err().map(|error| {
            format!("new firewall rules do not apply to some open connections, which cannot be moved to the gate: {error}; check that the kernel has the module nf_conntrack_netlink, or restart the service's tasks")
        });
        has_flows && std::mem::replace(&mut self.untracked, untracked) != self.untracked
    }

    /// Renews the lease of the rules if that is due. Call this at least every second.
    pub(crate) fn renew(&mut self) {
        let to = self.applied.iter().flat_map(|rules| rules.addresses.values()).next();
        let Some(to) =
            to.filter(|_| self.renewed.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL))
        else {
            return;
        };
        // A packet renews it, because a change of the rules would make all programs that follow them read them again.
        let to = SocketAddr::new(*to, 9);
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM.nonblocking(), None);
        // The rule drops the packet, so the call fails.
        drop(socket.and_then(|socket| {
            socket.set_mark(RENEWAL_MARK)?;
            socket.send_to(&[], &to.into())
        }));
        self.renewed = Some(Instant::now());
    }

    /// Removes the rules, because the node has no fast path or no gate. Does nothing if they are known to be gone.
    pub(crate) fn close(&mut self, node: Option<&NodeNetwork>) {
        let Some(node) = node else { return };
        if self.is_open == Some(false) {
            self.problem = None;
            return;
        }
        self.problem = self.table.remove().err().map(|error| error.to_string());
        if let Some(links) = &node.gate {
            forget(&links.ranges, |_| true);
        }
        (self.applied, self.is_open) = (None, self.problem.is_none().then_some(false));
    }

    /// Returns the reason why the gate does not work.
    pub(crate) fn problem(&self) -> Option<&String> {
        self.problem.as_ref().or(self.untracked.as_ref())
    }

    /// Returns the reason why the kernel may have earlier rules.
    pub(crate) fn failure(&self) -> Option<&String> {
        self.problem.as_ref().filter(|_| self.is_outdated)
    }

    fn apply(&mut self, rules: Rules) -> Result<(), String> {
        self.is_outdated = false;
        if self.applied.as_ref() == Some(&rules) {
            return Ok(());
        }
        if let Err(error) = self.table.replace(rules.tables()) {
            self.is_outdated = self.is_open == Some(true);
            // An `nft` that was killed may have created the table.
            self.is_open.take_if(|is_open| !*is_open);
            // Screening needs more modules, and the other clients must not depend on them.
            rules.without_screening().map(|rest| self.apply(rest)).transpose()?;
            return Err(match error {
                portolan_netfilter::Error::Hung(_) => format!("{error}; check the node's load"),
                _ => format!("{error}; {MODULES_REMEDY}"),
            });
        }
        (self.applied, self.is_open) = (Some(rules), Some(true));
        Ok(())
    }
}

impl<'a> Admissions<'a> {
    /// Returns the result for a service's own entries, and then those for its shared sets. Unless the gate
    /// `needs_all` clients, those are reduced to containers and the clients that the firewall has to judge.
    fn of(
        &mut self,
        verdict: &Arc<Verdict>,
        port: Port,
        allowed: Option<&'a Allowed>,
        needs_all: bool,
        node: &NodeNetwork,
    ) -> impl Iterator<Item = Admitted> {
        let own = allowed.map(|allowed| &allowed.own);
        let entry = self.own.entry((Arc::as_ptr(verdict), port, own));
        let of_own = entry.or_insert_with(|| admit(verdict, port, own, node)).clone();

        let port = Port { is_reduced: !needs_all, ..port };
        let shared = allowed.into_iter().flat_map(|allowed| &allowed.shared);
        let of_shared: Vec<_> =
            shared.map(|set| self.of_shared(verdict, port, set, node)).collect();
        [of_own].into_iter().chain(of_shared)
    }

    fn of_shared(
        &mut self,
        verdict: &Arc<Verdict>,
        port: Port,
        set: &'a Arc<Clients>,
        node: &NodeNetwork,
    ) -> Admitted {
        // Each port that a rule names has its own verdict, but they rarely differ in more than the rules' texts.
        let is_alike = |other: &Verdict| {
            other.open == verdict.open
                && other.gated == verdict.gated
                && other.screened == verdict.screened
                && other.is_metered == verdict.is_metered
        };
        let mut known = self.shared.iter().filter(|known| known.port == port && known.set == set);
        if let Some(known) =
            known.find(|known| Arc::ptr_eq(&known.verdict, verdict) || is_alike(&known.verdict))
        {
            return known.admitted.clone();
        }

        let admitted = admit(verdict, port, Some(set), node);
        let verdict = Arc::clone(verdict);
        self.shared.push(SharedAdmission { verdict, port, set, admitted: admitted.clone() });
        admitted
    }
}

/// Removes the rules of the gate.
///
/// # Errors
/// Returns why they stay.
pub fn clean() -> Result<(), String> {
    Table::new(&TABLES).remove().map_err(|error| error.to_string())
}

/// Ends the lease of the rules, so that Swarm's mesh and other listeners get new flows.
pub(crate) fn end_lease() -> Result<(), String> {
    if !Table::new(&[TABLE]).exists() {
        return Ok(());
    }
    let ended = portolan_netfilter::apply(&format!("flush set {TABLE} lease\n"));
    ended.map_err(|error| format!("cannot change the table {TABLE}: {error}"))
}

/// Returns the verdicts that concern open flows.
fn verdicts<R: DataPlane>(planes: &Planes<R, EbpfPlane>) -> Verdicts {
    let ports =
        planes.desired_state().keys().filter(|it| !matches!(it.address, FrontendAddress::Vip(..)));
    let all =
        ports.map(|it| ((it.protocol, it.port), planes.firewall().verdict(it.protocol, it.port)));
    all.filter(|(_, it)| !it.judged.is_empty() || !it.cut_off.is_empty()).collect()
}

/// Lets the UDP flows to some ports leave the gate, so that the relay or Docker gets their next datagram.
fn forget(gate: &BTreeSet<IpNetwork>, is_gone: impl Fn(u16) -> bool) {
    let is_behind = |ip| gate.iter().any(|range| range.contains(ip));
    if let Err(error) = forget_udp_flows(|to| is_behind(to.ip()) && is_gone(to.port())) {
        tracing::warn!(%error, "UDP flows through the gate get no answer until their clients pause");
    }
}

/// Returns true if the fast path leaves clients of a VPN to the kernel, which forwards their packets. It leaves
/// containers too.
fn has_vpn_clients(node: &NodeNetwork) -> bool {
    let mut forwarding = node.cards.iter().filter(|(_, interface)| interface.forwards());
    forwarding.any(|(name, _)| node.forwards_ipsec || node.without_ethernet.contains(name))
}

/// Returns the node's addresses that clients can dial.
fn dialled(node: &NodeNetwork) -> BTreeSet<IpAddr> {
    let inner = node.networks.values().map(|network| network.gateway).chain(node.resolver);
    &node.own - &inner.map(IpAddr::V4).collect()
}

/// Returns the clients of a port that may take the gate. `allowed` is `None` if the service allows everybody.
fn admit(verdict: &Verdict, port: Port, allowed: Option<&Clients>, node: &NodeNetwork) -> Admitted {
    // The fast path refuses addresses that belong to tasks, and cannot pass a packet from the gate on to the relay.
    let ingress = node.networks.iter().filter(|(name, _)| name.as_str() == INGRESS_NETWORK);
    let tasks = ingress.flat_map(|(_, network)| &network.ranges);
    let mut possible = Clients::all().less(&tasks.copied().map(IpNetwork::V4).collect());
    if let Some(allowed) = allowed {
        possible = possible.and(allowed);
    }
    if !port.ipv6 {
        possible = possible.and(&Family::V4.clients());
    }
    let (mut clients, mut screened) =
        (verdict.gated.and(&possible), verdict.screened.and(&possible));
    if port.is_shared {
        // Docker would serve these clients, and its packets do not pass `input`.
        clients = clients.or(&std::mem::take(&mut screened));
    } else if verdict.is_metered {
        screened = Clients::none();
    }
    let uncertain = clients.less(&verdict.open);
    // The kernel cannot tell the flows that the fast path leaves to the relay from others of the same clients.
    if port.is_partial {
        let containers = node.containers.iter().copied().map(IpNetwork::V4).collect();
        clients = uncertain.or(&clients.and(&containers));
    } else if port.is_reduced {
        // The node lists no IPv6 subnets of containers, but has an address in each.
        let own_v6 = node.own.iter().filter(|ip| ip.is_ipv6());
        let near_v6 = own_v6.filter_map(|ip| IpNetwork::new(*ip, 48).ok());
        let containers =
            node.containers.iter().copied().map(IpNetwork::V4).chain(near_v6).collect();
        clients = uncertain.or(&clients.and(&containers));
    }
    Admitted {
        clients: Arc::new(clients),
        screened: Arc::new(screened),
        is_needed: !uncertain.is_empty(),
    }
}
