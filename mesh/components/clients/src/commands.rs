//! Carries out `portolan ban` and `portolan unban`. A refused command changes nothing.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use portolan_api::{AddBans, Ban, BanRow, BansChanged, LiftBans, Unanswered, range_text};
use portolan_plane::Clients as Addresses;

use crate::{
    BansRequest, Clients,
    ledger::{BanEntry, Ledger, MAX_BANS},
    monotonic_ms,
};

/// The shortest prefixes of IPv4 and IPv6 that need no `--force`.
const WIDEST: (u8, u8) = (16, 32);
/// The longest reason and the longest name of a jail, in bytes.
const MAX_TEXT: usize = 200;

/// The entries that other nodes need, and the bans that the user is shown.
type Change = (Vec<BanEntry>, Vec<BanRow>);

impl Clients {
    /// Bans clients on all nodes.
    pub async fn ban(&self, request: &AddBans) -> Result<BansChanged, String> {
        check(request, &self.exempt(), &self.swarm_subnets())?;
        let change = self.change(|ledger, now| add(ledger, request, &self.inputs.config.name, now));
        let change = change.transpose()?.unwrap_or_default();
        tracing::info!(first = ?request.ranges.first().copied().map(range_text), count = change.1.len(), reason = request.reason, "banned clients");
        Ok(self.spread(change).await)
    }

    /// Lifts bans on all nodes.
    pub async fn unban(&self, request: &LiftBans) -> BansChanged {
        let change = self
            .change(|ledger, now| lift(ledger, request, &self.inputs.config.name, now))
            .unwrap_or_default();
        tracing::info!(first = ?request.ranges.first().copied().map(range_text), count = change.1.len(), "lifted bans");
        let asked: Addresses = request.ranges.iter().copied().collect();
        let remaining = self.ledger().rows(monotonic_ms(), |ban| asked.meets(&ban.range.into()));
        BansChanged { remaining, ..self.spread(change).await }
    }

    async fn spread(&self, (entries, bans): Change) -> BansChanged {
        let mut changed = BansChanged { bans, ..BansChanged::default() };
        if entries.is_empty() {
            return changed;
        }
        let request = BansRequest { entries, hashes: None };
        let (own, others) = tokio::join!(self.confirm(), self.ask_all(&request));
        let others = others.into_iter().map(|(node, answer)| (node, answer.map(|it| it.failure)));
        for (node, answer) in
            [(self.inputs.config.name.clone(), Ok(own.err()))].into_iter().chain(others)
        {
            match answer.map(|failure| failure.map(|it| format!("member {node}: {it}"))) {
                Ok(None) => changed.confirmed.push(node),
                Ok(Some(reason)) | Err(reason) => {
                    changed.unconfirmed.push(Unanswered { node, reason });
                }
            }
        }
        changed
    }
}

pub(crate) fn check(
    request: &AddBans,
    exempt: &Addresses,
    swarm: &Addresses,
) -> Result<(), String> {
    if request.ranges.is_empty() || request.for_s == Some(0) {
        return Err("the ban has no address or no duration; give both".to_owned());
    }
    if request
        .jail
        .iter()
        .chain([&request.reason])
        .any(|text| text.len() > MAX_TEXT || text.contains(char::is_control))
    {
        return Err(format!(
            "the reason or the jail's name is too long or has control characters; write one line of up to {MAX_TEXT} bytes"
        ));
    }
    request.ranges.iter().try_for_each(|range| {
        let is_within = |all: &Addresses| Addresses::from(*range).less(all).is_empty();
        let fault = if range.ip() != range.network() || range.ip() != range.ip().to_canonical() {
            "is not a range in its usual form; write its first address, and IPv4 as IPv4"
        } else if is_within(exempt) {
            "belongs to the cluster itself and cannot be banned; if a log shows it as the client, `portolan status` tells why the port hides its clients' addresses"
        } else if request.force {
            return Ok(());
        } else if is_within(swarm) {
            "is in a network of the Swarm, so a log that shows it probably hides the real client; add --force if a client outside has this address"
        } else if range.prefix() < if range.is_ipv4() { WIDEST.0 } else { WIDEST.1 } {
            "is a very wide range; add --force to ban it"
        } else {
            return Ok(());
        };
        Err(format!("{} {fault}", range_text(*range)))
    })
}

pub(crate) fn add(
    ledger: &mut Ledger,
    request: &AddBans,
    node: &str,
    now: u64,
) -> Result<Change, String> {
    let ranges: BTreeSet<IpNetwork> = request.ranges.iter().copied().collect();
    let is_same = |ban: &Ban| {
        ranges.contains(&ban.range)
            && ban.jail == request.jail
            && (ban.jail.is_none() || ban.node == node)
    };
    let (mut entries, before) = (ledger.tombstones_for(now, is_same), ledger.bans().count());
    let after = before - entries.len() + ranges.len();
    if after > MAX_BANS.max(before) {
        return Err(format!(
            "this would make {after} bans, and a cluster holds {MAX_BANS}; lift some with `portolan unban`, or ban ranges instead of single addresses"
        ));
    }
    for range in &ranges {
        entries.push(BanEntry {
            id: getrandom::u64()
                .map_err(|error| format!("the kernel gave no random bytes: {error}"))?,
            left_ms: request.for_s.map(|seconds| i64::from(seconds) * 1000),
            ban: Some(Ban {
                range: *range,
                node: node.to_owned(),
                jail: request.jail.clone(),
                reason: request.reason.clone(),
            }),
            is_estimate: false,
        });
    }
    ledger.merge(entries.iter().cloned(), now);
    Ok((entries, ledger.rows(now, is_same)))
}

pub(crate) fn lift(ledger: &mut Ledger, request: &LiftBans, node: &str, now: u64) -> Change {
    let ranges: BTreeSet<&IpNetwork> = request.ranges.iter().collect();
    let is_lifted = |ban: &Ban| {
        ranges.contains(&ban.range)
            && (request.jail.is_none() || (ban.jail == request.jail && ban.node == node))
    };
    let change = (ledger.tombstones_for(now, is_lifted), ledger.rows(now, is_lifted));
    ledger.merge(change.0.iter().cloned(), now);
    change
}
