//! The problems of restrictions, the entrances that hide clients, and the rows of `explain`.

mod client;

use std::collections::{BTreeMap, BTreeSet};

use forwarding::trace::is_asked;
use portolan_api::{
    Code, EntranceRow, HiddenClients, Problem, RestrictionRow, Subject, TraceFrontend,
};
use portolan_firewall::Family;
use portolan_model::ServiceId;
use portolan_plane::{Frontend, FrontendStatus};

use crate::{
    Status,
    knowledge::Containers,
    list::{Carrier, Entrance, Role},
    tables::FilterState,
    verdict::{BanStatus, Restriction, Verdict, judge},
};

/// The number of ports that a problem names.
const NAMED_PORTS: usize = 4;
const UNKNOWN_BINDING: &str = "the engine publishes it in a way that Portolan cannot filter";

/// The rows and problems of the entrances at one moment.
#[derive(Clone, Copy)]
pub struct Report<'a> {
    /// The cluster and the planes.
    pub forwarding: forwarding::Report<'a>,
    /// The component's state.
    pub status: &'a Status,
    /// The state of the bans.
    pub bans: BanStatus<'a>,
}

/// Some ports, each with the IP versions to which something applies.
#[derive(Default)]
struct Ports(BTreeMap<Frontend, BTreeSet<Family>>);

impl Report<'_> {
    /// Returns the restrictions that do not hold, and the ports that `client_address` closes.
    pub fn problems(&self) -> Vec<Problem> {
        let mut found: BTreeMap<(Code, Subject, String, String), Ports> = BTreeMap::new();
        for entrance in self.open() {
            let mut note = |code, effect: String, reason: String| {
                found
                    .entry((
                        code,
                        entrance.owner.subject(&self.forwarding.cx.snapshot),
                        effect,
                        reason,
                    ))
                    .or_default()
                    .add(entrance);
            };
            for restriction in Restriction::of(entrance) {
                let Verdict::NotEnforced(reason) = self.judge(entrance, restriction) else {
                    continue;
                };
                let effect = format!("`{}` may not be enforced", restriction.name());
                match restriction {
                    // The manual says that limits end with the fast path.
                    Restriction::Limits if entrance.role == Role::Fallback => {}
                    Restriction::Limits => note(
                        Code::LimitsNotEnforced,
                        "some clients have no limits".to_owned(),
                        reason,
                    ),
                    _ => note(Code::RestrictionNotEnforced, effect, reason),
                }
            }
            if entrance.owner.is_unknown && self.forwarding.cx.snapshot.synced {
                let reason = "this node has not got the service from a manager's agent";
                let effect = "restrictions in `deploy.labels` would not be enforced";
                note(Code::RestrictionNotEnforced, effect.to_owned(), reason.to_owned());
            }
            if let Some(reason) = self.lacks_required_address(entrance) {
                let effect = "`client_address: required` shuts clients out";
                note(Code::ClientAddressUnavailable, effect.to_owned(), reason);
            }
        }
        let found = found.into_iter().map(|((code, owner, effect, reason), ports)| {
            Problem::new(code, owner, format!("{effect} on {}: {reason}", ports.summary()))
        });
        let failure = match &self.status.filter {
            FilterState::Failed(reason) => Some(Problem::of_node(Code::NetfilterFailed, reason)),
            FilterState::Current | FilterState::Inherited => None,
        };
        failure
            .into_iter()
            .chain(self.unknown_containers())
            .chain(found)
            .chain(self.beyond_the_list())
            .collect()
    }

    /// Returns the entrances that hide the addresses of clients, or that are closed for that reason.
    pub fn hidden_clients(&self) -> Vec<HiddenClients> {
        let mut groups: BTreeMap<(bool, bool, String), Ports> = BTreeMap::new();
        for entrance in self.open().filter(|it| self.has_clients(it)) {
            let is_closed = entrance.owner.restrictions.requires_client_address;
            let reason = self.why_hidden(entrance);
            let is_fallback = reason.is_none();
            if entrance.carrier.hides_clients() && !(is_closed && is_fallback) {
                let reason = reason.unwrap_or_else(|| {
                    format!("connections go through {}", entrance.carrier.names().1)
                });
                groups.entry((is_fallback, is_closed, reason)).or_default().add(entrance);
            }
        }
        let rows = groups.into_iter().map(|((is_fallback, is_closed, reason), ports)| {
            HiddenClients { ports: ports.names(), reason, is_fallback, is_closed }
        });
        rows.collect()
    }

    /// Returns all entrances by which clients can come.
    pub fn rows(&self) -> Vec<EntranceRow> {
        self.open().map(|entrance| self.row(entrance)).collect()
    }

    /// Returns the entrances of a service with restrictions, or those of one of its ports.
    pub fn rows_of_service(&self, id: &ServiceId, port: Option<TraceFrontend>) -> Vec<EntranceRow> {
        let selected = self.open().filter(|it| {
            it.owner.service.as_ref() == Some(id)
                && !it.owner.restrictions.is_none()
                && port.is_none_or(|port| is_asked(port, &it.frontend()))
        });
        selected.map(|entrance| self.row(entrance)).collect()
    }

    fn row(&self, entrance: &Entrance) -> EntranceRow {
        let asked = Restriction::of(entrance).chain(self.bans.has_bans.then_some(Restriction::Ban));
        let restrictions = asked.map(|restriction| {
            let (enforced_by, reason) = match self.judge(entrance, restriction) {
                Verdict::Enforced(by) => (Some(by.to_owned()), None),
                Verdict::NotEnforced(reason) => (None, Some(reason)),
            };
            RestrictionRow { name: restriction.name().to_owned(), enforced_by, reason }
        });
        EntranceRow {
            port: entrance.frontend().to_string(),
            family: family_name(entrance.family).to_owned(),
            owner: entrance.owner.name.clone(),
            service_id: entrance.owner.service.as_ref().map(ToString::to_string),
            carrier: entrance.carrier.names().0.to_owned(),
            is_fallback: entrance.role == Role::Fallback,
            hides_clients: entrance.carrier.hides_clients(),
            restrictions: restrictions.collect(),
        }
    }

    fn open(&self) -> impl Iterator<Item = &Entrance> {
        self.status.list.iter().filter(|it| it.is_open())
    }

    fn judge(&self, entrance: &Entrance, restriction: Restriction) -> Verdict {
        judge(entrance, restriction, &self.status.filter, self.bans)
    }

    fn frontend_status(&self, entrance: &Entrance) -> Option<&FrontendStatus> {
        self.forwarding.frontend_status(&entrance.frontend()).filter(|_| entrance.is_frontend)
    }

    /// Returns false if the port has no task, or if the node has no address of the entrance's IP version.
    fn has_clients(&self, entrance: &Entrance) -> bool {
        let node = self.forwarding.status.overlay.node_network.as_ref();
        let has_address =
            |own: &BTreeSet<_>| own.iter().any(|ip| Family::of(*ip) == entrance.family);
        let has_task = |status: &FrontendStatus| status.spec.active_backends().next().is_some();
        node.is_none_or(|it| has_address(&it.own))
            && self.frontend_status(entrance).is_none_or(has_task)
    }

    /// Returns why an entrance that hides clients gets some, or `None` if it only stands by.
    fn why_hidden(&self, entrance: &Entrance) -> Option<String> {
        let of_planes = self
            .frontend_status(entrance)
            .and_then(|status| self.forwarding.why_proxied(status, entrance.family == Family::V6));
        let reason = match (entrance.carrier, entrance.family) {
            _ if entrance.role == Role::Fallback => return of_planes,
            (Carrier::Relay { .. }, Family::V6) => {
                "IPv6 connections go through the relay unless all tasks listen on IPv6 and the service has `ipv6: true`"
            }
            (Carrier::DockerProxy, Family::V6) => {
                "IPv6 connections go through docker-proxy unless the container's network has IPv6 and Docker's `ip6tables` option is on"
            }
            (Carrier::DockerProxy, Family::V4) => {
                "the engine has no NAT rule for the port, so its proxy carries the clients"
            }
            (Carrier::SwarmMesh, _) => "Swarm's mesh serves the port",
            _ => "the relay serves the port",
        };
        Some(of_planes.unwrap_or_else(|| reason.to_owned()))
    }

    /// Returns why `client_address` closes an entrance that the operator needs. Closing IPv6 alone is the option's purpose.
    fn lacks_required_address(&self, entrance: &Entrance) -> Option<String> {
        let is_loading = self.forwarding.status.planes.as_ref().is_none_or(|it| it.fast.loading);
        let is_closed = entrance.owner.restrictions.requires_client_address
            && entrance.carrier.hides_clients()
            && (entrance.family == Family::V4 || entrance.address.is_some());
        self.why_hidden(entrance).filter(|_| is_closed && !is_loading && self.has_clients(entrance))
    }

    /// Returns the problem of an agent that does not know all of the node's containers.
    fn unknown_containers(&self) -> Option<Problem> {
        let (code, observed) = match self.status.containers {
            Containers::Lost => (
                Code::RestrictionsLost,
                "ports.json and boot-filter.json could not be read, so containers' ports are open to all clients until the engine lists its containers",
            ),
            _ if self.status.filter == FilterState::Inherited => (
                Code::RestrictionNotEnforced,
                "the agent cannot read the previous agent's nftables tables, so changes to allow lists and bans do not apply to Docker's ports until the engine lists its containers",
            ),
            Containers::Outdated => (
                Code::RestrictionNotEnforced,
                "ports.json is out of date, so clients that were added to an allow list recently may be refused until the engine lists its containers",
            ),
            Containers::Remembered | Containers::Listed => return None,
        };
        Some(
            Problem::of_node(code, observed)
                .remedy("check that the container engine is running and responds"),
        )
    }

    /// Returns the problems of the ways that this node's list cannot have.
    fn beyond_the_list(&self) -> Vec<Problem> {
        let cx = self.forwarding.cx;
        let problem = |subject: Subject, observed: String| {
            Problem::new(Code::RestrictionNotEnforced, subject, observed)
        };
        let owners: BTreeSet<Subject> =
            self.status.on_host_network.iter().map(|it| it.subject(&cx.snapshot)).collect();
        let on_host = owners.into_iter().map(|owner| {
            let observed =
                "its restrictions are not enforced on the ports it opens on the host network";
            problem(owner, observed.to_owned())
                .remedy("give it its own network, or close these ports in the node's firewall")
        });
        let mut all: Vec<Problem> = on_host.collect();

        for (owner, ports) in &self.status.unknown_ports {
            let what = match (owner.restrictions.is_none(), self.bans.has_bans) {
                (true, false) => continue,
                (true, true) => "bans",
                (false, false) => "its restrictions",
                (false, true) => "bans and its restrictions",
            };
            let observed =
                format!("{what} may not be enforced on its port {ports}: {UNKNOWN_BINDING}");
            let chain = cx.firewall_backend().user_chain();
            let remedy =
                format!("restrict that port in {chain}, or in a firewall in front of the node");
            all.push(problem(owner.subject(&cx.snapshot), observed).remedy(remedy));
        }

        let node = self.forwarding.status.overlay.node_network.as_ref();
        let has_containers = node.is_some_and(|it| !it.containers.is_empty());
        if self.bans.has_bans && has_containers && cx.docker.is_none() {
            let observed = "bans are not enforced for clients that docker-proxy carries, such as IPv6 clients, because the agent is not watching a container engine";
            all.push(
                problem(Problem::THIS_NODE.into(), observed.to_owned())
                    .remedy("set `docker` in the agent's configuration"),
            );
        }

        let views = cx.snapshot.services.values().chain(cx.snapshot.unserved_services.values());
        let mut restricted = views.filter(|it| !it.service.restrictions().is_none());
        if self.status.is_pending && restricted.any(|it| it.service.is_of_swarm()) {
            let observed = "the agent is still starting, so service restrictions may not be enforced on the ports that Docker serves";
            all.push(problem(Problem::THIS_NODE.into(), observed.to_owned()).remedy(
                "if this persists, check that Docker and `nft list tables` respond on this node",
            ));
        }
        all
    }
}

impl Ports {
    fn add(&mut self, entrance: &Entrance) {
        self.0.entry(entrance.frontend()).or_default().insert(entrance.family);
    }

    /// Returns the ports, such as `*:25/tcp`. A port of which only IPv6 is meant says so.
    fn names(&self) -> Vec<String> {
        let name = |(port, families): (&Frontend, &BTreeSet<Family>)| {
            if families.contains(&Family::V4) { port.to_string() } else { format!("{port} (IPv6)") }
        };
        self.0.iter().map(name).collect()
    }

    fn summary(&self) -> String {
        let names = self.names();
        match names.split_at_checked(NAMED_PORTS) {
            Some((first, more @ [_, ..])) => {
                format!("{} and {} more", first.join(", "), more.len())
            }
            _ => names.join(", "),
        }
    }
}

const fn family_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "IPv4",
        Family::V6 => "IPv6",
    }
}
