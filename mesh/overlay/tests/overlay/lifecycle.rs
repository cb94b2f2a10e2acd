//! Restarts, removals, and cleaning up.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_model::Snapshot;
use portolan_overlay::Overlay;
use portolan_testbed::{Namespace, wait_until};

use crate::cluster::{Cluster, id, pings};

/// Returns the network configuration of a namespace as far as the overlay changes it, without
/// counters.
pub(crate) fn state(node: &Namespace) -> Result<String> {
    let mut all = String::new();
    for command in [
        "ip -d link",
        "ip -d addr",
        "ip route show table all",
        "ip rule",
        "ip -6 rule",
        "ip neigh show nud permanent",
        "bridge vni",
        "nft -s list ruleset",
    ] {
        let output = node.run(command.split(' '))?.stdout;
        all += command;
        all += &output;
    }
    Ok(all.lines().map(lasting).collect())
}

/// Removes the parts of a line that change by themselves: timers, carriers, link-local IPv6
/// addresses.
fn lasting(line: &str) -> String {
    // Only a complete filter compares addresses before some jumps, to spare most packets these jumps.
    let comparison = if line.trim_start().starts_with("@nh,") { 5 } else { 0 };
    let mut words = line.split_whitespace().skip(comparison);
    let mut kept = String::new();
    if line.contains("fe80::") {
        return kept;
    }
    while let Some(word) = words.next() {
        // `addrgenmode` is irrelevant without IPv6 addresses.
        if word.ends_with("_timer") || ["state", "addrgenmode"].contains(&word) {
            words.next();
        } else if !["tentative", "linkdown"].contains(&word) {
            kept += &word.replace("NO-CARRIER,", "").replace(",LOWER_UP", "");
            kept.push(' ');
        }
    }
    kept + "\n"
}

pub(crate) fn assert_same(before: &str, after: &str) {
    let before: BTreeSet<&str> = before.lines().collect();
    let after: BTreeSet<&str> = after.lines().collect();
    let gone: Vec<_> = before.difference(&after).collect();
    let new: Vec<_> = after.difference(&before).collect();
    assert!(gone.is_empty() && new.is_empty(), "gone: {gone:#?}\nnew: {new:#?}");
}

fn several_networks(nodes: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new("ov", nodes)?;
    cluster.add_network("red", 5001, "10.224.1.0/24");
    for n in 1..=nodes {
        cluster.slice("red", n, &format!("10.224.1.{}/28", 16 * n));
    }
    cluster.vip("web", "red", "10.224.1.200");
    Ok(cluster)
}

#[test]
fn a_second_pass_changes_nothing() -> Result<()> {
    let cluster = several_networks(2)?;
    cluster.reconcile()?;
    let before = state(&cluster.nodes[0])?;
    cluster.reconcile()?;
    assert_same(&before, &state(&cluster.nodes[0])?);
    Ok(())
}

#[test]
fn a_restart_disturbs_no_transfer() -> Result<()> {
    let mut cluster = several_networks(2)?;
    cluster.reconcile()?;
    let a = cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?;
    let b = cluster.task(2, "t2", &[("ingress", "10.208.2.2")])?;
    let address: SocketAddr = "10.208.2.2:5001".parse()?;
    let listener = b.enter(|| Ok(TcpListener::bind(address)?))?;
    let mut sender = a.enter(|| Ok(TcpStream::connect(address)?))?;
    let (mut receiver, _) = listener.accept()?;
    receiver.set_read_timeout(Some(Duration::from_secs(5)))?;
    let (stop, received) = (AtomicBool::new(false), AtomicU64::new(0));
    let before = [state(&cluster.nodes[0])?, state(&cluster.nodes[1])?];

    thread::scope(|scope| -> Result<()> {
        let sending = scope.spawn(|| -> Result<u64> {
            let (block, mut sent) = (vec![7; 1 << 16], 0);
            while !stop.load(Ordering::Relaxed) {
                sender.write_all(&block)?;
                sent += block.len() as u64;
            }
            sender.shutdown(std::net::Shutdown::Write)?;
            Ok(sent)
        });
        let receiving = scope.spawn(|| -> Result<()> {
            let mut block = vec![0; 1 << 16];
            loop {
                match receiver.read(&mut block)? {
                    0 => return Ok(()),
                    n => received.fetch_add(n as u64, Ordering::Relaxed),
                };
            }
        });
        let flows = |by: u64| {
            let mark = received.load(Ordering::Relaxed) + by;
            wait_until(Duration::from_secs(10), "data flows", || {
                Ok((received.load(Ordering::Relaxed) > mark).then_some(()))
            })
        };
        let mut restarts = || -> Result<()> {
            flows(1 << 20)?;
            for n in [1, 2] {
                cluster.restart(n)?;
                // The snapshot first contains only the node itself, then everything without being
                // synced, then it is synced.
                let all = cluster.snapshot(n);
                let nothing = Snapshot::empty(all.me);
                let unsure = Snapshot { synced: false, ..all.clone() };
                for snapshot in [nothing, unsure, all] {
                    cluster.overlays[n - 1].reconcile(&snapshot)?;
                    flows(1 << 20)?;
                }
            }
            Ok(())
        };
        let done = restarts();
        stop.store(true, Ordering::Relaxed);
        let sent = sending.join().expect("the sender panicked")?;
        receiving.join().expect("the receiver panicked")?;
        done?;
        assert_eq!(received.load(Ordering::Relaxed), sent);
        Ok(())
    })?;
    for (node, before) in cluster.nodes.iter().zip(before) {
        assert_same(&before, &state(node)?);
    }
    Ok(())
}

#[test]
fn until_synced_nothing_is_removed() -> Result<()> {
    let cluster = several_networks(2)?;
    cluster.reconcile()?;
    let before = state(&cluster.nodes[0])?;
    let mut less = cluster.snapshot(1);
    less.synced = false;
    less.networks.clear();
    less.nodes.clear();
    less.services.clear();
    cluster.overlays[0].reconcile(&less)?;
    // The snapshot may lack an exclusive address whose rules are in that chain, so packets have to pass it.
    let after = state(&cluster.nodes[0])?;
    ensure!(after.contains("jump exclusive"), "{after}");
    let others: Vec<&str> = after.lines().filter(|line| line.trim() != "jump exclusive").collect();
    assert_same(&before, &others.join("\n"));
    less.synced = true;
    cluster.overlays[0].reconcile(&less)?;
    let links = cluster.nodes[0].run(["ip", "-br", "link"])?.stdout;
    ensure!(!links.contains("pt"), "{links}");
    Ok(())
}

#[test]
fn a_network_that_is_removed_goes_when_its_last_task_has_left() -> Result<()> {
    let mut cluster = several_networks(2)?;
    cluster.reconcile()?;
    let a = cluster.task(1, "t1", &[("red", "10.224.1.17")])?;
    let _b = cluster.task(2, "t2", &[("red", "10.224.1.33")])?;
    let name = "red".parse()?;
    cluster.world.networks.remove(&name);
    cluster.reconcile()?;
    ensure!(pings(&a, "10.224.1.33")?, "cut off while attached");
    let task = "t1".parse()?;
    cluster.overlays[0].run(move |overlay| overlay.detach(&task))?;
    cluster.reconcile()?;
    let after = state(&cluster.nodes[0])?;
    for trace in ["5001", "10.224.1"] {
        ensure!(!after.contains(trace), "{after}");
    }
    ensure!(pings(&cluster.nodes[0], "10.208.2.0")?);
    Ok(())
}

#[test]
fn clean_leaves_nothing() -> Result<()> {
    let cluster = several_networks(2)?;
    let node = &cluster.nodes[0];
    let before = state(node)?;
    cluster.reconcile()?;
    let task = cluster.task(1, "t1", &[("ingress", "10.208.1.2"), ("red", "10.224.1.17")])?;
    ensure!(state(node)? != before);
    // `portolan leave --clean` also uses an overlay that has programmed nothing itself.
    for _ in 0..2 {
        let done = cluster.overlays[0].run(Overlay::clean);
        ensure!(done.is_ok(), "{done:?}");
        assert_same(&before, &state(node)?);
    }
    ensure!(!task.run(["ip", "-br", "link"])?.stdout.contains("pt0"));
    Ok(())
}

/// A VPN's rules select its own routing table before the main one.
#[test]
fn a_vpn_does_not_take_packets_to_tasks() -> Result<()> {
    let cluster = Cluster::new("ov", 2)?;
    cluster.reconcile()?;
    let task = cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?;
    let node = &cluster.nodes[0];
    let rules = || -> Result<usize> { Ok(node.run(["ip", "rule"])?.stdout.lines().count()) };
    let look = || cluster.overlays[0].run(|overlay| overlay.node_network().map(drop));
    let own = rules()?;
    node.run("ip route add throw 10.77.0.0/24 table 52".split(' '))?;
    node.run("ip route add blackhole default table 52".split(' '))?;
    node.run("ip rule add priority 5270 lookup 52".split(' '))?;
    ensure!(!pings(node, "10.208.2.0")?);
    look()?;
    ensure!(pings(node, "10.208.2.0")? && pings(&task, "10.208.2.0")?);
    // Only the routes to tasks have precedence.
    ensure!(!node.output("ip route get 10.208.77.9".split(' '))?.status.success());
    node.run("ip rule del priority 5270".split(' '))?;
    look()?;
    assert_eq!(rules()?, own, "{}", node.run(["ip", "rule"])?.stdout);
    Ok(())
}

#[test]
fn a_thousand_nodes_are_programmed_and_found_again() -> Result<()> {
    let mut cluster = several_networks(1)?;
    for n in 2..=1000 {
        let underlay = std::net::Ipv4Addr::from_bits(0x0a4e_0000 + n as u32);
        let mut record = (*cluster.world.nodes[&id(1)]).clone();
        record.underlay = underlay.into();
        cluster.world.nodes.insert(id(n), record.into());
        cluster.slice("ingress", n, &format!("10.{}.{}.0/24", 208 + n / 256, n % 256));
    }
    let node = &cluster.nodes[0];
    cluster.reconcile()?;
    let routes = node.run(["ip", "route", "show", "metric", "4096"])?;
    // The slices of the other nodes, and the node's own.
    assert_eq!(routes.stdout.lines().count(), 1000);
    let before = state(node)?;
    cluster.restart(1)?;
    cluster.reconcile()?;
    assert_same(&before, &state(&cluster.nodes[0])?);
    Ok(())
}
