//! The fast path under load, while agents are killed, programs are detached, and some nodes have no fast path.

use std::{
    env, fs,
    io::{Read, Write},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    answers::{Answers, each},
    stream::{PacedStream, both_ends, echo_server, listen},
};
use portolan_testbed::{Load, LoadOptions, Process, Protocol, detach_link, wait_until};

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '8080:80/udp', '9000:90']
    x-portolan: {drain: 1s}
  news:
    ports: ['9001:91']
";
/// The time limit for the next answers to a load.
const ANSWERED: Duration = Duration::from_secs(15);
/// The time in seconds for which agents are killed and started under load. `PORTOLAN_LOAD_SECONDS` overrides it.
const LOADED: u64 = 10;
/// Less than the time after which a SYN is repeated (RFC 6298). A connection that took no longer has lost no packet.
const NO_RETRANSMISSION: Duration = Duration::from_millis(990);
/// The longest wait for a connection whose SYN is lost twice. The client repeats it after 1 s, and again after 2 s
/// more.
const TWO_RETRANSMISSIONS: Duration = Duration::from_millis(3200);
/// The maximum time for the agent to repair its fast path.
const HEALED: Duration = Duration::from_secs(2);

/// A task that also runs an echo server on port 90.
struct Echoing {
    _echo: Process,
    _task: Task,
}

impl Echoing {
    fn start(cluster: &mut Cluster, label: &str, node: usize) -> Result<Self> {
        let task = cluster.whoami(label, node, "web")?;
        Ok(Self { _echo: echo_server(&task.netns, 90)?, _task: task })
    }
}

/// Programs like keepalived move an address to another node if its node fails.
#[test]
fn connections_follow_an_address_that_moves_to_another_node() -> Result<()> {
    const MOVING: &str = "10.77.0.200";
    let mut cluster = Cluster::with_stack("moving", Options::nodes(3).plane(Plane::Ebpf), STACK)?;
    let _tasks = [("a1", 1), ("a2", 2), ("a3", 2)]
        .map(|(label, node)| Echoing::start(&mut cluster, label, node));
    let news = cluster.whoami("a4", 2, "news")?;
    let listener = listen(&news.netns, 91)?;
    cluster.wait_served("web", 3)?;
    cluster.wait_served("news", 1)?;
    let give_to = |node: usize| -> Result<()> {
        let add = format!("ip address add {MOVING}/24 dev eth0");
        cluster.node(node).run(add.split(' '))?;
        // The new node would announce itself.
        cluster.client.run(["ip", "neigh", "flush", "dev", "eth0"]).map(drop)
    };
    give_to(0)?;
    let to = format!("{MOVING}:9000").parse()?;
    wait_until(PATIENCE, "the address is served", || {
        PacedStream::start(&cluster.client, to)?.goes_on(1)?;
        Ok(Some(()))
    })?;
    let streams =
        (0..12).map(|_| PacedStream::start(&cluster.client, to)).collect::<Result<Vec<_>>>()?;
    let all_go_on = || streams.iter().try_for_each(|stream| stream.goes_on(20));
    all_go_on()?;
    // This client only listens.
    let news_at = format!("{MOVING}:9001").parse()?;
    let (mut client, mut task) = both_ends(&cluster.client, news_at, &listener)?;
    client.set_read_timeout(Some(PATIENCE))?;
    cluster.node(0).run(["ip", "link", "set", "eth0", "down"])?;
    give_to(1)?;
    task.write_all(b"news")?;
    all_go_on().context("at the second node")?;
    client.read_exact(&mut [0; 4]).context("the listening client")?;
    // The third node runs most of the tasks.
    cluster.node(1).run(["ip", "address", "delete", &format!("{MOVING}/24"), "dev", "eth0"])?;
    give_to(2)?;
    all_go_on().context("at the third node")
}

#[test]
fn all_agents_are_killed_under_load_and_no_client_notices() -> Result<()> {
    let seconds = env::var("PORTOLAN_LOAD_SECONDS").ok().and_then(|text| text.parse().ok());
    let lasting = Duration::from_secs(seconds.unwrap_or(LOADED));
    let mut cluster = Cluster::with_stack("killall", Options::nodes(3).plane(Plane::Ebpf), STACK)?;
    let _tasks = (0..3)
        .map(|node| Echoing::start(&mut cluster, &format!("a{}", node + 1), node))
        .collect::<Result<Vec<_>>>()?;
    cluster.wait_served("web", 3)?;
    // Long-lived connections, through each node to each task.
    let streams = (0..9)
        .map(|i| PacedStream::start(&cluster.client, cluster.node(i % 3).at(9000)))
        .collect::<Result<Vec<_>>>()?;
    let loads = (0..3)
        .map(|node| cluster.load(cluster.node(node).at(8080), LoadOptions::per_second(100)))
        .collect::<Result<Vec<_>>>()?;
    let all_go_on = |when: &str| {
        loads
            .iter()
            .try_for_each(|load| load.wait_answers(100, ANSWERED))
            .context(when.to_owned())?;
        streams.iter().try_for_each(|stream| stream.goes_on(20)).context(when.to_owned())
    };
    all_go_on("before")?;
    while loads.iter().any(|load| load.elapsed() < lasting) {
        for node in 0..3 {
            cluster.kill_agent(node)?;
        }
        all_go_on("without any agent")?;
        for node in 0..3 {
            cluster.start_agent(node)?;
        }
        cluster.wait_ready()?;
        cluster.wait_served("web", 3)?;
        all_go_on("after the restart")?;
    }
    for load in loads {
        let report = load.stop()?.without_failures()?;
        // Sometimes the client uses the same port through two nodes at once. The task sees the same connection twice,
        // and the second one has to wait.
        ensure!(report.slowest < TWO_RETRANSMISSIONS, "{report}");
    }
    for stream in streams {
        let met = stream.stop().context("a connection broke")?;
        ensure!(met.slowest < NO_RETRANSMISSION, "a connection stood still: {met:?}");
    }
    Ok(())
}

/// Makes the client drop and count packets from a task's own address, which no client may ever see.
const WATCH: &str = "
table ip watch {
  chain leaked {
    type filter hook prerouting priority -300
    ip saddr 10.208.0.0/12 counter drop
  }
}
";

fn leaked(cluster: &Cluster) -> Result<u64> {
    let listed = cluster.client.run(["nft", "list", "table", "ip", "watch"])?.stdout;
    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    let packets = words.nth(1).context("no counter")?;
    Ok(packets.parse()?)
}

/// A way to remove a program from a link.
#[derive(Debug, Clone, Copy)]
enum By {
    /// Remove the pin, which alone keeps the link alive.
    Pin,
    /// Detach the program. The pin remains.
    Detaching,
}

/// Detaches a program from all links of a node under load. Checks that the agent repairs it in time, and that no new
/// connection fails.
fn detached(program: &str, node: usize) -> Result<()> {
    let (mut cluster, _task) =
        Cluster::with_web("detach", Options::nodes(2).plane(Plane::Ebpf), STACK, [1])?;
    let watch = cluster.client.dir().join("watch.nft");
    fs::write(&watch, WATCH)?;
    cluster.client.run(["nft", "-f", &watch.to_string_lossy()])?;
    let dir = cluster.layout_dir(node)?;
    let pins = || -> Result<Vec<_>> {
        let entries = fs::read_dir(&dir)?.collect::<Result<Vec<_>, _>>()?;
        let paths = entries.into_iter().map(|entry| entry.path());
        let prefix = format!("{program}-");
        Ok(paths
            .filter(|path| {
                path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
            })
            .collect())
    };
    let before = pins()?;
    ensure!(!before.is_empty(), "{program} is nowhere attached");
    let to = cluster.node(0).at(8080);
    if program == "from_mesh" {
        // With an IPsec policy on the node, the program on the card leaves the tunnel's packets to this one.
        let policy =
            "ip xfrm policy add src 192.0.2.1 dst 192.0.2.2 dir in tmpl proto esp mode transport";
        cluster.node(node).run(policy.split(' '))?;
        wait_until(PATIENCE, "the VXLAN link gets the packets", || {
            let before = cluster.unpacked_by_kernel(node)?;
            cluster.answers(to, Protocol::Tcp, 3)?;
            Ok((cluster.unpacked_by_kernel(node)? >= before + 8).then_some(()))
        })?;
    }
    // Use a plain load, because the relay may serve requests for a while.
    let load = Load::start(&cluster.client, &to.to_string(), LoadOptions::per_second(50))?;
    load.wait_answers(50, ANSWERED)?;
    let mut rounds = Vec::new();
    for (round, by) in [By::Pin, By::Detaching].into_iter().enumerate() {
        let metric = match by {
            By::Pin => "portolan_fast_path_lost_pins_total",
            By::Detaching => "portolan_fast_path_detached_programs_total",
        };
        let from = load.elapsed();
        for pin in &before {
            match by {
                By::Pin => fs::remove_file(pin)?,
                By::Detaching => detach_link(pin)?,
            }
        }
        let begin = SystemTime::now();
        rounds.push((from, load.elapsed()));
        // The agent looks at once after a change of the node's addresses, and otherwise every ten seconds.
        // The change comes last, because the agent does not count a pin that goes while it is looking.
        let change = format!("ip address add 198.51.100.{round}/32 dev lo");
        cluster.node(node).run(change.split(' '))?;
        wait_until(PATIENCE, format!("{program} is attached again"), || {
            let noted = cluster.metric(node, metric, &[])?;
            let whole = pins()?.len() == before.len() && noted >= before.len() as f64;
            Ok(whole.then_some(()))
        })?;
        // The new pins tell the time of the repair. The wait also includes its own pauses and requests.
        for pin in pins()? {
            let took = pin.metadata()?.modified()?.duration_since(begin).unwrap_or_default();
            ensure!(took < HEALED, "{by:?}: after {took:?}");
        }
        load.wait_answers(50, ANSWERED)?;
        ensure!(cluster.ask(to, Protocol::Tcp)? == "a2");
    }
    for told in ["removed a pin", "detached an eBPF program"] {
        let log = cluster.agent(node)?.log_text()?;
        ensure!(log.contains(told), "nobody {told}:\n{log}");
    }
    let report = load.stop()?;
    for failure in &report.failures {
        let under_way =
            |(from, to): &(_, _)| failure.at <= *to && failure.at + failure.took >= *from;
        ensure!(
            rounds.iter().any(under_way),
            "a new connection failed, detached at {rounds:?}: {report}"
        );
    }
    ensure!(report.slowest < TWO_RETRANSMISSIONS, "{report}");
    let leaked = leaked(&cluster)?;
    ensure!(leaked == 0, "{leaked} packets from the task's own address");
    Ok(())
}

#[test]
fn clients_lose_no_new_connection_when_the_program_of_the_network_card_is_detached() -> Result<()> {
    detached("from_outside", 0)
}

#[test]
fn clients_lose_no_new_connection_when_the_tunnels_program_is_detached_where_they_come_in()
-> Result<()> {
    detached("from_mesh", 0)
}

#[test]
fn clients_lose_no_new_connection_when_the_tunnels_program_is_detached_where_the_task_is()
-> Result<()> {
    detached("from_mesh", 1)
}

#[test]
fn clients_lose_no_new_connection_when_the_tasks_program_is_detached() -> Result<()> {
    detached("from_task", 1)
}

/// Counts the answers through a node, whichever plane serves them.
fn answers_of_any_plane(cluster: &Cluster, node: usize, count: usize) -> Result<Answers> {
    // The method `answers` does not check the client's address for requests to the node's IPv6 address.
    let to = cluster.node(node).at_v6(8080);
    cluster.answers(to, Protocol::Tcp, count)
}

/// Waits until a node's port uses this plane, with this reason.
fn port(cluster: &Cluster, node: usize, plane: &str, reason: &str) -> Result<()> {
    let what = format!("8080 is for {plane}: {reason:?}");
    cluster.wait_for(node, &what, &["status"], |status| {
        let mut rows = status["ports"].as_array().into_iter().flatten();
        rows.any(|row| {
            let why = row["plane_reason"].as_str().unwrap_or_default();
            row["frontend"] == "*:8080/tcp" && row["plane"] == plane && why.contains(reason)
        })
    })?;
    Ok(())
}

#[test]
fn nodes_with_and_without_the_fast_path_serve_together() -> Result<()> {
    let mut cluster = Cluster::prepare("mixed", Options::nodes(3).plane(Plane::Ebpf))?;
    cluster.set_plane(1, Plane::Relay);
    for node in 0..3 {
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let _fast = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a3", 2, "web")?];
    cluster.wait_served("web", 2)?;
    let fair = each(&["a1", "a3"], 4);
    for node in 0..3 {
        // Through n1 and n3 the tasks see the client's address, and through n2 they see n2's.
        let seen = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 8)?;
        ensure!(seen == fair, "n{}: {seen:?}", node + 1);
    }
    // The fast path cannot reach this task. So the relay serves its share.
    let slow = cluster.whoami("a2", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 3)?;
    for node in 0..3 {
        let seen = answers_of_any_plane(&cluster, node, 6)?;
        ensure!(seen == each(&["a1", "a2", "a3"], 2), "n{}: {seen:?}", node + 1);
    }
    cluster.retire(slow)?;
    cluster.wait_served("web", 2)?;
    let load = cluster.load(cluster.node(0).at(8080), LoadOptions::per_second(50))?;
    load.wait_answers(50, ANSWERED)?;
    // A node gets the fast path under load. Then the other nodes reach it with their fast paths.
    cluster.kill_agent(1)?;
    cluster.set_plane(1, Plane::Ebpf);
    cluster.start_agent(1)?;
    cluster.wait_ready()?;
    let _now_fast = cluster.whoami("b2", 1, "web")?;
    cluster.wait_served("web", 3)?;
    for node in 0..3 {
        // The load at n1 takes part in the same round robin, so the distribution is not exact.
        let seen = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 12)?;
        ensure!(seen.contains_key("b2"), "n{}: {seen:?}", node + 1);
    }
    load.stop()?.without_failures()?;
    Ok(())
}

#[test]
fn auto_uses_the_relay_without_the_fast_path_and_says_why() -> Result<()> {
    let mut cluster = Cluster::prepare("auto", Options::nodes(2).plane(Plane::Ebpf))?;
    cluster.start_agent(0)?;
    // This directory cannot be created, and nothing can be mounted there.
    cluster.start_agent_with(1, &["--plane", "auto", "--bpf-dir", "/proc/none/portolan"])?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("a1", 0, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    for node in 0..2 {
        let seen = answers_of_any_plane(&cluster, node, 3)?;
        ensure!(seen == each(&["a1"], 3), "n{}: {seen:?}", node + 1);
    }
    port(&cluster, 0, "ebpf", "")?;
    port(&cluster, 1, "relay", "")?;
    let status = cluster.cli(1, &["status"])?;
    ensure!(status.contains("/proc/none"), "nothing about the directory:\n{status}");
    let status = cluster.json(1, &["status"])?;
    let problems = status["problems"].as_array().context("no problems")?;
    ensure!(problems.is_empty(), "auto has what it wants: {problems:?}");
    Ok(())
}
