//! Finds Docker's own rules among those of other programs.

use crate::{
    Clients, Family, Rules,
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
