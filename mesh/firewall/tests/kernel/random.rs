//! The verdicts for random rule sets agree with the kernel.
//!
//! `PORTOLAN_SEED` sets the seed of the first rule set, and `PORTOLAN_RULE_SETS` their number.

use std::{collections::BTreeMap, env};

use anyhow::{Context, Result, ensure};
use portolan_firewall::Firewall;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    generate,
    host::{Host, Passed, node, probes},
};

/// The number of probes in each class.
type Counts = BTreeMap<&'static str, usize>;

#[test]
fn rules_of_nft_mean_what_they_mean_to_the_kernel() -> Result<()> {
    run("nft", None, 60)
}

#[test]
fn rules_of_iptables_nft_mean_what_they_mean_to_the_kernel() -> Result<()> {
    run("ipt", Some("nft"), 25)
}

#[test]
fn rules_of_legacy_iptables_mean_what_they_mean_to_the_kernel() -> Result<()> {
    run("old", Some("legacy"), 25)
}

fn run(label: &str, back_end: Option<&str>, rule_sets: u64) -> Result<()> {
    let setting = |name, default| env::var(name).map_or(Ok(default), |value| value.parse::<u64>());
    let (first, rule_sets) =
        (setting("PORTOLAN_SEED", 1)?, setting("PORTOLAN_RULE_SETS", rule_sets)?);
    println!("PORTOLAN_SEED={first} PORTOLAN_RULE_SETS={rule_sets}");
    let (mut host, mut counts) = (Host::new(label)?, Counts::new());
    host.load_nft("")?;
    for seed in first..first + rule_sets {
        let random = &mut SmallRng::seed_from_u64(seed);
        let has_docker = random.random_bool(0.8);
        let scripts = match back_end {
            Some(_) => generate::iptables(random, has_docker).to_vec(),
            None if has_docker => vec![generate::nft(random) + &generate::docker_tables()],
            None => vec![generate::nft(random)],
        };
        compare(&mut host, back_end, has_docker, &scripts, &mut counts).with_context(|| {
            format!("PORTOLAN_SEED={seed}, with these rules:\n{}", scripts.concat())
        })?;
    }
    println!("{counts:?}");
    // A reader that is always unsure would pass all comparisons.
    for (class, percent) in [("open", 15), ("refused", 5), ("gated", 50), ("left to the gate", 3)] {
        let count = counts.get(class).copied().unwrap_or(0);
        ensure!(
            rule_sets < 20 || count * 100 >= counts["all"] * percent,
            "too few are {class}: {counts:?}"
        );
    }
    Ok(())
}

fn compare(
    host: &mut Host,
    back_end: Option<&str>,
    has_docker: bool,
    scripts: &[String],
    counts: &mut Counts,
) -> Result<()> {
    for (script, ip) in scripts.iter().zip(["ip", "ip6"]) {
        match back_end {
            Some(back_end) => host.load_iptables(&format!("{ip}tables-{back_end}"), script)?,
            None => host.load_nft(script)?,
        }
    }
    let both = node(&["eth0", "eth1"], has_docker);
    let rules = host.with_exceptions(back_end, &both)?;
    let both = Firewall::new(rules.clone(), both);
    let single =
        ["eth0", "eth1"].map(|card| Firewall::new(rules.clone(), node(&[card], has_docker)));
    let probes = probes(&[80, 8080]);
    for (probe, Passed { to_docker, to_gate }) in probes.iter().zip(host.send(&probes)?) {
        let single = single[usize::from(probe.card == "eth1")].verdict(probe.protocol, probe.port);
        let is_named = single.closed_beside_docker.contains(probe.client);
        for verdict in [&single, &both.verdict(probe.protocol, probe.port)] {
            let [open, gated, relayed, undecided, dropped] = [
                &verdict.open,
                &verdict.gated,
                &verdict.relayed,
                &verdict.by_docker_user,
                &verdict.dropped_early,
            ]
            .map(|clients| clients.contains(probe.client));
            let is_forwarded = gated || verdict.screened.contains(probe.client);
            let refused = dropped || !relayed && !undecided;
            let holds = if has_docker {
                (!open || to_docker)
                    && (!refused || !to_docker || is_named)
                    && (!is_forwarded || to_gate == to_docker)
            } else {
                // A default drop in `forward` does not count here, and the gate has an exception from it.
                !gated || (!open || to_gate) && (!refused || !to_gate)
            };
            ensure!(
                holds && (relayed || !open) && !(gated && is_named),
                "{probe:?} reaches Docker: {to_docker}, the gate: {to_gate}; but it is open: {open}, refused: {refused}, \
                 gated: {gated}, by {:?} and {:?}",
                verdict.closing,
                verdict.deciding,
            );
            let classes = [
                ("all", true),
                ("open", open),
                ("refused", refused),
                ("gated", gated),
                ("left to the gate", gated && !open && !refused),
            ];
            for (class, is_in) in classes {
                *counts.entry(class).or_default() += usize::from(is_in);
            }
        }
    }
    Ok(())
}
