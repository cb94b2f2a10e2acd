//! Tests of bans on nodes whose clocks, disks and commands differ.

use portolan_api::{AddBans, LiftBans};

use crate::{
    commands::{add, check, lift},
    ledger::Ledger,
    store::{self, Clocks},
};

const HOUR: u64 = 3_600_000;

fn ban(range: &str, for_s: Option<u32>, jail: Option<&str>) -> AddBans {
    AddBans {
        ranges: vec![range.parse().unwrap()],
        for_s,
        jail: jail.map(str::to_owned),
        ..AddBans::default()
    }
}

fn unban(ledger: &mut Ledger, node: &str, jail: Option<&str>) -> usize {
    let request =
        LiftBans { ranges: vec!["192.0.2.1".parse().unwrap()], jail: jail.map(str::to_owned) };
    lift(ledger, &request, node, 0).1.len()
}

fn banned(for_s: Option<u32>) -> Ledger {
    let mut ledger = Ledger::default();
    add(&mut ledger, &ban("192.0.2.1", for_s, None), "n1", 0).unwrap();
    ledger
}

fn exchange((a, now_a): (&mut Ledger, u64), (b, now_b): (&mut Ledger, u64)) {
    a.merge(b.differing(&a.hashes(), now_b), now_a);
    b.merge(a.differing(&b.hashes(), now_a), now_b);
    assert_eq!(a.digest(), b.digest());
}

fn left(ledger: &Ledger, now: u64) -> Vec<Option<u64>> {
    ledger.rows(now, |_| true).into_iter().map(|row| row.left_s).collect()
}

/// Saves a ledger at the hour 100 of the wall clock, and loads it at another time.
fn restarted(ledger: &Ledger, boot: u32, monotonic_ms: u64, hour: u64) -> Ledger {
    let dir = tempfile::tempdir().unwrap();
    store::write(
        dir.path(),
        ledger,
        Clocks { boot: Some(1), monotonic_ms: 0, unix_ms: 100 * HOUR },
    )
    .unwrap();
    store::load(dir.path(), Clocks { boot: Some(boot), monotonic_ms, unix_ms: hour * HOUR })
        .unwrap()
}

#[test]
fn an_unban_outlasts_an_old_disk_and_its_own_node() {
    let (mut first, mut newcomer) = (banned(None), Ledger::default());
    let mut old = restarted(&first, 2, 0, 9000);
    assert_eq!(unban(&mut first, "n2", None), 1);
    exchange((&mut first, 9000 * HOUR), (&mut newcomer, 5));
    exchange((&mut old, 0), (&mut restarted(&newcomer, 2, 0, 9000), 0));
    assert_eq!(left(&old, 0), []);
}

#[test]
fn a_wrong_clock_neither_shortens_nor_prolongs_a_ban() {
    let mut right = banned(Some(7200));
    assert_eq!(left(&restarted(&right, 1, HOUR, 5000), HOUR), [Some(3600)]);
    assert_eq!(left(&restarted(&right, 2, 9, 101), 9), [Some(3600)]);
    let [mut early, mut late] = [103, 0].map(|hour| restarted(&right, 2, 0, hour));
    exchange((&mut right, HOUR), (&mut early, 0));
    assert_eq!([left(&right, HOUR), left(&early, 0)], [[Some(3600)]; 2]);
    right.expire(right.next_end());
    exchange((&mut right, 2 * HOUR), (&mut late, HOUR));
    assert_eq!((left(&late, HOUR), late.digest()), (vec![], 0));
}

#[test]
fn a_jail_replaces_and_lifts_only_its_own_ban() {
    let mut ledger = banned(None);
    for (node, jail) in [("n1", "web"), ("n1", "web"), ("n2", "web"), ("n1", "mail")] {
        add(&mut ledger, &ban("192.0.2.1", Some(60), Some(jail)), node, 0).unwrap();
    }
    assert_eq!(
        [Some("web"), Some("web"), None].map(|jail| unban(&mut ledger, "n1", jail)),
        [1, 0, 3]
    );
}

#[test]
fn a_full_list_refuses_new_bans_and_renews_old_ones() {
    let mut ledger = banned(None);
    let ranges =
        (1..10_000_u32).map(|ip| std::net::IpAddr::from(ip.to_be_bytes()).into()).collect();
    add(&mut ledger, &AddBans { ranges, ..AddBans::default() }, "n1", 0).unwrap();
    assert!(
        add(&mut ledger, &ban("192.0.2.2", None, None), "n1", 0)
            .unwrap_err()
            .contains("holds 10000")
    );
    add(&mut ledger, &ban("192.0.2.1", Some(5), None), "n2", 0).unwrap();
    assert_eq!((ledger.bans().count(), ledger.next_end()), (10_000, 5000));
}

#[test]
fn doubtful_ranges_need_force_and_own_addresses_are_refused() {
    for (range, accepted) in [
        ("192.0.2.11", [false, false]),
        ("192.0.2.0/24", [true, true]),
        ("192.0.2.1/24", [false, false]),
        ("::ffff:1.2.3.4", [false, false]),
        ("10.0.0.2", [false, true]),
        ("0.0.0.0/0", [false, true]),
        ("2000::/3", [false, true]),
    ] {
        let [exempt, swarm] = ["192.0.2.11", "10.0.0.0/24"].map(|it| it.parse().unwrap());
        let found = [false, true].map(|force| {
            check(&AddBans { force, ..ban(range, None, None) }, &exempt, &swarm).is_ok()
        });
        assert_eq!(found, accepted, "{range}");
    }
}

#[test]
fn the_first_format_opens_and_a_damaged_file_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let text = r#"{"saved":{"boot":1,"monotonic_ms":5,"unix_ms":0},"entries":[{"id":7,"left_ms":null},
        {"id":8,"left_ms":9000,"ban":{"range":"192.0.2.0/24","node":"n1","jail":null,"reason":"scan"}}]}"#;
    let load = |text: &str| {
        std::fs::write(dir.path().join("bans.json"), text).unwrap();
        store::load(dir.path(), Clocks::default())
    };
    assert_eq!(load(text).map(|it| (left(&it, 0), it.digest())), Ok((vec![Some(9)], 0xe_0008)));
    assert!(load(&text[..90]).is_err() && dir.path().join("bans.json.damaged").exists());
}
