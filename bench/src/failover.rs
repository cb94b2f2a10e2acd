//! Moves an address between three nodes, with Portolan and with keepalived at the same time. Reports the time without answers
//! and the open connections that are lost.
//!
//! Each contender has a cluster of its own in network namespaces. The task is on a fourth node, which never fails.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    stream::{connect, echo, echo_server},
};
use portolan_testbed::{Process, Signal, require, wait_until};

use crate::table::{origin, print_block, table};

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 200));
/// The number of open connections at each move.
const OPEN: usize = 10;
/// The time that a new connection has for its answer, and the pause before the next one.
const PROBE: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contender {
    Portolan,
    /// keepalived moves the address, and Portolan's fast path forwards.
    KeepalivedAndPortolan,
    KeepalivedAndHaproxy,
}

/// The result of one move.
struct Move {
    is_planned: bool,
    unanswered: Duration,
    lost: usize,
}

struct Bed {
    contender: Contender,
    keepalived: [Option<Process>; 3],
    cluster: Cluster,
}

pub(crate) fn measure(moves: u32) -> Result<()> {
    require(&["keepalived", "haproxy"])?;
    let contenders = [
        (Contender::Portolan, "Portolan"),
        (Contender::KeepalivedAndPortolan, "keepalived before Portolan"),
        (Contender::KeepalivedAndHaproxy, "keepalived before HAProxy"),
    ];
    let runs =
        contenders.map(|(contender, name)| (name, thread::spawn(move || run(contender, moves))));
    let runs = runs.map(|(name, thread)| (name, thread.join()));
    let mut rows = Vec::new();
    for (name, run) in runs {
        let all = run.map_err(|_| anyhow!("it has crashed")).flatten().context(name)?;
        for (is_planned, cause) in [(false, "pulled cable"), (true, "planned")] {
            let mut some: Vec<&Move> =
                all.iter().filter(|it| it.is_planned == is_planned).collect();
            some.sort_by_key(|it| it.unanswered);
            let seconds = |it: Option<&&Move>| it.map_or(0.0, |it| it.unanswered.as_secs_f64());
            let (median, longest) = (seconds(some.get(some.len() / 2)), seconds(some.last()));
            let lost: usize = some.iter().map(|it| it.lost).sum();
            let lost = format!("{lost} of {}", some.len() * OPEN);
            rows.push(vec![
                name.into(),
                cause.into(),
                format!("{median:.2} s"),
                format!("{longest:.2} s"),
                lost,
            ]);
        }
    }
    let head = ["", "cause", "time without answers, median", "longest", "open connections lost"];
    print_block("failover", &format!("{}\n{}\n", table(&head, rows), origin()?));
    Ok(())
}

fn run(contender: Contender, moves: u32) -> Result<Vec<Move>> {
    let mut cluster = Cluster::start("failover", Options::nodes(4).plane(Plane::Ebpf))?;
    cluster.apply(0, "services: {echo: {ports: ['9000:90']}}")?;
    cluster.wait_healthy_everywhere("echo", 0)?;
    let task = cluster.task("e1", 3, "echo")?;
    let mut programs = vec![echo_server(&task.netns, 90)?];
    cluster.wait_served("echo", 1)?;
    let mut bed = Bed { contender, keepalived: Default::default(), cluster };
    let mut to = SocketAddr::new(ADDRESS, 9000);
    if contender == Contender::KeepalivedAndHaproxy {
        to.set_port(9100);
        for node in 0..3 {
            let (file, machine) = (bed.cluster.file(node, "haproxy.cfg"), bed.cluster.node(node));
            let timeouts = "timeout connect 5s\ntimeout client 1m\ntimeout server 1m";
            fs::write(
                &file,
                format!(
                    "listen echo\nbind :9100\n{timeouts}\nserver e1 {}:90\n",
                    task.address("ingress")?
                ),
            )?;
            programs.push(
                machine
                    .spawn(machine.command("haproxy").args(["-db", "-f"]).arg(file))?
                    .listening(9100)?,
            );
        }
    }
    if contender == Contender::Portolan {
        bed.cluster.cli(0, &["address", "add", &ADDRESS.to_string(), "--nodes", "n1,n2,n3"])?;
    } else {
        (0..3).try_for_each(|node| bed.start_keepalived(node))?;
    }
    (0..moves).map(|number| bed.one_move(to, number % 2 == 1)).collect()
}

impl Bed {
    /// Starts keepalived with its default timers. Without preemption, a node that returns does not move the address.
    fn start_keepalived(&mut self, node: usize) -> Result<()> {
        let [file, pid, child] = ["keepalived.conf", "keepalived.pid", "vrrp.pid"]
            .map(|name| self.cluster.file(node, name));
        let instance = format!(
            "state BACKUP\nnopreempt\ninterface eth0\nvirtual_router_id 51\npriority {}",
            100 + 50 * node
        );
        fs::write(
            &file,
            format!(
                "vrrp_instance one {{\n{instance}\nvirtual_ipaddress {{\n{ADDRESS}/32\n}}\n}}\n"
            ),
        )?;
        let machine = self.cluster.node(node);
        let mut command = machine.command("keepalived");
        command
            .args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp", "-f"])
            .arg(file)
            .arg("-p")
            .arg(pid)
            .arg("-r")
            .arg(child);
        let process = machine.spawn(&mut command)?;
        wait_until(PATIENCE, "keepalived runs", || {
            Ok(process.log_text()?.contains("BACKUP STATE").then_some(()))
        })?;
        *self.keepalived.get_mut(node).context("no such node")? = Some(process);
        Ok(())
    }

    fn one_move(&mut self, to: SocketAddr, is_planned: bool) -> Result<Move> {
        let (cluster, is_done) = (&self.cluster, AtomicBool::new(false));
        let from = cluster.wait_holder(ADDRESS)?;
        let open = || -> Result<TcpStream> {
            let mut stream = connect(&cluster.client, to)?;
            stream.set_read_timeout(Some(Duration::from_secs(15)))?;
            echo(&mut stream, b"before").map(|()| stream)
        };
        let mut streams = wait_until(PATIENCE, "the address answers", || {
            (0..OPEN).map(|_| open().map(Some)).collect::<Result<Option<Vec<_>>>>()
        })?;
        let keepalived = self.keepalived.get(from).and_then(Option::as_ref);
        let unanswered = thread::scope(|scope| {
            let probes = scope.spawn(|| cluster.client.enter(|| Ok(longest_silence(to, &is_done))));
            let fault = match (is_planned, keepalived) {
                (false, _) => cluster.lab.link_down(cluster.node(from)),
                (true, Some(keepalived)) => keepalived.signal(Signal::TERM),
                (true, None) => cluster.cli(from, &["node", "drain"]).map(drop),
            };
            let moved = fault.and_then(|()| cluster.wait_moved(ADDRESS, from, Instant::now()));
            is_done.store(true, Ordering::Relaxed);
            moved.and(probes.join().map_err(|_| anyhow!("the client has crashed"))?)
        })?;
        let lost = streams.iter_mut().filter_map(|stream| echo(stream, b"after").err()).count();
        if !is_planned {
            cluster.lab.link_up(cluster.node(from))?;
        } else if self.contender == Contender::Portolan {
            cluster.cli(from, &["node", "activate"])?;
        } else {
            let stopped = self.keepalived.get_mut(from).and_then(Option::take);
            stopped.context("no keepalived")?.wait(PATIENCE)?;
            self.start_keepalived(from)?;
        }
        self.cluster.wait_ready()?;
        self.cluster.wait_served("echo", 1)?;
        Ok(Move { is_planned, unanswered, lost })
    }
}

/// Opens connections one after the other, until ten in a row are answered after the move, or for a minute. Returns the longest
/// time between two answers.
fn longest_silence(to: SocketAddr, is_done: &AtomicBool) -> Duration {
    let (begin, mut last, mut longest, mut in_a_row) =
        (Instant::now(), Instant::now(), Duration::ZERO, 0);
    while in_a_row < 10 && begin.elapsed() < PATIENCE {
        let probe = || -> Result<()> {
            let mut stream = TcpStream::connect_timeout(&to, PROBE)?;
            stream.set_read_timeout(Some(PROBE))?;
            echo(&mut stream, b"probe")
        };
        let is_answered = probe().is_ok();
        longest = longest.max(last.elapsed());
        if is_answered {
            last = Instant::now();
        }
        in_a_row = if is_answered && is_done.load(Ordering::Relaxed) { in_a_row + 1 } else { 0 };
        thread::park_timeout(PAUSE);
    }
    longest
}
