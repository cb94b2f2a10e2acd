//! The passes that program the networks into the kernel, compare them with it, and remove them.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::{IngressPolicy, Snapshot, Stage, TUNNEL_RANGE};

use super::Overlay;
use crate::{
    Failure, OverlayError, Subject,
    error::Doing,
    floating, gate,
    host::node_address,
    names,
    netlink::Link,
    networks::{
        desired::{self, Desired, DesiredNetwork},
        links, program,
    },
    packet_filter::{
        exclusive::Exclusive,
        ingress::{IngressRules, Inherited},
        internal::Internal,
        rules::{Open, Rules},
        tunnel::TunnelRules,
    },
    repair, sysctl,
    tasks::attach,
    tunnel,
};

impl Overlay {
    /// Programs the kernel as the snapshot requests. Removes nothing until the snapshot is synced.
    ///
    /// Each failure names its object and operation. The other operations are still carried out. The next call retries
    /// the failed ones.
    pub fn reconcile(&mut self, snapshot: &Snapshot) -> Vec<Failure> {
        let (links, addresses) = match self.dump() {
            Ok(seen) => seen,
            Err(error) => return vec![Subject::All.failed(error)],
        };
        let mut desired = Desired::new(snapshot);
        self.tunnel.clone_from(&desired.tunnel);
        let underlay = self.observe(&links, &addresses);
        self.gate.doubt();
        let mut failures: Vec<_> = desired
            .remove_conflicts(&underlay.addresses)
            .into_iter()
            .map(|conflict| Subject::Network(conflict.network.clone()).failed(conflict.into()))
            .collect();
        // A network that is no longer wanted stays while tasks are on it.
        let stays = |(vni, in_use): (&u32, &bool)| (*in_use || !snapshot.synced).then_some(*vni);
        let vnis: BTreeSet<u32> = desired
            .networks
            .keys()
            .copied()
            .chain(underlay.networks.iter().filter_map(stays))
            .collect();
        self.known.extend(desired.networks.clone());
        if let Err(error) = links::set_groups(&mut self.netlink, &links) {
            failures.push(Subject::Part("links").failed(error));
        }
        // The filter drops Docker's packets that miss the tunnel, so new routes come before it, and old ones go after it. The second
        // call below reports the errors.
        if let Some(ways) = self.tunnel.docker.as_ref().filter(|_| self.filter.is_in_force()) {
            drop(self.docker_routes.ensure(&mut self.netlink, Some(ways), false));
        }
        if snapshot.synced {
            self.filter.inherited = Inherited::Policy;
        }
        // Program the filter before the networks, so that none is unprotected for a moment.
        let mut rules = self.filter_rules(vnis);
        rules.members.extend(&desired.members);
        (rules.lasting, rules.exclusive) =
            (desired::lasting_flows(snapshot), Exclusive::of(snapshot));
        rules.internal = Internal::of(snapshot);
        rules.ingress.policy = IngressPolicy::of(snapshot);
        let processes = desired.networks.values().flat_map(|network| &network.processes);
        rules.open.processes.extend(processes);
        let rules = rules.sparing(&underlay.addresses);
        let filtered = self.filter.apply(rules, snapshot.synced);
        let may_remove_routes = snapshot.synced && filtered.is_ok();
        if let Err(error) = filtered {
            let subject =
                if self.filter.has_earlier_rules() { Subject::Filter } else { Subject::All };
            failures.push(subject.failed(error));
            if !self.filter.is_in_force() {
                return failures;
            }
        }
        self.filter.allow_senders(&mut self.netlink, &links);
        let wanted = self.config.node_address;
        if let Err(error) = node_address::ensure(&mut self.netlink, &links, &addresses, wanted) {
            failures.push(Subject::Part("node address").failed(error));
        }
        if let Err(error) = sysctl::allow_route_lookups(true) {
            failures.push(Subject::Part("routes of the node").failed(error));
        }
        // The tunnel comes before the routes that lead into it, and goes after them.
        let has_tunnel = self.tunnel.setting.stage.has_tunnel();
        if has_tunnel {
            let (kernel, wanted) = ((&*links, &*addresses), (&self.tunnel, self.tunnel_mtu));
            let ensured =
                self.tunnel_link.ensure(&mut self.netlink, kernel, wanted, snapshot.synced);
            failures.extend(ensured.err().map(|error| Subject::Encryption.failed(error)));
        }
        let routed = self.docker_routes.ensure(
            &mut self.netlink,
            self.tunnel.docker.as_ref(),
            may_remove_routes,
        );
        failures.extend(routed.err().map(|error| Subject::DOCKER.failed(error)));
        let settings = self.settings();
        failures.extend(self.upsert(&links, &desired));
        self.programmed = desired.networks.keys().copied().collect();
        let links = match self.links() {
            Ok(links) => links,
            Err(error) => {
                failures.push(Subject::All.failed(error));
                return failures;
            }
        };
        if let Err(error) = repair::ports(&mut self.netlink, &links, &self.known) {
            failures.push(Subject::Part("bridges").failed(error));
        }
        if snapshot.synced {
            let known = desired.networks.keys().filter_map(|vni| self.known.get(vni));
            let subnets = known.flat_map(DesiredNetwork::subnets);
            self.subnets = Some(subnets.chain(has_tunnel.then_some(TUNNEL_RANGE)).collect());
            failures.extend(
                self.set_rules().err().map(|error| Subject::Part("routing rules").failed(error)),
            );
            failures.extend(program::remove(&mut self.netlink, &links, settings, &desired));
            failures.extend(self.update_task_routes());
            if !has_tunnel {
                let removed = self.tunnel_link.remove(&mut self.netlink, &links);
                failures.extend(removed.err().map(|error| Subject::Encryption.failed(error)));
            }
        }
        failures
    }

    /// Returns the differences between the kernel and what the snapshot requests, worded for the user. Changes nothing.
    ///
    /// # Errors
    /// Fails if the kernel's objects cannot be listed.
    pub fn differences(&mut self, snapshot: &Snapshot) -> Result<Vec<String>, OverlayError> {
        let underlay = self.refresh()?;
        let mut desired = Desired::new(snapshot);
        // `reconcile` reports the conflicts.
        drop(desired.remove_conflicts(&underlay.addresses));
        let settings = self.settings();
        let mut differences = program::compare(&mut self.netlink, settings, &desired)?;
        differences.extend(tunnel::compare(&self.links()?, &desired.tunnel)?);
        differences
            .extend(tunnel::docker::compare(&mut self.netlink, desired.tunnel.docker.as_ref())?);
        Ok(differences)
    }

    /// Removes all objects of the overlay from the kernel, including attachments.
    ///
    /// # Errors
    /// Returns all errors. Everything else is removed.
    pub fn clean(&mut self) -> Result<(), Vec<OverlayError>> {
        self.filter.in_tasks.clear();
        self.deliveries = super::deliveries::Deliveries::default();
        let mut errors = Vec::from_iter(floating::clean(self.config.underlay).err());
        match self.dump() {
            Ok((links, addresses)) => {
                for link in links.iter().filter(|link| names::is_host_end(&link.name)) {
                    errors.extend(attach::remove_end(&mut self.netlink, link).err());
                }
                errors.extend(gate::remove(&mut self.netlink, &links).err());
                let removed = node_address::ensure(&mut self.netlink, &links, &addresses, None);
                errors.extend(removed.err());
            }
            Err(error) => errors.push(error),
        }
        self.tunnel.docker = None;
        errors.extend(self.docker_routes.ensure(&mut self.netlink, None, true).err());
        self.attached.clear();
        self.addresses.clear();
        self.subnets = Some(BTreeSet::new());
        errors.extend(self.set_rules().err());
        let settings = self.settings();
        match self.links() {
            Ok(links) => {
                let nothing = Desired::default();
                let failures = program::remove(&mut self.netlink, &links, settings, &nothing);
                errors.extend(failures.into_iter().map(|failure| failure.error));
                errors.extend(self.tunnel_link.remove(&mut self.netlink, &links).err());
            }
            Err(error) => errors.push(error),
        }
        errors.extend(sysctl::allow_route_lookups(false).err());
        errors.extend(self.filter.remove().err());
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Returns the packet filter for networks that are known. Other members, the node's own processes and the
    /// calls on `ingress` are missing.
    pub(super) fn filter_rules(&self, vnis: BTreeSet<u32>) -> Rules {
        let known = || vnis.iter().filter_map(|vni| Some((*vni, self.known.get(vni)?)));
        let gateways = known().map(|(_, network)| network.gateway);
        let stage = self.tunnel.setting.stage;
        Rules {
            port: if self.port_taken { 0 } else { self.config.data_path_port },
            node_address: self.config.node_address,
            members: self.tunnel.addresses().chain([self.config.underlay]).collect(),
            tunnel: stage.has_tunnel().then_some(TunnelRules {
                gossip_port: self.config.gossip_port,
                is_required: stage == Stage::On,
                docker: self.tunnel.docker.clone(),
            }),
            networks: known().map(|(vni, network)| (vni, network.subnets().collect())).collect(),
            elsewhere: BTreeSet::new(),
            lasting: BTreeMap::new(),
            exclusive: Exclusive::default(),
            internal: Internal::default(),
            ingress: IngressRules {
                policy: IngressPolicy::default(),
                inherited: self.filter.inherited,
            },
            resolver_port: self.config.resolver_port,
            translates_queries: crate::in_user_namespace(),
            vip_sockets: self.config.vip_sockets,
            bridge_filters: self.filter.has_bridge_filters(),
            open: Open {
                resolvers: gateways.chain(self.config.node_address).collect(),
                vips: known().flat_map(|(_, network)| network.vips.iter().copied()).collect(),
                processes: BTreeSet::new(),
            },
            vnis,
        }
    }

    /// Makes the main routing table decide about the networks' packets. Other programs can add rules at any time.
    pub(super) fn set_rules(&mut self) -> Result<(), OverlayError> {
        let Some(subnets) = &self.subnets else { return Ok(()) };
        self.netlink.prefer_main_table(subnets).doing("set", || "rules".into())
    }

    pub(super) fn upsert(&mut self, links: &[Link], desired: &Desired) -> Vec<Failure> {
        let settings = self.settings();
        let mut failures = program::upsert(&mut self.netlink, links, settings, desired);
        self.filter.has_bridge |= !desired.networks.is_empty();
        let followed = self.filter.follow_bridge_filters();
        failures.extend(followed.err().map(|error| Subject::Part("packet filter").failed(error)));
        failures
    }
}
