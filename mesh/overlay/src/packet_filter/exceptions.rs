//! Exceptions for the overlay in the chains of other programs.
//!
//! A packet has to pass the chains of all programs, and many of these drop the overlay's packets. Docker, ufw and
//! firewalld drop what no rule accepts. Users also drop all packets from or to private addresses, because some hosting
//! companies ask for this. The overlay adds an exception for its own packets to such chains. Its own filter judges these
//! packets too, and is stricter.
//!
//! The rules match only link names and addresses, because older versions of `iptables` cannot list other matches.

mod chains;
mod legacy;

use std::{io, net::Ipv4Addr};

use ipnetwork::Ipv4Network;

use self::chains::{Chain, Hook, Ruleset};
use crate::nft;

/// Match the packets that the overlay forwards: between nodes, and between tasks of one node.
const FORWARDED: [&str; 3] = [
    r#"iifname "ptbr*" oifname "ptvx*""#,
    r#"iifname "ptvx*" oifname "ptbr*""#,
    r#"iifname "ptbr*" oifname "ptbr*""#,
];
/// Match the packets of tasks, and of other nodes' tasks.
const FROM_TASKS: [&str; 2] = [r#"iifname "ptbr*""#, r#"iifname "ptvx*""#];
/// Match the packets of the node to tasks.
const TO_TASKS: [&str; 2] = [r#"oifname "ptbr*""#, r#"oifname "ptvx*""#];
/// The rules of earlier builds. They also match links of other programs, such as `pt-lisbon` of a VPN.
const EARLIER: [&str; 3] =
    [r#"iifname "pt*" oifname "pt*""#, r#"iifname "pt*""#, r#"oifname "pt*""#];

/// A change of one chain's exceptions.
#[derive(Debug, Default, PartialEq, Eq)]
struct Change {
    /// The handles of rules to delete.
    deleted: Vec<u64>,
    /// The conditions of the new rules.
    added: Vec<String>,
    /// The handle of the rule that the new ones follow. Without it they become the first ones.
    after: Option<u64>,
}

/// Adds the exceptions to chains that drop the overlay's packets, and removes them from the rest. `resolver` is the DNS
/// server's address for containers, and `ranges` are the networks' addresses. Returns the chains that refuse an
/// exception, with the error.
///
/// # Errors
/// Fails if the chains cannot be listed.
pub(super) fn add(
    program: &str,
    resolver: Option<Ipv4Addr>,
    ranges: &[Ipv4Network],
) -> io::Result<Vec<(String, String)>> {
    let mut refused = Vec::new();
    let ruleset = list(program)?;
    for (chain, hook) in ruleset.hooked() {
        let change = change(chain, hook, resolver, ruleset.closed_at(chain, ranges));
        if let Err(error) = change.apply(program, chain) {
            refused.push((chain.full_name(), error.to_string()));
        }
    }
    if let Err(error) = legacy::replace(resolver, Some(ranges)) {
        refused.push(("of legacy iptables".to_owned(), error.to_string()));
    }
    Ok(refused)
}

/// Removes all exceptions.
///
/// # Errors
/// Returns the first error. The other chains are changed nevertheless.
pub(super) fn remove(program: &str, resolver: Option<Ipv4Addr>) -> io::Result<()> {
    let mut removed = legacy::replace(resolver, None);
    for (chain, hook) in list(program)?.hooked() {
        removed = removed.and(change(chain, hook, resolver, None).apply(program, chain));
    }
    removed
}

fn list(program: &str) -> io::Result<Ruleset> {
    Ok(Ruleset::parse(&nft::run(program, &["-s", "-a", "-t", "list", "ruleset"], "")?))
}

/// Returns what the exceptions of a chain match.
fn exceptions(hook: Hook, resolver: Option<Ipv4Addr>) -> Vec<String> {
    let all = |matched: &[&str]| matched.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (tasks, containers) = match hook {
        Hook::Forward => return all(&FORWARDED),
        Hook::Prerouting => return all(&FROM_TASKS),
        Hook::Input => (FROM_TASKS, "daddr"),
        Hook::Output => (TO_TASKS, "saddr"),
    };
    let containers = resolver.map(|address| format!("ip {containers} {address}"));
    all(&tasks).into_iter().chain(containers).collect()
}

/// Returns the change that a chain needs. `closed_at` is the place where it drops the overlay's packets.
fn change(
    chain: &Chain,
    hook: Hook,
    resolver: Option<Ipv4Addr>,
    closed_at: Option<usize>,
) -> Change {
    let exceptions = exceptions(hook, resolver);
    let known = EARLIER.into_iter().map(str::to_owned).chain(exceptions.clone());
    let known: Vec<String> = known.map(|matched| format!("{matched} accept")).collect();
    let rules = || chain.rules.iter().enumerate();
    let own: Vec<_> = rules().filter(|(_, rule)| known.contains(&rule.text)).collect();
    let works = |one: &String| {
        let accepts = |text: &str| text.strip_suffix(" accept") == Some(one);
        own.iter().any(|(at, rule)| Some(*at) < closed_at && accepts(&rule.text))
    };
    let added = if closed_at.is_some() { exceptions } else { Vec::new() };
    if own.len() == added.len() && added.iter().all(works) {
        return Change::default();
    }
    // Behind Docker's own rules, which accept the traffic of containers, the exception does not slow that traffic.
    let last_of_docker = rules().rfind(|(_, rule)| rule.text.contains("jump DOCKER"));
    let after = last_of_docker.filter(|(at, _)| Some(*at) < closed_at);
    Change {
        deleted: own.iter().map(|(_, rule)| rule.handle).collect(),
        added,
        after: after.map(|(_, rule)| rule.handle),
    }
}

impl Change {
    fn apply(&self, program: &str, chain: &Chain) -> io::Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let name = chain.full_name();
        let delete =
            self.deleted.iter().map(|handle| format!("delete rule {name} handle {handle}\n"));
        let place = self.after.map_or_else(
            || format!("insert rule {name}"),
            |handle| format!("add rule {name} handle {handle}"),
        );
        let add = self.added.iter().map(|one| format!("{place} {one} counter accept\n"));
        nft::run(program, &["-f", "-"], &delete.chain(add).collect::<String>()).map(drop)
    }
}
