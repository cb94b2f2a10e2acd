//! Finds Docker's own rules among those of other programs.

use crate::{
    BackEnd, Clients, Family, Rules,
    rule::{Action, Base, Hook, Rule, Table, Test},
};

/// Docker's chain for the rules of users. Packets pass it before Docker's other chains.
pub(crate) const DOCKER_USER: &str = "DOCKER-USER";
/// The table in which Docker has all its rules if it uses nftables.
pub(crate) const DOCKER_TABLE: &str = "docker-bridges";

impl Rules {
    /// Returns true if Docker has rules for an IP version.
    pub(crate) fn has_docker(&self, family: Family) -> bool {
        let mut bases = self.bases(Some(family), &[Hook::Forward]);
        bases.any(|(table, base)| {
            table.name == DOCKER_TABLE || table.split_at_docker(base).is_some()
        })
    }

    /// Returns an iptables chain that seems to have taken the place of Docker's known forwarding chains.
    pub(crate) fn unknown_docker_chain(&self) -> Option<&str> {
        let bases = self.bases(Some(Family::V4), &[Hook::Forward]);
        let bases = bases.filter(|(table, _)| table.back_end != BackEnd::Nft);
        let rules = bases.flat_map(|(table, base)| table.rules(&base.chain));
        let targets: Vec<&str> = rules.filter_map(Rule::target).collect();
        if targets.iter().any(|chain| is_dockers(chain)) {
            return None;
        }
        targets.into_iter().find(|chain| resembles_dockers_chain(chain))
    }

    /// Returns an nftables table that seems to have taken the place of [`DOCKER_TABLE`].
    pub(crate) fn unknown_docker_table(&self) -> Option<&str> {
        let bases = self.bases(Some(Family::V4), &[Hook::Forward]);
        let names: Vec<&str> = bases.map(|(table, _)| table.name.as_str()).collect();
        if names.contains(&DOCKER_TABLE) {
            return None;
        }
        names.into_iter().find(|table| resembles_dockers_table(table))
    }
}

impl Table {
    /// Returns the rules that a packet passes before Docker accepts it, and the rest. Returns `None` if the base chain
    /// is not Docker's.
    pub(crate) fn split_at_docker(&self, base: &Base) -> Option<(&[Rule], &[Rule])> {
        let rules = self.rules(&base.chain);
        let own = rules.iter().position(|rule| rule.target().is_some_and(is_dockers));
        let users = || rules.iter().position(|rule| rule.target() == Some(DOCKER_USER));
        let at = own.or_else(|| Some(users()? + 1)).filter(|_| base.hook == Hook::Forward);
        rules.split_at_checked(at?)
    }

    /// Returns the jumps without conditions that precede Docker's own rules.
    pub(crate) fn jumps_before_docker(&self, base: &Base) -> impl Iterator<Item = &Rule> {
        let before = self.split_at_docker(base).unwrap_or_default().0;
        before.iter().filter(|rule| {
            let is_for_all = rule.tests.iter().all(|test| *test == Test::Always(true));
            matches!(rule.action, Action::Jump(_)) && is_for_all && rule.source == Clients::all()
        })
    }
}

/// Returns true if Docker manages the rules of a chain of iptables.
pub(crate) fn is_dockers(chain: &str) -> bool {
    let is_known =
        |start| chain.strip_prefix("DOCKER-").is_some_and(|rest| rest.starts_with(start));
    chain == "DOCKER"
        || ["FORWARD", "INGRESS", "ISOLATION", "CT", "BRIDGE", "INTERNAL"].into_iter().any(is_known)
}

/// Returns true if an iptables chain is named as Docker might name one of its own. Users name theirs after
/// `DOCKER-USER`.
pub(crate) fn resembles_dockers_chain(name: &str) -> bool {
    let is_similar = name == "DOCKER" || name.starts_with("DOCKER-") || name.starts_with("MOBY");
    is_similar && !name.starts_with(DOCKER_USER)
}

/// Returns true if an nftables table is named as Docker might name one of its own.
pub(crate) fn resembles_dockers_table(name: &str) -> bool {
    let is_similar = name.starts_with("docker-") || name.starts_with("moby");
    is_similar && !name.starts_with("docker-user")
}
