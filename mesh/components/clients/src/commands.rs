//! Carries out `portolan ban` and `portolan unban` for single bans. A refused command changes nothing.

use std::{collections::BTreeSet, time::Duration};

use ipnetwork::IpNetwork;
use portolan_api::{AddBans, Ban, BanRow, BansChanged, LiftBans, range_text};
use portolan_model::{NodeId, Roles};
use portolan_plane::Clients as Addresses;

use crate::{
    BanRefusal, Clients,
    exempt::Spared,
    form::{check_form, check_text},
    ledger::{Delta, Ledger, MAX_BANS, MAX_WORKER_BANS, is_single_client},
    monotonic_ms,
};

/// The shortest prefixes of IPv4 and IPv6 that need no `--force`.
const WIDEST: (u8, u8) = (16, 32);

/// The part of the ledger that other nodes need, and the entries that the user is shown.
pub(crate) type Change = (Delta, Vec<BanRow>);

impl Clients {
    /// Bans clients on all nodes.
    pub async fn ban(&self, request: &AddBans) -> Result<BansChanged, BanRefusal> {
        let spared = self.spared(&self.ledger());
        let author = (self.inputs.config.name.as_str(), &*self.roles());
        let change = check(request, &spared, &self.swarm_subnets()).and_then(|()| {
            self.change(|ledger, now| add(ledger, request, author, now)).transpose()
        });
        let (delta, bans) = match change {
            Ok(change) => change.unwrap_or_default(),
            Err(refusal) => {
                self.report_refusal(request, &refusal);
                return Err(refusal);
            }
        };
        self.forget_refusals(&request.ranges, request.jail.as_deref());
        if let Some(jail) = &request.jail {
            tracing::info!(
                jail,
                first = request.ranges.first().copied().map(range_text),
                count = bans.len(),
                reason = request.reason,
                "banned clients"
            );
        }
        let warnings = self.warnings(&request.ranges, &spared);
        Ok(self
            .spread_within(
                wait_for_members(request.jail.is_some()),
                delta,
                BansChanged { bans, warnings, ..BansChanged::default() },
            )
            .await)
    }

    /// Lifts bans on all nodes.
    pub async fn unban(&self, request: &LiftBans) -> Result<BansChanged, String> {
        let author = (self.inputs.config.name.as_str(), &*self.roles());
        let change = self.change(|ledger, now| lift(ledger, request, author, now));
        let (delta, bans) = change.transpose()?.unwrap_or_default();
        self.forget_refusals(&request.ranges, request.jail.as_deref());
        if let Some(jail) = &request.jail {
            tracing::info!(
                jail,
                first = request.ranges.first().copied().map(range_text),
                count = bans.len(),
                "lifted bans"
            );
        }
        let asked: Addresses = request.ranges.iter().copied().collect();
        let remaining = self.ledger().rows(monotonic_ms(), |ban| asked.meets(&ban.range.into()));
        let listed = self.in_planes.borrow().list.listed().and(&asked);
        let contents = self.contents.borrow().clone();
        let lists = contents.held.iter().filter(|(_, it)| it.addresses.meets(&listed));
        let warnings = lists.map(|(name, _)| {
            format!("the block list {name} still bans these clients; `portolan ban --exempt` lets them in")
        });
        let warnings = warnings.collect();
        let changed = BansChanged { bans, remaining, warnings, ..BansChanged::default() };
        Ok(self.spread_within(wait_for_members(request.jail.is_some()), delta, changed).await)
    }

    fn report_refusal(&self, request: &AddBans, refusal: &BanRefusal) {
        if let Some(jail) = &request.jail {
            let first = request.ranges.first().copied().map(range_text);
            tracing::warn!(jail, first, %refusal, "refused a jail's ban");
        }
        self.status.send_modify(|status| status.refusals.add(request, refusal, monotonic_ms()));
    }

    fn forget_refusals(&self, ranges: &[IpNetwork], jail: Option<&str>) {
        self.status.send_modify(|status| status.refusals.remove(ranges, jail));
    }

    /// Names the networks of nodes and the exemptions that some ranges reach into. A single address is meant as it is.
    fn warnings(&self, ranges: &[IpNetwork], spared: &Spared) -> Vec<String> {
        let wide = ranges.iter().copied().filter(|it| *it != it.ip().into());
        let wide: Addresses = wide.collect();
        let banned = wide.less(&spared.exempt());
        let snapshot = self.inputs.snapshot();
        let mut seen = BTreeSet::new();
        let mut all = Vec::new();
        for (_, node) in snapshot.all_nodes() {
            let networks = node.addresses.iter();
            let networks = networks.filter_map(|it| IpNetwork::new(it.network(), it.prefix()).ok());
            for network in networks.filter(|it| banned.meets(&(*it).into()) && seen.insert(*it)) {
                all.push(format!(
                    "this bans hosts in {network}, a network that node {} is on; exempt any load balancer or monitor there with `portolan ban --exempt`",
                    node.name
                ));
            }
        }
        if let Some(exempt) = wide.and(&spared.exemptions).prefixes().first() {
            all.push(format!(
                "exempt clients, such as {}, are not banned; `portolan bans --exempt` lists them",
                range_text(*exempt)
            ));
        }
        all
    }
}

/// Returns the longest wait for other members. All jails of fail2ban wait for one command, so a silent member must not delay that.
const fn wait_for_members(is_of_jail: bool) -> Duration {
    if is_of_jail { Duration::from_millis(200) } else { Duration::MAX }
}

pub(crate) fn check(
    request: &AddBans,
    spared: &Spared,
    swarm: &Addresses,
) -> Result<(), BanRefusal> {
    if request.ranges.is_empty() || request.for_s == Some(0) {
        return Err(BanRefusal::Request(
            "the ban is missing an address or a duration; specify both".to_owned(),
        ));
    }
    request
        .jail
        .iter()
        .chain([&request.reason])
        .try_for_each(|text| check_text(text))
        .map_err(BanRefusal::Request)?;
    request.ranges.iter().try_for_each(|range| {
        check_form(*range)?;
        let is_within = |all: &Addresses| Addresses::from(*range).less(all).is_empty();
        let fault = if is_within(&spared.own) {
            "belongs to the cluster itself and cannot be banned; if your logs show it as the client, run `portolan status` to see why client addresses are hidden on that port"
        } else if is_within(&spared.exemptions) {
            "is exempt from bans; `portolan bans --exempt` lists the exemptions, and `portolan unban --exempt` removes one"
        } else if request.force {
            return Ok(());
        } else if is_within(swarm) {
            "is in a Swarm network, so a log that shows it probably hides the real client; add --force if an external client has this address"
        } else if is_wider(*range, WIDEST) {
            "is a very wide range; add --force to ban it"
        } else {
            return Ok(());
        };
        Err(BanRefusal::Range { range: *range, fault })
    })
}

/// Returns true if a range has a shorter prefix than the limit for its IP version.
pub(crate) fn is_wider(range: IpNetwork, (v4, v6): (u8, u8)) -> bool {
    range.prefix() < if range.is_ipv4() { v4 } else { v6 }
}

pub(crate) fn add(
    ledger: &mut Ledger,
    request: &AddBans,
    (node, roles): (&str, &Roles),
    now: u64,
) -> Result<Change, BanRefusal> {
    let ranges: BTreeSet<IpNetwork> = request.ranges.iter().copied().collect();
    let (me, is_restricted) = (NodeId::of_name(node), !roles.trusts(NodeId::of_name(node)));
    let is_same = |ban: &Ban| {
        ranges.contains(&ban.range)
            && ban.jail == request.jail
            && (ban.jail.is_none() && !is_restricted || ban.node == node)
    };
    let mut entries = ledger.lift_bans(now, is_same);
    if is_restricted {
        if !ranges.iter().copied().all(is_single_client) {
            return Err(BanRefusal::Request(roles.refusal("banning a range")));
        }
        let own = ledger.bans().filter(|(ban, _)| ban.node == node).count();
        if own - entries.len() + ranges.len() > MAX_WORKER_BANS {
            return Err(BanRefusal::Request(roles.refusal(&format!(
                "keeping more than {MAX_WORKER_BANS} active bans from this node"
            ))));
        }
    }
    let before = ledger.bans().len();
    let after = before - entries.len() + ranges.len();
    if after > MAX_BANS.max(before) {
        return Err(BanRefusal::Request(format!(
            "this would make {after} bans, and the limit is {MAX_BANS} per cluster; lift some with `portolan unban`, or use a block list: `portolan ban --list`"
        )));
    }
    for range in &ranges {
        let ban = Ban {
            range: *range,
            node: node.to_owned(),
            jail: request.jail.clone(),
            reason: request.reason.clone(),
        };
        let left_ms = request.for_s.map(|seconds| i64::from(seconds) * 1000);
        entries.push(ledger.new_ban(ban, left_ms, roles.workers.contains_key(&me)));
    }
    let delta = Delta::from(entries);
    ledger.merge(delta.clone(), now);
    Ok((delta, ledger.rows(now, is_same)))
}

pub(crate) fn lift(
    ledger: &mut Ledger,
    request: &LiftBans,
    (node, roles): (&str, &Roles),
    now: u64,
) -> Result<Change, String> {
    let ranges: BTreeSet<&IpNetwork> = request.ranges.iter().collect();
    let is_lifted = |ban: &Ban| {
        ranges.contains(&ban.range)
            && (request.jail.is_none() || (ban.jail == request.jail && ban.node == node))
    };
    let is_permitted =
        |ban: &Ban| is_lifted(ban) && (ban.node == node || roles.trusts(NodeId::of_name(node)));
    let rows = ledger.rows(now, is_permitted);
    if let Some((other, _)) = ledger.bans().find(|(ban, _)| rows.is_empty() && is_lifted(ban)) {
        return Err(roles.refusal(&format!("lifting a ban made by {}", other.node)));
    }
    let delta = Delta::from(ledger.lift_bans(now, is_permitted));
    ledger.merge(delta.clone(), now);
    Ok((delta, rows))
}
