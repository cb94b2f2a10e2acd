//! Tasks find one another by name, and reach one another's VIPs on any port, but only on common networks.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, Task, on_both_planes};
use portolan_testbed::{Namespace, redis};
use serde_json::Value;

const STACK: &str = "
services:
  web:
    networks: {app: {aliases: [shop]}}
    ports: ['8080:80']
    deploy: {endpoint_mode: vip}
  rr:
    networks: [app]
    deploy: {endpoint_mode: dnsrr}
  redis:
    networks: [app]
  hidden:
    networks: [closed]
networks:
  app: {}
  closed: {internal: true}
";

/// Returns a node's gateway on a network: the first address of its first slice.
fn gateway(cluster: &Cluster, node: usize, network: &str) -> Result<String> {
    let name = format!("n{}", node + 1);
    let rows = cluster.wait_for(node, &format!("a slice of {network}"), &["networks"], |rows| {
        slice(rows, network, &name).is_some()
    })?;
    slice(&rows, network, &name).context("no slice")
}

fn slice(rows: &Value, network: &str, node: &str) -> Option<String> {
    let row = rows.as_array()?.iter().find(|row| row["name"] == network)?;
    let slices = row["slices"].as_array()?.iter().find(|slices| slices[0] == node)?;
    let slice = slices[1][0].as_str()?;
    Some(slice.split_once('/')?.0.to_owned())
}

/// Attaches a namespace to a network on a node. The namespace uses that node's DNS server.
fn guest(cluster: &Cluster, label: &str, node: usize, network: &str) -> Result<Namespace> {
    let netns = cluster.lab.task(label)?;
    let path = netns.path().display().to_string();
    cluster.cli(node, &["attach", network, "--netns", &path])?;
    let gateway = gateway(cluster, node, network)?;
    netns.set_resolver(gateway.parse()?, &[], &[])?;
    Ok(netns)
}

/// Waits until the node's fast path, if it has one, serves all virtual addresses that lead to tasks. From then on the
/// relay gets none of their packets.
fn wait_carried(cluster: &Cluster, node: usize) -> Result<()> {
    if cluster.plane(node) == Plane::Relay {
        return Ok(());
    }
    let is_vip = |row: &Value| row["frontend"].as_str().is_some_and(|at| at.contains(":*/"));
    let what = "the fast path carries the virtual addresses";
    cluster.wait_for(node, what, &["status"], |status| {
        let rows = status["ports"].as_array().into_iter().flatten();
        let mut vips = rows.filter(|row| row["active"] != 0 && is_vip(row)).peekable();
        vips.peek().is_some() && vips.all(|row| row["plane"] == "ebpf")
    })?;
    Ok(())
}

/// Returns the number of flows to redis that the fast paths of all nodes have opened.
fn begun_by_fast_path(cluster: &Cluster) -> Result<f64> {
    let labels = ["plane=\"ebpf\"", "service=\"redis\""];
    let flows = |node| cluster.metric(node, "portolan_plane_flows_total", &labels);
    (0..cluster.len()).map(flows).sum()
}

/// Returns the output of dig for a question to the namespace's own DNS server.
fn dig(netns: &Namespace, args: &[&str]) -> Result<Vec<String>> {
    let mut line = vec!["dig", "+short", "+time=2", "+tries=1"];
    line.extend(args);
    Ok(netns.run(line)?.stdout.lines().map(str::to_owned).collect())
}

/// Returns the output of curl, or an error if it fails.
fn curl(netns: &Namespace, url: &str) -> Result<String> {
    Ok(netns.run(["curl", "-sS", "--max-time", "3", url])?.stdout)
}

/// Returns the guest's address on the network.
fn guest_address(guest: &Namespace) -> Result<IpAddr> {
    let shown = guest.run(["ip", "-4", "-o", "address", "show", "dev", "pt0"])?;
    let mut words = shown.stdout.split_whitespace().skip_while(|w| *w != "inet");
    let address = words.nth(1).and_then(|word| word.split('/').next());
    Ok(address.context("no address")?.parse()?)
}

/// Returns the name of the task that answered: the first line of `whoami`.
fn who(answer: &str) -> String {
    answer.lines().next().unwrap_or_default().to_owned()
}

/// Returns the client's address as the answering task saw it.
fn seen(answer: &str) -> Option<IpAddr> {
    let client = answer.lines().find_map(|line| line.strip_prefix("client: "))?;
    Some(client.parse::<SocketAddr>().ok()?.ip())
}

fn tasks(cluster: &mut Cluster) -> Result<Vec<Task>> {
    Ok(vec![
        cluster.whoami("web1", 0, "web")?,
        cluster.whoami("web2", 1, "web")?,
        cluster.whoami("rr1", 0, "rr")?,
        cluster.whoami("rr2", 1, "rr")?,
        cluster.whoami("hid1", 0, "hidden")?,
    ])
}

on_both_planes! {
    names_lead_to_tasks_on_shared_networks_only,
    external_names_are_forwarded_but_not_from_internal_networks,
    a_hit_counter_finds_redis_by_name,
    the_relay_serves_a_virtual_address_without_a_hook_that_the_node_does_not_need,
    a_name_is_known_again_at_once_after_the_agent_was_away,
    a_service_is_reached_by_name_on_a_node_with_rules_of_docker_and_ufw,
}

fn names_lead_to_tasks_on_shared_networks_only(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack("names", Options::nodes(3).plane(plane), STACK)?;
    let tasks = tasks(&mut cluster)?;
    for service in ["web", "rr"] {
        cluster.wait_healthy_everywhere(service, 2)?;
    }
    cluster.wait_healthy_everywhere("hidden", 1)?;
    let guest = guest(&cluster, "guest", 2, "app")?;
    wait_carried(&cluster, 2)?;
    let on_app = |task: &Task| task.address("app").map(str::to_owned);
    let mut web = vec![on_app(&tasks[0])?, on_app(&tasks[1])?];
    let mut rr = vec![on_app(&tasks[2])?, on_app(&tasks[3])?];
    web.sort();
    rr.sort();

    // The service and its alias have a VIP, with and without the network's name.
    let vip = dig(&guest, &["web"])?;
    ensure!(vip.len() == 1 && vip[0].parse::<Ipv4Addr>().is_ok(), "web: {vip:?}");
    ensure!(!web.contains(&vip[0]), "web is a task's address, not a VIP: {vip:?}");
    for name in ["shop", "web.app", "shop.app", "WEB"] {
        ensure!(dig(&guest, &[name])? == vip, "{name} is not {vip:?}");
    }
    // `tasks.NAME` returns the tasks' addresses. For round-robin services the plain name does too.
    let sorted = |name: &str| -> Result<Vec<String>> {
        let mut found = dig(&guest, &[name])?;
        found.sort();
        Ok(found)
    };
    ensure!(sorted("tasks.web")? == web);
    ensure!(sorted("rr")? == rr && sorted("tasks.rr")? == rr);
    // SRV and PTR records, and a type without records.
    let srv = dig(&guest, &["SRV", "_80._tcp.web"])?;
    ensure!(srv.len() == 2 && srv.iter().all(|line| line.contains(" 80 ")), "SRV: {srv:?}");
    let ptr = dig(&guest, &["-x", &web[0]])?;
    ensure!(ptr.len() == 1 && ptr[0].contains("web"), "PTR: {ptr:?}");
    let none = guest.run(["dig", "AAAA", "web"])?.stdout;
    ensure!(none.contains("status: NOERROR") && none.contains("SOA"), "{none}");
    let tcp = dig(&guest, &["+tcp", "web"])?;
    ensure!(tcp == vip, "over TCP: {tcp:?}");

    // The VIP uses exact round robin. On the fast path a task sees the caller's address, and through the relay it sees
    // the relaying node's.
    let own = guest_address(&guest)?;
    let mut answers = (0..10)
        .map(|_| {
            let answer = curl(&guest, "http://web/")?;
            ensure!(
                (seen(&answer) == Some(own)) == (plane == Plane::Ebpf),
                "{own} calls: {answer}"
            );
            Ok(who(&answer))
        })
        .collect::<Result<Vec<_>>>()?;
    answers.sort();
    ensure!(answers[..5].iter().all(|a| *a == answers[0]), "{answers:?}");
    ensure!(answers[5..].iter().all(|a| *a == answers[9] && *a != answers[0]), "{answers:?}");

    // A service on another network has no name here, and its tasks cannot be reached.
    let unknown = guest.run(["dig", "hidden"])?.stdout;
    ensure!(unknown.contains("status: NXDOMAIN"), "{unknown}");
    let hidden = format!("http://{}/", tasks[4].address("closed")?);
    // Even with a route that an administrator might add by mistake, the networks stay apart.
    let via = gateway(&cluster, 2, "app")?;
    guest.run(["ip", "route", "add", "default", "via", &via, "onlink", "dev", "pt0"])?;
    ensure!(curl(&guest, &hidden).is_err(), "{hidden} was reached from another network");
    let underlay = cluster.client.output(["curl", "-sS", "--max-time", "2", &hidden])?;
    ensure!(!underlay.status.success(), "{hidden} was reached from the underlay");
    Ok(())
}

fn external_names_are_forwarded_but_not_from_internal_networks(plane: Plane) -> Result<()> {
    // The lab's client runs the nodes' upstream DNS server.
    let mut cluster = Cluster::prepare("forward", Options::nodes(1).plane(plane))?;
    let upstream = cluster.client.ipv4().to_string();
    let zone = cluster.client.dir().join("answer.py");
    std::fs::write(&zone, UPSTREAM)?;
    let mut command = cluster.client.command("python3");
    command.arg(&zone).arg(&upstream);
    let _server = cluster.client.spawn(&mut command)?.bound(portolan_testbed::Protocol::Udp, 53)?;
    cluster.start_agent_with(0, &["--dns-upstream", &upstream])?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let open = guest(&cluster, "open", 0, "app")?;
    let closed = guest(&cluster, "closed", 0, "closed")?;
    let answer = dig(&open, &["www.example.org"])?;
    ensure!(answer == ["192.0.2.80"], "{answer:?}");
    let refused = closed.run(["dig", "+time=2", "+tries=1", "www.example.org"])?.stdout;
    ensure!(!refused.contains("status: NOERROR"), "{refused}");
    Ok(())
}

/// A DNS server that returns the same address for every name.
const UPSTREAM: &str = r"
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind((sys.argv[1], 53))
while True:
    query, client = s.recvfrom(4096)
    end = query.index(b'\0', 12) + 5
    answer = b'\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x05\x00\x04' + bytes([192, 0, 2, 80])
    s.sendto(query[:2] + b'\x81\x80\x00\x01\x00\x01\x00\x00\x00\x00' + query[12:end] + answer, client)
";

fn a_hit_counter_finds_redis_by_name(plane: Plane) -> Result<()> {
    let cluster = Cluster::with_stack("hits", Options::nodes(2).plane(plane), STACK)?;
    let store = cluster.lab.task("redis1")?;
    let _redis = redis(&store, 6379)?;
    let _store = cluster.add_task(store, 0, "redis")?;
    cluster.wait_healthy_everywhere("redis", 1)?;
    // Two front ends on two nodes use the same store.
    let fronts = [guest(&cluster, "front1", 0, "app")?, guest(&cluster, "front2", 1, "app")?];
    for node in 0..2 {
        wait_carried(&cluster, node)?;
    }
    let begun = begun_by_fast_path(&cluster)?;
    for hit in 1..=10 {
        let front = &fronts[hit % 2];
        let count = front.run(["redis-cli", "-h", "redis", "INCR", "hits"])?.stdout;
        ensure!(count.trim() == hit.to_string(), "hit {hit} was counted as {count}");
    }
    let begun = begun_by_fast_path(&cluster)? - begun;
    let expected = if plane == Plane::Ebpf { 10.0 } else { 0.0 };
    ensure!((begun - expected).abs() < 0.5, "the fast path began {begun} connections");
    Ok(())
}

/// All packets of the node pass the chain `bridged`. Only nodes with `br_netfilter` and without the fast path need it.
fn the_relay_serves_a_virtual_address_without_a_hook_that_the_node_does_not_need(
    plane: Plane,
) -> Result<()> {
    let mut cluster = Cluster::with_stack(
        "hook",
        Options::nodes(1).plane(plane),
        "{services: {web: {networks: [app], x-portolan: {plane: relay}}}, networks: {app: {}}}",
    )?;
    let _task = cluster.whoami("web1", 0, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    let guest = guest(&cluster, "guest", 0, "app")?;
    let is_needed = plane == Plane::Relay && Path::new("/proc/sys/net/bridge").exists();
    portolan_testbed::wait_until(portolan_e2e::PATIENCE, "the relay answers", || {
        let chains = cluster.node(0).run(["nft", "list", "chains"])?.stdout;
        ensure!(chains.contains("chain bridged") == is_needed, "{chains}");
        Ok(who(&curl(&guest, "http://web/")?).contains("web1").then_some(()))
    })
}

fn a_name_is_known_again_at_once_after_the_agent_was_away(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack("again", Options::nodes(2).plane(plane), STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    let guest = guest(&cluster, "guest", 0, "app")?;
    wait_carried(&cluster, 0)?;
    let vip = dig(&guest, &["web"])?;
    cluster.kill_agent(0)?;
    if plane == Plane::Ebpf {
        // Without an agent there are no names, but the address still works.
        let answer = curl(&guest, &format!("http://{}/", vip[0]))?;
        ensure!(who(&answer).contains("web1"), "{answer}");
    }
    cluster.start_agent(0)?;
    cluster.wait_node_ready(0)?;
    let within = Duration::from_secs(5);
    portolan_testbed::wait_until(within, "the same answer as before", || {
        let output = guest.output(["dig", "+time=1", "+tries=1", "web"])?;
        ensure!(!output.stdout.contains("NXDOMAIN"), "a restart said that the name does not exist");
        Ok(output.stdout.contains(&vip[0]).then_some(()))
    })?;
    ensure!(who(&curl(&guest, "http://web/")?).contains("web1"));
    Ok(())
}

/// Docker's rules while a container publishes port 80, and the packets that ufw accepts by default.
const NODE_RULES: &str = "
table ip nat {
  chain PREROUTING {
    type nat hook prerouting priority dstnat;
    fib daddr type local tcp dport 80 dnat to 172.17.0.2:80
  }
  chain OUTPUT {
    type nat hook output priority -100;
    ip daddr != 127.0.0.0/8 fib daddr type local tcp dport 80 dnat to 172.17.0.2:80
  }
}
table ip filter {
  chain INPUT {
    type filter hook input priority filter; policy drop;
    iifname lo accept
    ct state established,related accept
    tcp dport { 22, 7946 } accept
    udp dport { 4789, 7946 } accept
  }
}
";

fn a_service_is_reached_by_name_on_a_node_with_rules_of_docker_and_ufw(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::start("beside", Options::nodes(2).plane(plane))?;
    let rules = cluster.file(0, "rules.nft");
    std::fs::write(&rules, NODE_RULES)?;
    cluster.node(0).run(["nft", "-f", &rules.display().to_string()])?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    let guest = guest(&cluster, "guest", 0, "app")?;
    wait_carried(&cluster, 0)?;
    let server = format!("@{}", gateway(&cluster, 0, "app")?);
    let ask = ["dig", "+short", "+time=1", "+tries=1", &server, "web.app"];
    // The agent has to notice the new rules first.
    let vip = portolan_testbed::wait_until(Duration::from_secs(10), "the name is known", || {
        Ok(guest.output(ask)?.stdout.trim().parse::<Ipv4Addr>().ok())
    })?;
    for (who_asks, from) in [("a task", &guest), ("the node", &**cluster.node(0))] {
        let answer = curl(from, &format!("http://{vip}/"));
        let answer = answer.with_context(|| format!("{who_asks} connects"))?;
        ensure!(who(&answer).contains("web1"), "{who_asks}: {answer}");
    }
    Ok(())
}
