//! `portolan swarm install --dry-run`: prints what an installation would do to each node, port and virtual address.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use portolan_command::table::{Table, shorten};
use portolan_docker::{DesiredState, Observed};
use portolan_model::{PlaneChoice, Ports, Protocol, PublishedPort, Service};

use crate::{
    args::{InstallArgs, Mode},
    drained_nodes,
    encryption_choice::Choice,
    job::{NoAnswer, Outcome},
    lines::{printable, say},
    manager::{Node, Obstacle, Task, names},
    port_names, selection,
    spec::Spec,
    step::Checked,
};

/// The server of a port in host mode, and the address that its tasks see.
const IN_HOST_MODE: [&str; 2] = ["Docker (host mode)", "the same as now"];

/// Docker reads only the counters of the interfaces that it created.
const TRAFFIC_NOTE: &str = "`docker stats` would no longer count the traffic at ports that Portolan serves. `portolan top` shows it for each port, and the metric portolan_plane_traffic_bytes_total counts it for each task. Neither counts the bytes of host processes that the fast path connects directly.";

/// What is known before an installation.
pub(super) struct Preview<'a> {
    pub(super) args: &'a InstallArgs,
    pub(super) choice: &'a Choice,
    pub(super) installed: Option<&'a Spec>,
    /// The service as it would be deployed.
    pub(super) spec: &'a Spec,
    pub(super) nodes: &'a [Node],
    pub(super) running: &'a BTreeMap<String, Task>,
    /// The answers of the nodes that have run this build of the image.
    pub(super) outcomes: &'a [(&'a Node, Outcome<Checked>)],
    pub(super) swarm: &'a (Observed, DesiredState),
    /// The services that `--only` would give back to Docker.
    pub(super) given_back: Vec<String>,
    /// The restrictions that would hold.
    pub(super) restrictions: Vec<String>,
    /// The advice on services whose updates delay or lose requests.
    pub(super) advice: Vec<String>,
}

impl Preview<'_> {
    pub(super) fn show(&self, verdict: Result<()>) -> Result<()> {
        say("");
        self.nodes.iter().for_each(|node| node.say(&self.of_node(node)));
        for part in [self.ports(), self.notes().join("\n")] {
            say("");
            part.lines().for_each(|line| say(&printable(line)));
        }
        say("");
        let verdict = verdict.and_then(|()| {
            let lacking = self.without_wireguard();
            let is_required = self.choice.mode == Some(Mode::On);
            ensure!(
                !is_required || lacking.is_empty(),
                "--encryption on needs WireGuard on {lacking}"
            );
            Ok(())
        });
        verdict.map_err(|error| error.context("the installation would fail"))?;
        say("This was a dry run. No blocking problems were found.");
        Ok(())
    }

    fn checked(&self, node: &Node) -> Option<&Checked> {
        let (_, outcome) = self.outcomes.iter().find(|(it, _)| it.id == node.id)?;
        outcome.as_ref().ok().filter(|it| it.nft_error.is_none())
    }

    fn of_node(&self, node: &Node) -> String {
        let Some(checked) = self.checked(node) else {
            let outcome = self.outcomes.iter().find(|(it, _)| it.id == node.id).map(|(_, it)| it);
            return match outcome {
                Some(Err(reason)) => format!("not checked: {reason}"),
                Some(Ok(_)) => "would get no agent".to_owned(),
                None => "not checked: it is down, drained, paused or not Linux".to_owned(),
            };
        };
        let action = match self.installed {
            Some(old) if self.running.contains_key(&node.id) && old.has_same_tasks(self.spec) => {
                "would keep its agent at"
            }
            _ if self.running.contains_key(&node.id) => "would have its agent replaced by",
            _ => "would get an agent running",
        };
        let plane = checked
            .no_fast_path
            .as_ref()
            .map_or("with the fast path".to_owned(), |why| format!("without a fast path: {why}"));
        format!("{action} version {}, {plane}", checked.version)
    }

    fn ports(&self) -> String {
        let (observed, wanted) = self.swarm;
        let mut table = Table::new(["PORT", "SERVICE", "WOULD BE SERVED BY", "TASKS WOULD SEE"]);
        let mut rows = 0;
        let mut row = |cells: [String; 4]| {
            rows += 1;
            table.row(cells);
        };
        for swarm in &observed.services {
            let served =
                wanted.services.iter().map(|it| &it.service).find(|it| it.id.as_str() == swarm.id);
            if let Some(service) = served {
                for port in service.ports.iter().filter(|port| port.published == 0) {
                    let [server, seen] = self.servers(service, false);
                    row([port_names::of(port), swarm.name.clone(), server, seen]);
                }
            }
            for port in port_names::random_host_ports(swarm) {
                let [server, seen] = IN_HOST_MODE.map(str::to_owned);
                row([port, swarm.name.clone(), server, seen]);
            }
            let ours = served
                .iter()
                .flat_map(|service| &service.ports)
                .filter(|port| port.published > 0)
                .flat_map(|port| port.pairs().map(|it| (it.0, port.protocol.to_string())));
            let mut ports: BTreeMap<(u16, String), bool> = ours.map(|it| (it, true)).collect();
            for port in swarm.assigned.iter().filter(|port| port.published > 0) {
                ports.entry((port.published, port.protocol.clone())).or_insert(false);
            }
            for ((number, protocol), is_ours) in ports {
                let dockers = swarm
                    .assigned
                    .iter()
                    .find(|it| it.published == number && it.protocol == protocol);
                let [server, seen] = match served.filter(|_| is_ours) {
                    Some(service) => self.servers(service, dockers.is_some()),
                    None if dockers.is_some_and(|it| it.host) => IN_HOST_MODE.map(str::to_owned),
                    None => self.by_node(|checked| {
                        if checked.is_some_and(|it| it.lacks_ipvs) {
                            ["Swarm's mesh (which lacks IPVS)", "no client"]
                        } else {
                            ["Swarm's mesh", "a mesh address"]
                        }
                    }),
                };
                row([format!("{number}/{protocol}"), swarm.name.clone(), server, seen]);
            }
            let on_ingress =
                |network: &str| observed.networks.iter().any(|it| it.id == network && it.ingress);
            for (_, vip) in swarm.vips.iter().filter(|(network, _)| !on_ingress(network)) {
                let [server, seen] = self.vip_servers(
                    served.is_some_and(|it| it.docker_vips.iter().any(|it| it.ip == *vip)),
                );
                row([format!("{vip} (virtual)"), swarm.name.clone(), server, seen]);
            }
        }
        if rows == 0 {
            "No service has a published port or a virtual address yet".to_owned()
        } else {
            table.sorted().render()
        }
    }

    /// Returns what would serve a port of a service that the agents take over, and which address its tasks would see.
    fn servers(&self, service: &Service, has_mesh: bool) -> [String; 2] {
        let needs_relay = service.plane == PlaneChoice::Relay || service.proxy_protocol.is_some();
        self.by_node(|checked| match checked {
            None => ["Swarm's mesh", "a mesh address"],
            Some(it)
                if it.no_fast_path.is_none()
                    && !needs_relay
                    && self.spec.variable("PLANE") != Some("relay") =>
            {
                ["the fast path", "the client's address"]
            }
            Some(it) if has_mesh && !it.lacks_ipvs => ["Swarm's mesh", "a mesh address"],
            Some(_) => ["the relay", "a relay address"],
        })
    }

    fn vip_servers(&self, is_ours: bool) -> [String; 2] {
        let choice = self.spec.variable("DOCKER_VIPS").unwrap_or("auto");
        self.by_node(|checked| match checked {
            Some(it) if it.lacks_ipvs && is_ours && it.no_fast_path.is_none() => {
                ["Portolan", "the caller's address"]
            }
            Some(it) if it.lacks_ipvs => ["nothing (IPVS is missing)", "no caller"],
            Some(it) if is_ours && choice == "always" && it.no_fast_path.is_none() => {
                let servers = if it.uses_nftables {
                    "Portolan (TCP) and Docker (UDP)"
                } else {
                    "Portolan (TCP) and IPVS (UDP)"
                };
                [servers, "the caller's address over TCP"]
            }
            Some(it) if it.uses_nftables => ["Docker", "a balancer's address"],
            _ => ["IPVS", "an IPVS address"],
        })
    }

    /// Joins the answers for all living nodes. `of` gets `None` for a node without an agent.
    fn by_node(&self, of: impl Fn(Option<&Checked>) -> [&'static str; 2]) -> [String; 2] {
        let mut groups = BTreeMap::<_, Vec<&Node>>::new();
        for node in self.nodes.iter().filter(|it| it.obstacle != Some(Obstacle::Down)) {
            let is_excluded = self.outcomes.iter().any(|(it, outcome)| {
                it.id == node.id && matches!(outcome, Err(NoAnswer::Unscheduled))
            });
            let may_have_agent = node.obstacle.is_none() && !is_excluded
                || node.obstacle == Some(Obstacle::Paused) && self.running.contains_key(&node.id);
            let is_unknown = may_have_agent && self.checked(node).is_none();
            groups
                .entry(if is_unknown { ["unknown"; 2] } else { of(self.checked(node)) })
                .or_default()
                .push(node);
        }
        let place = |nodes: &[&Node]| {
            if groups.len() == 1 { "all nodes".to_owned() } else { names(nodes.iter().copied()) }
        };
        let servers: Vec<String> = groups
            .iter()
            .map(|([server, _], nodes)| format!("{server} on {}", place(nodes)))
            .collect();
        [servers.join("; "), groups.keys().map(|[_, seen]| *seen).collect::<Vec<_>>().join("; ")]
    }

    fn without_wireguard(&self) -> String {
        let lacks = |node: &&Node| self.checked(node).is_some_and(|it| it.lacks_wireguard);
        names(self.nodes.iter().filter(lacks))
    }

    fn encryption_notes(&self) -> Vec<String> {
        let is_wanted = self.spec.wants_encryption() == Some(true);
        let is_new = self.installed.is_none();
        let outcome = match (is_new, is_wanted) {
            (false, true) if self.choice.mode == Some(Mode::On) => {
                "Encryption would be turned on if it is off."
            }
            (false, true) => {
                "Encryption would stay as it is, or be turned on if earlier runs failed to do so."
            }
            (false, false) => "Encryption would stay as it is.",
            (true, false) => "Traffic between the nodes would stay unencrypted.",
            (true, true) => {
                "Traffic between the nodes would be encrypted. Bulk transfers through another node then take about eleven times the CPU of Swarm's mesh; --encryption off avoids that."
            }
        };
        let mut notes = Vec::from_iter(self.choice.decision().filter(|_| is_new));

        let lacking = self.without_wireguard();
        if !is_new || !is_wanted || lacking.is_empty() {
            notes.push(outcome.to_owned());
        }
        if is_wanted && !lacking.is_empty() {
            let effect = if is_new {
                "traffic between the nodes would stay unencrypted"
            } else {
                "encryption cannot be turned on, and those nodes are cut off if it is already on"
            };
            notes.push(format!(
                "The kernel on {lacking} does not support WireGuard, so {effect}. Check `modprobe wireguard` there."
            ));
        }
        notes
    }

    fn notes(&self) -> Vec<String> {
        let (_, wanted) = self.swarm;
        let mut notes = Vec::from_iter(selection::describe(self.spec.selection()));
        notes.extend(self.given_back.iter().cloned());
        let published = wanted.services.iter().filter(|it| !it.service.ports.is_empty());
        let published: Vec<&str> = published.map(|it| it.service.name.as_str()).collect();
        if !published.is_empty()
            && self.installed.is_none_or(|old| old.selection() != self.spec.selection())
        {
            notes.push(format!(
                "Check the client address rules in {}. Behind Swarm's mesh, clients appear to have a private address. With their real addresses, `allow 10.0.0.0/8; deny all` would refuse everyone outside that range, and a proxy that trusts only that range would stop trusting its load balancer.",
                shorten(&published, 8)
            ));
            notes.push(
                "Tasks see the addresses of IPv6 clients only if they listen on IPv6.".to_owned(),
            );
            notes.push(TRAFFIC_NOTE.to_owned());
        }
        notes.extend(dns_warning(wanted));
        notes.extend(self.restrictions.iter().cloned());
        notes.extend(self.advice.iter().map(|warning| format!("Note: {warning}.")));
        notes.extend(crate::advice::host_mode_hint(&self.swarm.0));
        notes.extend(self.encryption_notes());
        notes.extend(self.args.restrict_workers.then(|| "The workers would be restricted, unless their agents declare something. A dry run cannot check that.".to_owned()));
        notes.extend(drained_nodes::warning(self.nodes, self.swarm));
        notes.push("Nodes with systemd would get the unit portolan-boot.service under /usr/local, which applies allow lists and bans before Docker starts.".to_owned());
        let port = |name: &str, default: &'static str| self.spec.variable(name).unwrap_or(default);
        notes.push(format!(
            "These ports must be open between the nodes: {} for TCP and UDP, and {} and {} for UDP. Only the nodes' own firewalls were checked.",
            port("GOSSIP_PORT", "7948"),
            port("DATA_PATH_PORT", "4799"),
            port("WIREGUARD_PORT", "7949")
        ));
        notes
    }
}

/// Returns the warning for the services that publish a DNS server, if there are any.
fn dns_warning(wanted: &DesiredState) -> Option<String> {
    let is_dns = |port: &PublishedPort| Ports::targets_of(port).contains((Protocol::Udp, 53));
    let services = wanted.services.iter().map(|wanted| &wanted.service);
    let servers = services.filter(|service| service.ports.iter().any(is_dns));
    let names: Vec<&str> = servers.map(|service| service.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "Check the DNS server in {}. If it answers only local clients, as dnsmasq with `local-service` and Pi-hole in the listening mode LOCAL do, it will ignore clients once it sees their real addresses. Let it answer all clients, or leave it to Swarm's mesh with the label portolan.enable=false.",
            shorten(&names, 8)
        )
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{Args, Command, FromArgMatches};
    use portolan_docker::{LabelPolicy, observed::read_list, translate};
    use serde_json::json;

    use super::*;
    use crate::{encryption_choice::Reason, image::Image};

    #[test]
    fn only_a_service_with_a_dns_port_gets_the_warning() {
        let service = |name, ports| json!({"ID": name, "Spec": {"Name": name, "Labels": {"portolan.publish": ports}}});
        let listed = json!([service("pihole", "5300:53/udp"), service("web", "53:80/udp")]);
        let observed = Observed { services: read_list(listed).unwrap().0, ..Observed::default() };
        let warning = dns_warning(&translate(&observed, &LabelPolicy::default())).unwrap();
        assert!(warning.starts_with("Check the DNS server in pihole. "), "{warning}");
    }

    #[test]
    fn a_port_without_a_number_is_named_by_its_target() {
        let in_host_mode =
            |target: u16| json!({"TargetPort": target, "Protocol": "tcp", "PublishMode": "host"});
        let endpoint = json!({"Ports": [in_host_mode(5432), in_host_mode(5433)]});
        let listed = json!([
            {"ID": "db", "Spec": {"Name": "db", "EndpointSpec": endpoint}, "Endpoint": endpoint},
            {"ID": "web", "Spec": {"Name": "web", "Labels": {"portolan.publish": "80,81,8080:82"}}},
        ]);
        let observed = Observed { services: read_list(listed).unwrap().0, ..Observed::default() };
        let wanted = translate(&observed, &LabelPolicy::default());
        let matches =
            InstallArgs::augment_args(Command::new("install")).get_matches_from(["install"]);
        let nodes = Node::parse_all(&[json!({"ID": "a", "Status": {"State": "ready"}})]);
        let preview = Preview {
            args: &InstallArgs::from_arg_matches(&matches).unwrap(),
            choice: &Choice { mode: None, reason: Reason::PrivateAddresses },
            installed: None,
            spec: &Spec::new(None, &Image::default()).unwrap(),
            nodes: &nodes,
            running: &BTreeMap::new(),
            outcomes: &[(&nodes[0], Ok(Checked::default()))],
            swarm: &(observed, wanted),
            given_back: Vec::new(),
            restrictions: Vec::new(),
            advice: Vec::new(),
        };
        let table = preview.ports();
        let rows = table.lines().skip(1).map(|line| {
            let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
            cells.take(3).collect::<Vec<_>>().join(" | ")
        });
        assert_eq!(
            rows.collect::<BTreeSet<_>>(),
            [
                "8080/tcp | web | the fast path on all nodes",
                "a random port for 80/tcp | web | the fast path on all nodes",
                "a random port for 81/tcp | web | the fast path on all nodes",
                "a random port for 5432/tcp | db | Docker (host mode)",
                "a random port for 5433/tcp | db | Docker (host mode)",
            ]
            .map(str::to_owned)
            .into()
        );
    }
}
