//! Decides what stays closed at Docker's ports. This does no I/O.
//!
//! **Knowing less never opens anything.** A restriction ends only on current evidence: the engine has listed its containers,
//! or the cluster has lifted it. Until then, an agent adds its rules to those that it inherited.

#[cfg(test)]
mod exploration;

use std::{collections::BTreeSet, net::Ipv4Addr};

use base::cache::Stored;
use forwarding::planes::PlanesStatus;
use portolan_model::Snapshot;
use portolan_netfilter::{Chain, list, parse_chains};
use portolan_overlay::ForeignBridge;
use sandboxes::Inventory;
use tokio::time::Instant;

use crate::{
    allow_table::TABLE,
    ban_scope,
    containers::ContainerPorts,
    filter::{LISTENERS_CHAIN, Rules},
    list::{self, Entrance},
    reassignment::{self, is_reassignment},
    stored::StoredFilter,
    tables::{Closed, KernelTables},
};

/// The chain that holds the revision of `ports.json`, and the text before the number. Agents of 0.8 read it too.
const REVISION_CHAIN: &str = "revision";
const REVISION_RULE: &str = "return comment \"revision of ports.json: ";

/// What a starting agent finds.
pub(crate) struct Found {
    /// `None` if the tables cannot be read.
    pub kernel: Option<KernelTables>,
    pub filter: Stored<StoredFilter>,
    pub ports: Stored<ContainerPorts>,
    /// Changes when the machine boots.
    pub boot: Option<u32>,
}

/// What a running agent sees at one moment.
pub(crate) struct Observed<'a> {
    pub snapshot: &'a Snapshot,
    pub inventory: &'a Inventory,
    /// True if the engine has no socket.
    pub is_engine_absent: bool,
    /// `None` until the planes have started.
    pub planes: Option<&'a PlanesStatus>,
    /// Must be read after `inventory`, so that it has the bridges of all its containers. `None` after an error.
    pub bridges: Option<&'a [ForeignBridge]>,
    /// The address of the agent's DNS server.
    pub resolver: Option<Ipv4Addr>,
    /// The start of the kernel's range of local ports.
    pub first_ephemeral: u16,
    pub now: Instant,
}

/// How well the agent knows the node's containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Containers {
    /// Neither the kernel nor the disk has a trace of them, although an agent ran before.
    Lost,
    /// `ports.json` may lack some. The inherited rules cover those.
    Outdated,
    /// `ports.json` has all that the last agent knew.
    Remembered,
    /// The engine has listed them all to this agent.
    #[default]
    Listed,
}

/// How well the agent knows the bans.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum LedgerState {
    /// Its files are missing or damaged.
    #[default]
    Lost,
    /// Its files were read, but may lack the last changes.
    Remembered,
    /// It is equal to another member's, or the node is alone and has adopted what it inherited.
    Confirmed,
}

/// What to do with inherited bans that the ledger lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InheritedBans {
    /// They stay in force on this node.
    Keep,
    /// They become entries of the ledger, because no other copy exists.
    Adopt,
    /// The cluster has lifted them, or the ledger has them by now.
    Drop,
}

/// Everything that the agent remembers between two decisions.
#[derive(Debug, Clone)]
pub(crate) struct Knowledge {
    /// The contents of `ports.json`.
    pub ports: ContainerPorts,
    pub containers: Containers,
    /// The rules of earlier agents that still apply. `None` if they cannot be read.
    inherited: Option<Closed>,
    /// The highest revision in those rules.
    inherited_revision: u64,
    /// True if containers may have other addresses and ports than `ports` says, as after a boot.
    may_be_reassigned: bool,
    boot: Option<u32>,
    /// The agent's own rules when it last raised the revision.
    revised: Option<Vec<Chain>>,
}

/// The result of [`Knowledge::decide`].
pub(crate) struct Decision {
    pub entrances: Vec<Entrance>,
    /// The rules for those entrances, which are a part of `closed`.
    pub rules: Rules,
    /// True if `closed` has allow lists of an earlier agent too.
    pub has_inherited: bool,
    pub containers: Containers,
    /// `None` if the tables must not be touched.
    pub closed: Option<Closed>,
}

impl Found {
    /// Returns the tables that the last agent needed, or may have, and that are missing from the kernel.
    pub(crate) fn missing_tables(&self) -> Vec<String> {
        let Some(kernel) = &self.kernel else { return Vec::new() };
        let was_stored = match &self.ports {
            Stored::Intact(ports) => ports.has_boot_filter,
            Stored::Damaged(_) => true,
            Stored::Missing => false,
        };
        let mut needed = Vec::new();
        match &self.filter {
            Stored::Intact(filter) => {
                needed.extend((!filter.allow_lists.is_empty()).then_some(TABLE));
                let bans = filter.ban_tables.iter().flatten().map(String::as_str);
                needed.extend(bans.filter(|_| !filter.ban_chains.is_empty()));
            }
            Stored::Missing if !was_stored => {}
            Stored::Missing | Stored::Damaged(_) => {
                needed.extend(kernel.is_empty().then_some(TABLE));
            }
        }

        // A ruleset that was saved earlier is no substitute.
        let stored = self.filter.value().map(|filter| parse_chains(&filter.allow_lists));
        let is_outdated = kernel.get(TABLE).zip(stored).is_some_and(|(present, mut stored)| {
            take_revision(&mut present.clone()) < take_revision(&mut stored)
        });
        needed.retain(|table| !kernel.contains_key(table) || (*table == TABLE && is_outdated));
        needed.into_iter().map(str::to_owned).collect()
    }
}

impl Knowledge {
    pub(crate) fn new(found: &Found) -> Self {
        let stored = found.filter.value();
        let has_booted = stored.is_some_and(|filter| filter.boot != found.boot);
        let in_kernel = found.kernel.as_ref().and_then(|tables| tables.get(TABLE));

        let mut inherited = Closed::default();
        for (table, chains) in found.kernel.iter().flatten() {
            if *table == TABLE {
                add(&mut inherited.allow, chains);
            } else {
                add(&mut inherited.bans, chains.iter().filter(|chain| chain.name != "refuse"));
            }
        }
        let stored_allow =
            stored.map(|filter| parse_chains(&filter.allow_lists)).unwrap_or_default();
        // After a boot, the kernel's table may come from a ruleset that was saved long ago.
        if in_kernel.is_none() || has_booted {
            add(&mut inherited.allow, &stored_allow);
        }
        add(
            &mut inherited.bans,
            &stored.map(|filter| parse_chains(&filter.ban_chains)).unwrap_or_default(),
        );
        let inherited_revision = take_revision(&mut inherited.allow);
        inherited.allow_at_boot.clone_from(&inherited.allow);
        add(
            &mut inherited.allow_at_boot,
            stored_allow.iter().filter(|chain| is_reassignment(chain)),
        );

        let mut ports = found.ports.value().cloned().unwrap_or_default();
        // The tables that cannot be read may be the only trace of restrictions, and a boot removes them.
        ports.has_boot_filter |= found.kernel.is_none();
        let has_no_tables = found.kernel.as_ref().is_some_and(KernelTables::is_empty);
        ports.is_lost |= match (&found.ports, &found.filter) {
            // If both files are missing, this is the node's first agent.
            (Stored::Intact(_), _)
            | (_, Stored::Intact(_))
            | (Stored::Missing, Stored::Missing) => false,
            _ => has_no_tables,
        };
        let containers = if ports.is_lost {
            Containers::Lost
        } else if inherited_revision > ports.revision || found.kernel.is_none() {
            Containers::Outdated
        } else {
            Containers::Remembered
        };

        let may_be_reassigned = has_booted
            || ports.listed_in_boot.is_some_and(|boot| Some(boot) != found.boot)
            || in_kernel.is_none_or(|chains| chains.iter().any(is_reassignment));

        Self {
            ports,
            containers,
            inherited: found.kernel.is_some().then_some(inherited),
            inherited_revision,
            may_be_reassigned,
            boot: found.boot,
            revised: None,
        }
    }

    /// Takes in what the agent sees, and returns the tables for it.
    pub(crate) fn decide(&mut self, seen: &Observed<'_>) -> Decision {
        self.ports.update(seen.inventory, seen.snapshot, seen.now);
        self.ports.bridges.update(seen.bridges, seen.inventory, seen.now);
        self.drop_superseded(seen);

        // `nft` has no way to write these characters in a name.
        let names = self.ports.bridges.names().filter(|name| !name.contains(['"', '*', '\\']));
        let bridges: Vec<String> = names.map(|name| format!("\"{name}\"")).collect();
        let mut entrances = Vec::new();
        let mut rules = Rules::default();
        if let Some(planes) = seen.planes {
            entrances = list::entrances(planes, seen.snapshot, seen.inventory, &mut self.ports);
            rules = Rules::new(&entrances, planes, seen.resolver, with_dockers(&bridges));
        }
        let mut own = rules.chains();
        own.extend(reassignment::chains(&entrances, &self.ports, seen.first_ephemeral));

        // An outdated file keeps its revision, so that the next agent does not trust it either.
        if self.containers != Containers::Outdated && self.revised.as_ref() != Some(&own) {
            self.ports.revision = self.ports.revision.max(self.inherited_revision) + 1;
            self.revised = Some(own.clone());
        }
        let revision = self.ports.revision.max(self.inherited_revision);

        let closed =
            self.inherited.clone().map(|Closed { mut allow, mut allow_at_boot, mut bans }| {
                add(
                    &mut allow,
                    own.iter().filter(|chain| self.may_be_reassigned || !is_reassignment(chain)),
                );
                add(&mut allow_at_boot, &own);
                add(&mut bans, &ban_scope::chains(&entrances, &bridges));
                Closed {
                    allow: with_revision(allow, revision),
                    allow_at_boot: with_revision(allow_at_boot, revision),
                    bans,
                }
            });
        self.ports.has_boot_filter |=
            closed.as_ref().is_some_and(|closed| *closed != Closed::default());
        let has_inherited = self.inherited.as_ref().is_none_or(|it| !it.allow.is_empty());
        Decision {
            entrances,
            rules,
            has_inherited,
            containers: self.effective_containers(seen),
            closed,
        }
    }

    /// A node without any trace of an engine has no containers to wait for.
    fn effective_containers(&self, seen: &Observed<'_>) -> Containers {
        let has_no_trace = self.inherited.as_ref().is_some_and(|inherited| {
            inherited.bans.is_empty()
                && inherited
                    .allow_at_boot
                    .iter()
                    .all(|chain| chain.name == LISTENERS_CHAIN || chain.hook.is_none())
        });
        let is_bare = seen.is_engine_absent
            && has_no_trace
            && self.ports.is_empty()
            && self.ports.bridges.is_empty();
        if is_bare { Containers::Remembered } else { self.containers }
    }

    /// Drops the inherited rules that current evidence replaces.
    fn drop_superseded(&mut self, seen: &Observed<'_>) {
        if seen.inventory.is_definitive() {
            self.containers = Containers::Listed;
            self.ports.is_lost = false;
            self.ports.listed_in_boot = self.boot;
            // The rules for the containers' present ports need the planes.
            self.may_be_reassigned &= seen.planes.is_none();
        }
        // Until the cluster has answered, a Swarm's services may be missing.
        if !seen.planes.is_some_and(|planes| planes.is_synced) {
            return;
        }

        match (self.effective_containers(seen), &mut self.inherited) {
            (Containers::Listed, inherited) if seen.bridges.is_some() => {
                *inherited = Some(Closed::default());
            }
            // A container without an allow list does not raise the revision, so `ports.json` may still lack it. Bans apply to it.
            (Containers::Listed | Containers::Remembered, Some(inherited)) => {
                inherited.allow.clear();
                inherited.allow_at_boot.clear();
            }
            _ => {}
        }
    }
}

impl InheritedBans {
    /// `is_alone` is true if the node is certain that no other member has a ledger.
    pub const fn decide(ledger: LedgerState, is_alone: bool) -> Self {
        match (ledger, is_alone) {
            (LedgerState::Confirmed, _) => Self::Drop,
            (LedgerState::Lost | LedgerState::Remembered, true) => Self::Adopt,
            (LedgerState::Lost | LedgerState::Remembered, false) => Self::Keep,
        }
    }
}

/// Appends the rules that `all` lacks. The result drops every client that either version does, because the rules that
/// accept exempt only the node's own traffic.
fn add<'a>(all: &mut Vec<Chain>, more: impl IntoIterator<Item = &'a Chain>) {
    for chain in more {
        let index = all.iter().position(|known| known.name == chain.name).unwrap_or_else(|| {
            all.push(Chain {
                rules: Vec::new(),
                name: chain.name.clone(),
                hook: chain.hook.clone(),
            });
            all.len() - 1
        });
        if let Some(known) = all.get_mut(index) {
            let mut seen: BTreeSet<String> = known.rules.iter().cloned().collect();
            known
                .rules
                .extend(chain.rules.iter().filter(|rule| seen.insert((*rule).clone())).cloned());
        }
    }
}

/// Returns a set with some quoted bridge names and with Docker's default ones, which may not exist yet.
fn with_dockers(bridges: &[String]) -> String {
    let defaults = ["\"docker0\"", "\"docker_gwbridge\""];
    let names: BTreeSet<&str> = bridges.iter().map(String::as_str).chain(defaults).collect();
    list(names).unwrap_or_default()
}

/// Adds the chain with the revision to a table that has rules. No packet passes it.
fn with_revision(mut chains: Vec<Chain>, revision: u64) -> Vec<Chain> {
    if !chains.is_empty() {
        chains.push(Chain::new(REVISION_CHAIN, [format!("{REVISION_RULE}{revision}\"")]));
    }
    chains
}

/// Removes that chain, and returns its highest revision. Rules without one count as revision 1.
fn take_revision(chains: &mut Vec<Chain>) -> u64 {
    let removed = chains.extract_if(.., |chain| chain.name == REVISION_CHAIN);
    let revisions = removed.flat_map(|chain| chain.rules).filter_map(|rule| {
        rule.strip_prefix(REVISION_RULE)?.strip_suffix('"')?.parse::<u64>().ok()
    });
    let highest = revisions.max();
    highest.unwrap_or_else(|| u64::from(!chains.is_empty()))
}
