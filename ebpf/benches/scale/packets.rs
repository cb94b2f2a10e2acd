//! Measures the time of a client's packet in the programs, as the kernel reports it for `BPF_PROG_TEST_RUN`. The tasks run on
//! the client's node, so one program does the work of both nodes.

#![expect(clippy::disallowed_methods, reason = "sleeping limits the rate of new flows")]

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    sync::{Arc, Barrier},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use aya::{
    TestRunOptions,
    programs::{SchedClassifier, TestRun, loaded_programs},
};
use etherparse::{Ipv4HeaderSlice, PacketBuilder, TcpHeaderSlice};
use portolan_ebpf::{EbpfPlane, OpenOptions};
use portolan_model::Protocol;
use portolan_plane::{DataPlane, Op, Plan};
use portolan_testbed::Namespace;
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::{
    cluster::{Cluster, spec},
    world::{SERVICES, TASKS},
};

/// The default size of the flow table. A connection to a task of the node takes two entries.
const TABLE: u32 = 262_144;
/// The number of packets in a turn, and of the flows of the small node.
const BATCH: u32 = 1000;
const TURNS: u32 = 31;
/// The pause after a batch of new flows. Without it, the programs would take them for a flood, and store none.
const CALM: Duration = Duration::from_millis(100);
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xaa];
const REDIRECT: u32 = 7;

#[derive(Clone, Copy, PartialEq)]
enum Segment {
    Syn,
    SynAck,
    Ack,
}

/// A node whose programs run without a card.
struct Rig {
    from_outside: SchedClassifier,
    from_task: SchedClassifier,
    card: u32,
    /// The index of each task's link.
    links: BTreeMap<Ipv4Addr, u32>,
    services: u32,
    flows: u32,
    _tasks: Vec<Namespace>,
    cluster: Cluster,
}

pub(crate) fn measure() -> Result<()> {
    let (small, large) = (Rig::new(1, BATCH)?, Rig::new(SERVICES as u32, TABLE / 2)?);
    // The same programs with maps of their own. What they lose on two CPUs is due to the machine.
    let twin = Rig::new(1, BATCH)?;
    let mut rows: [[Vec<f64>; 2]; 5] = Default::default();
    for turn in 0..TURNS {
        for (column, kind) in [Segment::Syn, Segment::Ack].into_iter().enumerate() {
            // A new flow needs a client that the node has not seen.
            let new = |batch: u32| TABLE + (6 * turn + batch) * BATCH;
            let flows = |batch: u32, known: &dyn Fn(u32) -> u32| -> Vec<u32> {
                let flow = |at| if kind == Segment::Syn { new(batch) + at } else { known(at) };
                (0..BATCH).map(flow).collect()
            };
            let (alone, are_busy) = (Barrier::new(1), kind == Segment::Ack);
            let base = small.time(0, kind, (&flows(0, &|at| at), are_busy), &alone)?;
            let hot = flows(0, &|at| large.flows - 1 - at);
            let hot = large.time(0, kind, (&hot, are_busy), &alone)?;
            let anywhere = |at| large.flows - 1 - (turn * BATCH + at) * 7919 % (large.flows / 2);
            let spread = large.time(0, kind, (&flows(1, &anywhere), false), &alone)?;
            let on_two_cpus = |other: &Rig, batch: u32| -> Result<f64> {
                thread::sleep(CALM);
                let both = Barrier::new(2);
                let halves = [0, 1].map(|cpu| flows(batch + cpu, &|at| at % (BATCH / 2) * 2 + cpu));
                let (first, second) = thread::scope(|scope| {
                    let second = scope.spawn(|| other.time(1, kind, (&halves[1], are_busy), &both));
                    (small.time(0, kind, (&halves[0], are_busy), &both), second.join().unwrap())
                });
                Ok(base / first? + base / second?)
            };
            let figures =
                [base, hot / base, spread / base, on_two_cpus(&small, 2)?, on_two_cpus(&twin, 4)?];
            rows.iter_mut().zip(figures).for_each(|(row, figure)| row[column].push(figure));
            thread::sleep(CALM);
        }
    }
    let [base, rest @ ..] = rows.map(|row| row.map(median));
    println!("<!-- bench:packets -->\n| | new flow | established flow |\n|---|---|---|");
    println!("| one service and 1,000 flows | {:.0} ns | {:.0} ns |", base[0], base[1]);
    let names = [
        "10,000 services and a full table, 1,000 busy flows: time, divided by the first row's",
        "the same, and all flows take turns",
        "one service on two CPUs: rate, divided by that of one",
        "the control: two fast paths that share no memory, one on each CPU",
    ];
    for (name, [new, established]) in names.into_iter().zip(rest) {
        println!("| {name} | {new:.2} | {established:.2} |");
    }
    println!("<!-- /bench -->");
    Ok(())
}

impl Rig {
    fn new(services: u32, flows: u32) -> Result<Self> {
        let cluster = Cluster::new(1)?;
        let node = &cluster.nodes[0];
        node.run([
            "sh",
            "-ec",
            "ip link set eth0 address 02:00:00:00:00:aa; ip route add 198.18.0.0/15 dev eth0",
        ])?;
        cluster.threads[0].run(|inside| {
            inside.plane = None;
            let options = OpenOptions { pins: inside.pins.with_file_name("full"), flows: TABLE };
            inside.plane = Some(EbpfPlane::open(&options).unwrap());
        });
        let addresses: Vec<String> = (0..TASKS).map(|at| format!("10.208.1.{}", 2 + at)).collect();
        let task = |(at, address): (usize, &String)| cluster.task(1, &format!("t{at}"), address);
        let tasks = addresses.iter().enumerate().map(task).collect::<Result<_>>()?;
        let places: Vec<(usize, &str)> = addresses.iter().map(|it| (1, it.as_str())).collect();
        let upsert = |at| Op::Upsert(Arc::new(spec(1, 10_000 + at as u16, Protocol::Tcp, &places)));
        let mut plan = Plan { ops: (0..services).map(upsert).collect() };
        let names = cluster.threads[0].run(move |inside| {
            // The kernel refills its reserve of per-CPU memory in the background, so a write may fail. The agent repeats it too.
            for attempt in 1.. {
                let failures = inside.plane().apply(&plan);
                let Some(first) = failures.first() else { break };
                assert!(attempt < 10, "{first:?}");
                plan.ops.retain(|op| failures.iter().any(|it| it.frontend == *op.frontend()));
                thread::sleep(CALM);
            }
            inside.node_config.tasks.clone()
        });
        let index = |link: &str| -> Result<u32> {
            let listed = node.run(["ip", "-o", "link", "show", link])?.stdout;
            Ok(listed.split(':').next().context("no index")?.parse()?)
        };
        let links = names.iter().map(|(ip, task)| Ok((*ip, index(&task.link)?)));
        let rig = Self {
            from_outside: newest("from_outside")?,
            from_task: newest("from_task")?,
            card: index("eth0")?,
            links: links.collect::<Result<_>>()?,
            services,
            flows,
            _tasks: tasks,
            cluster,
        };
        rig.cluster.nodes[0].enter(|| (0..flows).try_for_each(|flow| rig.establish(flow)))?;
        Ok(rig)
    }

    /// Returns the client of a flow, and the port that it dials.
    fn ends(&self, flow: u32) -> (SocketAddrV4, SocketAddrV4) {
        let client =
            Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + 1 + flow % 100_000);
        let port = 10_000 + (flow % self.services) as u16;
        (
            SocketAddrV4::new(client, 30_000 + (flow / 100_000) as u16),
            SocketAddrV4::new(self.cluster.nodes[0].ipv4(), port),
        )
    }

    fn establish(&self, flow: u32) -> Result<()> {
        if flow.is_multiple_of(BATCH) {
            thread::sleep(CALM);
        }
        let (client, port) = self.ends(flow);
        let (_, out) = run(&self.from_outside, self.card, client, port, Segment::Syn)?;
        let (ip, tcp) =
            (Ipv4HeaderSlice::from_slice(&out[14..])?, TcpHeaderSlice::from_slice(&out[34..])?);
        let task = SocketAddrV4::new(ip.destination_addr(), tcp.destination_port());
        let seen = SocketAddrV4::new(ip.source_addr(), tcp.source_port());
        run(&self.from_task, self.links[task.ip()], task, seen, Segment::SynAck)?;
        run(&self.from_outside, self.card, client, port, Segment::Ack).map(drop)
    }

    /// Returns the mean time in nanoseconds of one packet of each flow, on a CPU. Busy flows get a packet before, which
    /// fills the caches.
    fn time(
        &self,
        cpu: usize,
        kind: Segment,
        (flows, are_busy): (&[u32], bool),
        start: &Barrier,
    ) -> Result<f64> {
        self.cluster.nodes[0].enter(|| {
            let mut only = CpuSet::new();
            only.set(cpu);
            let pinned = sched_setaffinity(None, &only);
            start.wait();
            pinned.context("this needs two CPUs")?;
            let mut sum = 0.0;
            let warm = if are_busy { flows } else { &[] };
            for (at, flow) in warm.iter().chain(flows).enumerate() {
                let (client, port) = self.ends(*flow);
                let (time, _) = run(&self.from_outside, self.card, client, port, kind)?;
                if at >= warm.len() {
                    sum += time.as_secs_f64() - self.overhead()?.as_secs_f64();
                }
            }
            Ok(sum * 1e9 / flows.len() as f64)
        })
    }

    /// Returns the time that the kernel reports for a frame without IP, which the program leaves at once.
    fn overhead(&self) -> Result<Duration> {
        let mut frame = [0; 60];
        frame[12..14].copy_from_slice(&[0x88, 0xb5]);
        let options = TestRunOptions { data_in: Some(&frame), ..TestRunOptions::new() };
        Ok(self.from_outside.test_run(options)?.duration)
    }
}

/// Runs a program on a segment that arrives by a link. Returns the time, and the packet that it forwards.
fn run(
    program: &SchedClassifier,
    link: u32,
    from: SocketAddrV4,
    to: SocketAddrV4,
    kind: Segment,
) -> Result<(Duration, Vec<u8>)> {
    let ip = PacketBuilder::ethernet2(MAC, MAC).ipv4(from.ip().octets(), to.ip().octets(), 64);
    let tcp = ip.tcp(from.port(), to.port(), u32::from(kind == Segment::Ack), 65_535);
    let tcp = if kind == Segment::Ack { tcp } else { tcp.syn() };
    let mut packet = Vec::new();
    if kind == Segment::Syn { tcp } else { tcp.ack(1) }.write(&mut packet, &[])?;
    // `ifindex` of `struct __sk_buff`.
    let (mut context, mut out) = ([0_u8; 192], vec![0; packet.len()]);
    context[40..44].copy_from_slice(&link.to_ne_bytes());
    let result = program.test_run(TestRunOptions {
        data_in: Some(&packet),
        ctx_in: Some(&context),
        data_out: Some(&mut out),
        ..TestRunOptions::new()
    })?;
    ensure!(result.return_value == REDIRECT, "{from} to {to}: verdict {}", result.return_value);
    Ok((result.duration, out))
}

/// Returns the program of this name that the kernel has loaded last.
fn newest(name: &'static str) -> Result<SchedClassifier> {
    let named = loaded_programs().flatten().filter(|it| it.name_as_str() == Some(name));
    Ok(SchedClassifier::from_program_info(named.last().context(name)?, name.into())?)
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_unstable_by(f64::total_cmp);
    figures[figures.len() / 2]
}
