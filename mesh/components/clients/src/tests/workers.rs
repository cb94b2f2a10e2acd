//! Tests of the bans of restricted workers.

use std::net::Ipv4Addr;

use portolan_api::{AddBans, AddExemptions, LiftBans};
use portolan_model::{NodeId, Roles};

use super::ban;
use crate::{
    commands::{add, lift},
    ledger::{BanEntry, Delta, Ledger},
    settings::exempt,
    witnesses::Witnesses,
};

fn roles(is_restricted: bool) -> Roles {
    Roles {
        restriction: is_restricted.then_some(1),
        signers: [(NodeId::of_name("m"), "m".into())].into(),
        workers: ["w", "thief"].map(|it| (NodeId::of_name(it), None)).into(),
        ..Roles::default()
    }
}

fn many(first: u32, count: u32) -> AddBans {
    let ranges = (first..first + count)
        .map(|it| std::net::IpAddr::from(Ipv4Addr::from(0x0b00_0000 + it)).into());
    AddBans { ranges: ranges.collect(), ..AddBans::default() }
}

fn unban(range: &str) -> LiftBans {
    LiftBans { ranges: vec![range.parse().unwrap()], jail: None }
}

fn receive(ledger: &mut Ledger, sender: &str, delta: Delta) {
    ledger.merge_from(Some(NodeId::of_name(sender)), &roles(true), delta, 0);
}

fn banned(ledger: &Ledger) -> Vec<String> {
    ledger.rows(0, |_| true).iter().map(|it| format!("{} {}", it.ban.range, it.ban.node)).collect()
}

#[test]
fn a_worker_bans_single_clients_and_lifts_only_its_own_bans() {
    let (mut ledger, roles) = (Ledger::new(1), roles(true));
    add(&mut ledger, &ban("192.0.2.1", None, None), ("m", &roles), 0).unwrap();
    for range in ["192.0.2.1", "2001:db8::/64"] {
        add(&mut ledger, &ban(range, None, None), ("w", &roles), 0).unwrap();
    }
    lift(&mut ledger, &unban("192.0.2.1"), ("w", &roles), 0).unwrap();
    let lifted = lift(&mut ledger, &unban("192.0.2.1"), ("w", &roles), 0);
    assert!(lifted.unwrap_err().contains("needs a manager"));
    for request in
        [ban("192.0.2.0/31", None, None), ban("2001:db8::/63", None, None), many(0, 1000)]
    {
        let refusal = add(&mut ledger, &request, ("w", &roles), 0).unwrap_err();
        assert!(refusal.to_string().contains("needs a manager"), "{refusal}");
    }
    assert_eq!(banned(&ledger), ["192.0.2.1/32 m", "2001:db8::/64 w"]);
    add(&mut ledger, &many(0, 999), ("w", &roles), 0).unwrap();
}

#[test]
fn a_changed_agent_gets_nothing_more_past_the_other_nodes() {
    let (free, mut honest, mut manager, mut worker) =
        (roles(false), Ledger::new(1), Ledger::new(2), Ledger::new(3));
    let mut thief = Ledger::new(4);
    for (ledger, name, range) in [(&mut manager, "m", "192.0.2.1"), (&mut worker, "w", "192.0.2.2")]
    {
        let (delta, _) = add(ledger, &ban(range, None, None), (name, &free), 0).unwrap();
        thief.merge(delta.clone(), 0);
        // The thief has guessed the id, and is first.
        let ends = delta.entries.iter().map(|it| BanEntry { ban: None, ..it.clone() });
        receive(&mut honest, "thief", ends.collect::<Vec<_>>().into());
        receive(&mut honest, name, delta);
        receive(
            &mut honest,
            "thief",
            lift(&mut thief, &unban(range), ("thief", &free), 0).unwrap().0,
        );
    }
    let exemption =
        AddExemptions { ranges: vec!["192.0.2.1".parse().unwrap()], ..AddExemptions::default() };
    exempt(&mut thief, &exemption, "thief", 0).unwrap();
    for (range, author) in
        [("0.0.0.0/1", "thief"), ("192.0.2.3", "m"), ("192.0.2.4", "w"), ("192.0.2.5", "thief")]
    {
        add(&mut thief, &ban(range, None, None), (author, &free), 0).unwrap();
    }
    receive(&mut honest, "thief", thief.select(|_| true, 0));
    assert_eq!(banned(&honest), ["192.0.2.1/32 m", "192.0.2.2/32 w", "192.0.2.5/32 thief"]);
    assert_eq!(honest.exemptions().count(), 0);

    for first in [0, 1000] {
        receive(
            &mut honest,
            "thief",
            add(&mut thief, &many(first, 1000), ("thief", &free), 0).unwrap().0,
        );
        assert_eq!(honest.bans().len(), 1002);
    }
    honest.limit_workers(&Roles { removed: [NodeId::of_name("thief")].into(), ..roles(true) }, 0);
    assert_eq!(banned(&honest), ["192.0.2.1/32 m", "192.0.2.2/32 w"]);
}

#[test]
fn a_worker_agrees_with_the_others_after_a_ban_has_ended_while_it_was_off() {
    let (mut manager, mut worker) = (Ledger::new(1), Ledger::new(2));
    let request = AddBans { for_s: Some(60), ..many(0, 3) };
    let (Delta { entries, .. }, _) = add(&mut manager, &request, ("m", &roles(true)), 0).unwrap();
    let stored =
        entries.into_iter().map(|it| BanEntry { is_estimate: true, left_ms: Some(-1), ..it });
    worker.merge(stored.collect::<Vec<_>>().into(), 0);
    lift(&mut manager, &unban("11.0.0.1"), ("m", &roles(true)), 0).unwrap();
    receive(&mut worker, "m", manager.select(|_| true, 0));
    manager.expire(60_000);
    receive(&mut worker, "m", manager.select(|_| true, 60_000));
    assert_eq!(worker.digest(), manager.digest());
}

#[test]
fn a_signer_without_its_state_believes_what_most_workers_remember() {
    let (mut worker, mut witnesses) = (Ledger::new(1), Witnesses::default());
    add(&mut worker, &ban("192.0.2.0/24", Some(60), None), ("m", &roles(true)), 0).unwrap();
    let mut thief = worker.clone();
    add(&mut thief, &ban("0.0.0.0/1", None, None), ("m", &roles(true)), 0).unwrap();
    let believed = [("thief", &thief, 1), ("thief", &thief, 2), ("w", &worker, 3)].map(
        |(name, ledger, now)| {
            witnesses.hear(NodeId::of_name(name), ledger.select(|_| true, now), 2).entries.len()
        },
    );
    assert_eq!(believed, [0, 0, 1]);
}
