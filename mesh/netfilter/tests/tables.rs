//! Tables in the real kernel, beside another program that changes them.

use std::{
    fmt::Display,
    fs,
    net::Ipv4Addr,
    os::unix::fs::MetadataExt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use portolan_netfilter::{
    Chain, Definition, Desired, Keeper, Object, Patch, Set, Table, apply, chains,
};
use portolan_testbed::{Lab, Namespace, wait_until};

const NAME: &str = "ip t";
/// The changes after which the table keeps its counters.
const SLIGHT: [&str; 6] = [
    "flush table ip t",
    "flush chain ip t input",
    "flush set ip t hosts",
    "delete element ip t hosts { 192.0.2.1 }",
    "add element ip t hosts { 192.0.2.3 }",
    "insert rule ip t input accept",
];
const GRAVE: [&str; 4] = [
    "flush ruleset",
    "add table ip t { flags dormant; }",
    "add chain ip t input { policy drop; }",
    "add chain ip t other",
];

fn on_node(test: impl FnOnce(&Namespace, Keeper) -> Result<()> + Send) -> Result<()> {
    let lab = Lab::unique("nf")?;
    let node = lab.task("t")?;
    node.run(["ip", "link", "set", "lo", "up"])?;
    node.enter(|| test(&node, Keeper::of_node()))
}

fn definition() -> Definition {
    let sets = vec![
        Set::new("hosts", "typeof ip saddr", ["192.0.2.1", "192.0.2.2"]),
        Set::empty("asked", "typeof ip saddr; size 9; flags dynamic"),
    ];
    let chains = chains! {
        "input" at "type filter hook input priority 0" {
            "counter name seen add @asked {{ ip saddr }} counter"
            "ip saddr @hosts drop"
        }
    };
    Definition { objects: vec![Object::counter("seen")], ..Definition::new(NAME, sets, chains) }
}

fn in_place(table: Definition) -> Desired {
    Desired::in_place(move || vec![table.clone()])
}

fn written(table: Table) -> Result<Table> {
    table.write(in_place(definition()), None)?;
    Ok(table)
}

fn listing(node: &Namespace) -> Result<String> {
    Ok(node.run(["nft", "-s", "list table ip t"])?.stdout)
}

fn with_set(flags: &str, elements: impl IntoIterator<Item: Display>) -> Vec<Definition> {
    let set = Set::new("s", format!("typeof ip saddr; flags {flags}"), elements);
    vec![Definition::new(NAME, vec![set], Vec::new())]
}

#[test]
fn each_change_is_found_restored_and_reported_once() -> Result<()> {
    on_node(|node, keeper| {
        let table = written(Table::new(&[NAME]))?;
        let before = listing(node)?;
        for change in SLIGHT.into_iter().chain(GRAVE) {
            apply(change)?;
            assert!(!table.is_in_force()?, "{change}");
            assert_eq!(keeper.differences().len(), 1, "{change}");
            keeper.keep_node();
            keeper.keep_node();
            assert_eq!(listing(node)?, before, "{change}");
            assert_eq!(keeper.take_restorations().len(), 1, "{change}");
            assert!(table.is_in_force()? && keeper.differences().is_empty(), "{change}");
        }
        Ok(())
    })
}

#[test]
fn packets_and_other_tables_are_no_change_and_a_restoration_keeps_what_packets_have_left()
-> Result<()> {
    on_node(|node, keeper| {
        let table = written(Table::new(&[NAME]))?;
        let socket = std::net::UdpSocket::bind("127.0.0.1:9")?;
        socket.send_to(b"x", "127.0.0.1:9")?;
        socket.recv(&mut [0])?;
        apply("add table ip other\nadd chain ip other input")?;
        assert!(table.is_in_force()?);
        for change in SLIGHT {
            apply(change)?;
            keeper.keep_node();
            assert!(table.is_in_force()? && listing(node)?.contains("127.0.0.1"), "{change}");
            assert_eq!(table.packets(["seen"])?, [1], "{change}");
        }
        Ok(())
    })
}

#[test]
fn a_change_during_a_write_is_not_taken_for_its_result() -> Result<()> {
    on_node(|_, _| {
        let changes: [fn(&mut Definition); 4] = [
            |_| (),
            |table| table.chains[0].rules.clear(),
            |table| table.sets[0].elements.clear(),
            |table| table.chains[0].extend(["accept"]),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let table = Table::new(&[NAME]);
            let is_first = AtomicBool::new(true);
            // The kernel ends as if the change had followed the write: with two transactions, and with other contents.
            let tables = move || {
                let mut table = definition();
                if is_first.swap(false, Ordering::Relaxed) {
                    apply("add table ip other\ndelete table ip other").unwrap();
                    change(&mut table);
                }
                vec![table]
            };
            table.write(Desired::in_place(tables), None)?;
            assert_eq!(table.is_in_force()?, number == 0, "change {number}");
        }
        Ok(())
    })
}

#[test]
fn a_write_in_place_extends_or_deletes_only_what_it_names() -> Result<()> {
    on_node(|node, keeper| {
        let table = Table::new(&[NAME, "ip6 t"]);
        let mut first = definition();
        first.chains.push(Chain::hooked("old", "type filter hook output priority 0", ["accept"]));
        let ipv6 = Definition::new("ip6 t", Vec::new(), Vec::new());
        table.write(Desired::in_place(move || vec![first.clone(), ipv6.clone()]), None)?;

        let mut next = definition();
        next.sets[0].elements = vec!["192.0.2.3".to_owned()];
        next.chains[0].rules = vec!["tcp dport 9 drop".to_owned()];
        next.deleted = vec!["old".to_owned()];
        for extended in [&["hosts", "input"][..], &[]] {
            next.extended = extended.iter().map(ToString::to_string).collect();
            table.write(in_place(next.clone()), None)?;
            apply("add table ip other\ndelete table ip other")?;
            assert!(keeper.differences().is_empty());

            let ruleset = node.run(["nft", "list ruleset"])?.stdout;
            let has = |parts: [&str; 2]| parts.map(|part| ruleset.contains(part));
            assert_eq!(has(["192.0.2.3", "dport 9"]), [true; 2], "{ruleset}");
            assert_eq!(has(["192.0.2.1", "@hosts"]), [!extended.is_empty(); 2], "{ruleset}");
            assert_eq!(has(["chain old", "ip6 t"]), [false; 2], "{ruleset}");
        }
        Ok(())
    })
}

#[test]
fn a_patch_does_not_hide_a_change() -> Result<()> {
    on_node(|node, keeper| {
        let table = written(Table::new(&[NAME]))?;
        apply("flush set ip t hosts")?;
        let patch = "add element ip t hosts { 192.0.2.3 }";
        let mut next = definition();
        next.sets[0].elements.push("192.0.2.3".to_owned());
        table.write(in_place(next), Some(Patch::Script(patch.to_owned())))?;
        assert!(listing(node)?.contains("192.0.2.1"));
        assert_eq!(keeper.take_restorations().len(), 1);
        Ok(())
    })
}

#[test]
fn only_a_comparison_reads_all_of_a_long_set() -> Result<()> {
    on_node(|_, keeper| {
        let hosts = (0..3000).map(|number| Ipv4Addr::from(0xc612_0000 + 2 * number));
        for flags in ["timeout", "interval,timeout"] {
            let table = Table::new(&[NAME]);
            table.replace(with_set(flags, hosts.clone()))?;
            for (change, is_noticed) in [
                ("flush set ip t s", true),
                ("delete element ip t s { 198.18.9.0 }", false),
                ("add element ip t s { 192.0.2.1 }", false),
            ] {
                apply(change)?;
                keeper.keep_node();
                assert_eq!(keeper.differences().is_empty(), is_noticed, "{flags}: {change}");
                keeper.keep_node();
                assert!(keeper.differences().is_empty(), "{flags}: {change}");
                assert_eq!(keeper.take_restorations().len(), 1, "{flags}: {change}");
            }
        }
        Ok(())
    })
}

#[test]
fn an_element_that_has_expired_does_not_return() -> Result<()> {
    on_node(|node, keeper| {
        let table = Table::new(&[NAME]);
        let has_ended = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_ended);
        let elements = move || (!flag.load(Ordering::Relaxed)).then_some("192.0.2.1 timeout 1s");
        table.write(Desired::replacing(move || with_set("timeout", elements())), None)?;
        has_ended.store(true, Ordering::Relaxed);
        wait_until(Duration::from_secs(20), "it expires", || {
            Ok((!listing(node)?.contains("192")).then_some(()))
        })?;
        apply("add table ip other")?;
        keeper.keep_node();
        assert!(keeper.take_restorations().is_empty());
        Ok(())
    })
}

#[test]
fn a_write_or_a_restoration_that_fails_is_reported_until_it_works() -> Result<()> {
    on_node(|node, keeper| {
        let add_link = || node.run(["ip", "link", "add", "br0", "type", "bridge"]);
        let table = Table::new(&[NAME]);
        let chains = vec![Chain::new("c", ["iif br0 drop"])];
        let write = || table.replace(vec![Definition::new(NAME, Vec::new(), chains.clone())]);
        assert!(write().is_err() && keeper.differences().len() == 1);
        add_link()?;
        write()?;
        node.run(["ip", "link", "delete", "br0"])?;
        apply("flush ruleset")?;
        keeper.keep_node();
        assert_eq!(keeper.failures(), [table.failure().unwrap()]);
        add_link()?;
        wait_until(Duration::from_secs(20), "the table is back", || {
            keeper.keep_node();
            Ok((table.is_in_force()? && keeper.failures().is_empty()).then_some(()))
        })
    })
}

#[test]
fn an_inherited_table_is_only_watched_and_a_removed_one_stays_away() -> Result<()> {
    on_node(|_, keeper| {
        drop(written(Table::new(&[NAME]))?);
        let table = Table::new(&[NAME]);
        assert!(table.is_in_force()?);
        apply("flush set ip t hosts")?;
        keeper.keep_node();
        assert!(!table.is_in_force()? && keeper.differences().len() == 1);

        table.remove()?;
        for is_stopped in [false, true] {
            // A saved ruleset brings the table back.
            apply(&definition().script())?;
            keeper.keep_node();
            assert_eq!(table.exists(), is_stopped);
            keeper.stop();
        }
        Ok(())
    })
}

#[test]
fn a_table_in_a_container_is_restored_until_that_ends() -> Result<()> {
    let lab = Lab::unique("nf")?;
    let task = lab.task("t")?;
    on_node(move |_, keeper| {
        let _table =
            written(Table::in_container(&[NAME], task.path(), fs::metadata(task.path())?.ino()))?;
        let before = listing(&task)?;
        task.run(["nft", "flush chain ip t input"])?;
        keeper.keep_containers();
        assert_eq!(listing(&task)?, before);
        drop(task);
        keeper.keep_containers();
        assert!(keeper.failures().is_empty() && keeper.differences().is_empty());
        Ok(())
    })
}

/// Each version has a long set, and differs from the others in its short set, its map, its rules or a second table.
#[test]
fn a_replacement_keeps_a_long_set_and_leads_to_the_same_tables() -> Result<()> {
    let version = |bits: u8| {
        let has = |bit: u8| bits >> bit & 1 != 0;
        let long = (0..1500).map(|at| Ipv4Addr::from_bits(0x6440_0000 + 2 * at));
        let mut sets = vec![
            Set::new("long", "typeof ip saddr; flags interval", long),
            Set::map("there", "ip daddr : meta mark", [(format!("192.0.2.{bits}"), 7)]),
        ];
        let mut rules = vec!["ip saddr @long meta mark set ip daddr map @there"];
        if has(0) {
            sets.push(Set::new("short", "typeof ip saddr", ["192.0.2.1"]));
            rules.push("ip saddr @short drop");
        }
        let input = Chain::hooked("input", "type filter hook input priority 0", rules);
        let mut tables = vec![Definition::new(NAME, sets, vec![input])];
        tables.extend(
            has(1).then(|| Definition::new("ip u", vec![], vec![Chain::new("a", ["drop"])])),
        );
        tables
    };
    on_node(|node, keeper| {
        let table = Table::new(&[NAME, "ip u"]);
        let ruleset =
            |option| Ok::<_, anyhow::Error>(node.run(["nft", option, "list ruleset"])?.stdout);
        let lines = || -> Result<Vec<String>> {
            let mut lines: Vec<_> = ruleset("-s")?.lines().map(str::to_owned).collect();
            lines.sort();
            Ok(lines)
        };
        for (from, to) in (0..4).flat_map(|from| (0..4).map(move |to| (from, to))) {
            table.remove()?;
            table.replace(version(to))?;
            let expected = lines()?;

            table.replace(version(from))?;
            let instance = || {
                Ok::<_, anyhow::Error>(
                    ruleset("-a")?.lines().find(|line| line.contains(NAME)).map(str::to_owned),
                )
            };
            let before = instance()?;
            table.replace(version(to))?;
            assert_eq!((instance()?, lines()?), (before, expected), "{from} to {to}");
            assert!(keeper.differences().is_empty());
        }
        Ok(())
    })
}
