//! The fast path with many clients. Tasks see each client's own address, and each flow keeps its task.

use std::{collections::BTreeMap, net::SocketAddr, ops::Range, panic::resume_unwind, thread};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane, Task,
    answers::{Answers, checked_by_label},
    stream::{PacedStream, echo_server},
};
use portolan_testbed::{Asked, Protocol, UdpClients, UdpWho, ask_from};

/// Returns clients on the client's machine: this many addresses, each with this many ports.
fn clients(cluster: &Cluster, addresses: u16, ports: u16) -> Result<Vec<SocketAddr>> {
    let nodes = (0..cluster.len()).map(|i| cluster.node(i));
    let addresses = cluster.client.add_clients(addresses, nodes)?;
    let all =
        addresses.into_iter().flat_map(|ip| (0..ports).map(move |port| (ip, 20_000 + port).into()));
    Ok(all.collect())
}

/// Returns true if the answers are distributed fairly: the tasks' counts differ by one at most.
fn is_fair(answers: &Answers, tasks: usize) -> bool {
    let (least, most) = (answers.values().min(), answers.values().max());
    answers.len() == tasks && most.zip(least).is_some_and(|(most, least)| most - least <= 1)
}

#[test]
fn a_thousand_clients_through_every_node_at_once_are_seen_as_themselves() -> Result<()> {
    let (cluster, _tasks) = Cluster::with_web(
        "thousand",
        Options::nodes(3).plane(Plane::Ebpf),
        "services: {web: {ports: ['8080:80', '8080:80/udp']}}",
        [0, 1, 2],
    )?;
    let clients: Vec<SocketAddr> = clients(&cluster, 1000, 1)?;
    // Let the kernel choose the ports. If a client used the same port through two nodes at once, the task would see a
    // single connection.
    let clients: Vec<_> = clients.iter().map(|at| (at.ip(), 0).into()).collect();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let by_node = thread::scope(|scope| {
            let ask = |node| ask_from(&cluster.client, &clients, node, protocol);
            let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).at(8080)).collect();
            let threads: Vec<_> =
                nodes.into_iter().map(|to| scope.spawn(move || ask(to))).collect();
            let joined = threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            joined.collect::<Result<Vec<Vec<Asked>>>>()
        })?;
        for asked in by_node {
            ensure!(asked.len() == clients.len(), "{} answers", asked.len());
            let seen = checked_by_label(&asked)?;
            ensure!(is_fair(&seen, 3), "{protocol}: {seen:?}");
        }
    }
    Ok(())
}

/// Returns the task of each flow. Fails if a datagram was lost, or if a task did not see its client's own address.
fn asked_once(asked: &[Asked]) -> Result<BTreeMap<(SocketAddr, SocketAddr), String>> {
    checked_by_label(asked)?;
    let lost: Vec<_> = asked.iter().filter(|one| one.repeats > 0).collect();
    ensure!(lost.is_empty(), "{} datagrams were lost, such as {:?}", lost.len(), lost.first());
    let task = |asked: &Asked| asked.answer.lines().next().unwrap_or_default().to_owned();
    Ok(asked.iter().map(|one| ((one.client, one.to), task(one))).collect())
}

/// Three nodes with one task each. Every task answers on twelve ports, and `targets` are the published addresses of
/// these ports on the first node.
struct ManyPorts {
    targets: Vec<SocketAddr>,
    _servers: Vec<UdpWho>,
    _tasks: Vec<Task>,
    cluster: Cluster,
}

impl ManyPorts {
    fn start(prefix: &str, args: &[&str]) -> Result<Self> {
        const PORTS: Range<u16> = 1..13;
        let options = Options::nodes(3).plane(Plane::Ebpf).args(args);
        let cluster = Cluster::start(prefix, options)?;
        // Each published port leads to a different port of the task. Otherwise the task would see a client's requests
        // to two published ports as one flow.
        let published: Vec<_> = PORTS.map(|i| format!("'{}:{}/udp'", 9000 + i, 80 + i)).collect();
        // On a slow machine all requests together take longer than the default idle timeout of UDP flows.
        let stack = format!(
            "services: {{web: {{ports: [{}], x-portolan: {{udp_idle_timeout: 10m}}}}}}\n",
            published.join(", ")
        );
        cluster.apply(0, &stack)?;
        let (mut servers, mut tasks) = (Vec::new(), Vec::new());
        for node in 0..3 {
            let label = format!("a{}", node + 1);
            let netns = cluster.lab.task(&label)?;
            servers.push(UdpWho::start(&netns, &label, PORTS.map(|i| 80 + i))?);
            tasks.push(cluster.add_task(netns, node, "web")?);
        }
        cluster.wait_served("web", 3)?;
        Ok(Self {
            targets: PORTS.map(|i| cluster.node(0).at(9000 + i)).collect(),
            _servers: servers,
            _tasks: tasks,
            cluster,
        })
    }

    /// Returns the nodes' packet counters, for error messages.
    fn counted(&self) -> String {
        let counters = (0..3).map(|node| self.cluster.fast_path_counters(node));
        format!("{:?}", counters.collect::<Vec<_>>())
    }
}

#[test]
fn a_hundred_thousand_flows_through_one_node_each_keep_their_task() -> Result<()> {
    let many = ManyPorts::start("flows", &[])?;
    let sockets = clients(&many.cluster, 1000, 9)?;
    let sockets: Vec<_> = sockets.into_iter().take(8400).collect();
    let sockets = UdpClients::bind(&many.cluster.client, &sockets)?;
    let ask = || {
        sockets.ask(&many.targets).and_then(|it| asked_once(&it)).with_context(|| many.counted())
    };
    let first = ask()?;
    ensure!(first.len() == 100_800, "{} flows", first.len());
    // The fast path still knows all flows: no new flow has replaced an older one.
    let again = ask()?;
    let moved = first.iter().filter(|(flow, task)| again.get(flow) != Some(task)).count();
    ensure!(moved == 0, "{moved} flows have another task than before: {}", many.counted());
    Ok(())
}

#[test]
fn a_full_table_leaves_no_client_unanswered_and_forgets_no_busy_connection() -> Result<()> {
    let many = ManyPorts::start("full", &["--fast-path-flows", "4096"])?;
    let cluster = &many.cluster;
    cluster.apply(0, "services: {echo: {ports: ['9100:90']}}\n")?;
    let netns = cluster.lab.task("e1")?;
    let _echo = echo_server(&netns, 90)?;
    let _task = cluster.add_task(netns, 1, "echo")?;
    cluster.wait_served("echo", 1)?;
    let stream = PacedStream::start(&cluster.client, cluster.node(0).at(9100))?;
    let sockets = UdpClients::bind(&cluster.client, &clients(cluster, 1000, 1)?)?;
    // 12,000 flows need two entries each, but the table has room for 4,096. A flow may be forgotten before its answer
    // arrives. Its next datagram starts it again.
    let asked = sockets.ask(&many.targets).with_context(|| many.counted())?;
    checked_by_label(&asked).with_context(|| many.counted())?;
    stream.goes_on(20).with_context(|| many.counted())?;
    stream.stop().with_context(|| many.counted())?;
    Ok(())
}
