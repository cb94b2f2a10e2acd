//! Rules and the map on Portolan's own networks.

use std::{
    collections::BTreeMap,
    env,
    fmt::Write as _,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    links::run,
    matrix::{self, Member},
    on_both_planes, rows,
    stream::{datagram_echoes, echo_servers, udp_from},
};
use portolan_testbed::{Namespace, http_get, wait_until};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::Value;
use socket2::{Domain, Socket, Type};

on_both_planes!(the_kernel_follows_drawn_rules);
on_both_planes!(a_udp_flow_stops_when_the_rules_no_longer_allow_it);

const NAMES: [&str; 4] = ["api", "app", "db", "queue"];

fn stack(mut options: impl FnMut(&str) -> String) -> String {
    let mut text =
        "networks: {back: {ipam: {config: [{subnet: 10.66.0.0/16}]}}}\nservices:\n".to_owned();
    for name in NAMES {
        let _ = writeln!(text, "  {name}: {{networks: [back], {}}}", options(name));
    }
    text
}

fn vip(cluster: &Cluster, name: &str) -> Result<IpAddr> {
    let services = cluster.json(0, &["services"])?;
    let row = rows(&services).find(|row| row["name"] == name).context("no service")?;
    Ok(row["vips"][0][1].as_str().context("no virtual address")?.parse()?)
}

fn the_kernel_follows_drawn_rules(plane: Plane) -> Result<()> {
    let seed =
        env::var("PROPTEST_RNG_SEED").map_or_else(|_| Ok(rand::random()), |it| it.parse())?;
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::start("rule", Options::nodes(2).plane(plane))?;
    cluster.apply(0, &stack(|_| String::new()))?;
    let tasks = NAMES.iter().enumerate().map(|(at, name)| cluster.task(name, at % 2, name));
    let tasks = tasks.collect::<Result<Vec<_>>>()?;
    let members = NAMES.iter().zip(&tasks).map(|(name, task)| {
        Member::new(name, &task.netns, vec![task.address("back")?.parse()?, vip(&cluster, name)?])
    });
    let members = members.collect::<Result<Vec<_>>>()?;
    ensure!(matrix::wait_enforced(&cluster, &members)?.values().all(|allowed| *allowed));

    let peers = ["api", "app", "db", "queue", "a*", "*", "10.66.0.0/16", "internet", "nobody"];
    for _ in 0..3 {
        let drawn = stack(|_| {
            let mut list = |key| {
                let rules = matrix::draw_list(&peers, |below| random.random_range(0..below));
                if random.random_bool(0.6) { format!("{key}: '{rules}', ") } else { String::new() }
            };
            let lists = list("from") + &list("to");
            format!(
                "x-portolan: {{{lists}policy: {}}}",
                if random.random_bool(0.15) { "audit" } else { "enforce" }
            )
        });
        cluster.apply(0, &drawn)?;
        matrix::wait_enforced(&cluster, &members)
            .with_context(|| format!("seed {seed}:\n{drawn}"))?;
    }

    let closed =
        |name: &str| if name == "db" { "x-portolan: {from: [api:81]}" } else { "" }.to_owned();
    cluster.apply(0, &stack(closed))?;
    let verdicts = matrix::wait_enforced(&cluster, &members)?;
    ensure!(verdicts.values().filter(|allowed| !**allowed).count() == 7, "{verdicts:?}");
    wait_until(PATIENCE, "the map has the refusals", || {
        let map = matrix::map(&cluster, 1)?;
        ensure!(map.get("queue db 82/tcp").is_some_and(|row| row["refused"] != 0), "{map:#?}");
        Ok(Some(()))
    })?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;

    // A lost filter returns, and `leave --clean` removes it.
    tasks[2].netns.run(["nft", "flush ruleset"])?;
    matrix::wait_enforced(&cluster, &members)?;
    cluster.cli(0, &["leave", "--clean"])?;
    ensure!(!tasks[2].netns.run(["nft", "list tables"])?.stdout.contains("portolan_rules"));
    Ok(())
}

/// Otherwise a container that gets the address of an allowed caller could continue that caller's flows.
fn a_udp_flow_stops_when_the_rules_no_longer_allow_it(plane: Plane) -> Result<()> {
    let with_rules = |api: &str, db: &str| {
        stack(|name| format!("x-portolan: {{{}}}", if name == "api" { api } else { db }))
    };
    // Neither list has to allow the replies.
    let open = with_rules("from: none, to: db", "from: api, to: none");
    let mut cluster = Cluster::with_stack("rudp", Options::nodes(1).plane(plane), &open)?;
    let (api, db) = (cluster.task("api", 0, "api")?, cluster.task("db", 0, "db")?);
    echo_servers(&db.netns, 7)?;
    for ip in [db.address("back")?.parse()?, vip(&cluster, "db")?] {
        let socket = udp_from(&api.netns, 0, (ip, 7).into())?;
        for closed in [with_rules("to: db", "from: app"), with_rules("to: app", "from: api")] {
            cluster.apply(0, &open)?;
            datagram_echoes(&socket, 5)?;
            cluster.apply(0, &closed)?;
            wait_until(PATIENCE, format!("{ip} stops answering with\n{closed}"), || {
                let exchange = || socket.send(b"x").and_then(|_| socket.recv(&mut [0; 8]));
                Ok((0..3).all(|_| exchange().is_err()).then_some(()))
            })?;
        }
    }
    Ok(())
}

#[test]
fn the_map_counts_what_the_clients_count() -> Result<()> {
    const SIZE: u64 = 100_000;
    let mut cluster = Cluster::start("mapc", Options::nodes(2).plane(Plane::Ebpf))?;
    let published = |name: &str| {
        if name == "app" { "ports: ['8080:80'], x-portolan: {from: none}" } else { "" }.to_owned()
    };
    cluster.apply(0, &stack(published))?;
    let (api, db) = (cluster.task("api", 0, "api")?, cluster.task("db", 1, "db")?);
    let _app = cluster.whoami("app", 1, "app")?;
    cluster.wait_served("app", 1)?;
    cluster.wait_healthy_everywhere("db", 1)?;
    let listener = db.netns.enter(|| Ok(TcpListener::bind("0.0.0.0:5432")?))?;
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                while stream.read_exact(&mut [0; 1000]).is_ok()
                    && stream.write_all(&vec![0; SIZE as usize]).is_ok()
                {}
            });
        }
    });
    let at = vip(&cluster, "db")?;
    let ask = |stream: &mut TcpStream| {
        stream.write_all(&[0; 1000])?;
        stream.read_exact(&mut vec![0; SIZE as usize])
    };
    let dial = |port| api.netns.enter(|| Ok(TcpStream::connect((at, port))?));
    // SYNs and FINs count as a byte each.
    let has = |connections: u64, questions: u64| {
        wait_until(PATIENCE, format!("the map has {questions} questions"), || {
            let map = matrix::map(&cluster, 1)?;
            let row = map.get("api db 5432/tcp").context("no row")?;
            let is_near = |key: &str, bytes| {
                (bytes..=bytes + 2 * connections).contains(&row[key].as_u64().unwrap_or(0))
            };
            let is_right = is_near("bytes_sent", 1000 * questions)
                && is_near("bytes_received", SIZE * questions);
            ensure!(
                is_right && row["connections"] == connections && row["rtt_us"].is_u64(),
                "{row:#}"
            );
            Ok(Some(map))
        })
    };
    let mut pooled = dial(5432)?;
    ask(&mut pooled)?;
    for _ in 0..20 {
        ask(&mut dial(5432)?)?;
    }
    has(21, 21)?;
    // An open connection counts while it lasts, and not again at its end.
    ask(&mut pooled)?;
    has(21, 22)?;
    drop(pooled);
    ask(&mut dial(5432)?)?;
    has(22, 23)?;

    // One segment gets lost.
    let lose = "add table ip loss; add chain ip loss in { type filter hook input priority 0; }; \
        add rule ip loss in tcp flags psh numgen inc mod 1000 0 drop";
    let resent = |map: BTreeMap<String, Value>| map["api db 5432/tcp"]["retransmissions"].as_u64();
    let before = resent(has(22, 23)?);
    db.netns.run(["nft", lose])?;
    ask(&mut dial(5432)?)?;
    ensure!(resent(has(23, 24)?) > before);

    let direct = api.netns.enter(|| Ok(TcpStream::connect((db.address("back")?, 9)).is_err()))?;
    for node in [0, 1, 0] {
        http_get(&cluster.client, &cluster.node(node).at(8080).to_string())?;
    }
    let map = wait_until(PATIENCE, "the clients are counted", || {
        let map = matrix::map(&cluster, 0)?;
        let has_all = map.keys().eq(["(outside) app 80/tcp", "api db 5432/tcp", "api db 9/tcp"]);
        ensure!(has_all && map["(outside) app 80/tcp"]["connections"] == 3, "{map:#?}");
        Ok(Some(map))
    })?;
    ensure!(
        direct && map["api db 9/tcp"]["failures"] == 1 && map["api db 9/tcp"]["failing"] == true,
        "{map:#?}"
    );
    ensure!(cluster.metric(0, "portolan_call_connections_total", &["to=\"db\""])? as u64 == 23);
    let labels = cluster.cli(0, &["map", "--labels"])?;
    ensure!(
        labels.contains("db:\n  portolan.from: \"api:5432\"\n  portolan.to: \"none\""),
        "{labels}"
    );

    cluster.kill_agent(1)?;
    cluster.start_agent_with(1, &["--map=false"])?;
    cluster.wait_ready()?;
    let warning = cluster.try_cli(0, &["map"])?.stderr;
    ensure!(warning.contains("node n2: it has `map = false`"), "{warning}");
    ensure!(!cluster.bpf_dir(1).join("map-v1").exists());
    Ok(())
}

#[test]
fn apply_names_the_labels_that_it_ignores() -> Result<()> {
    let cluster = Cluster::start("label", Options::nodes(1))?;
    let applied = cluster.apply(0, "services: {db: {deploy: {labels: [portolan.from=api]}}}")?;
    ensure!(format!("{applied:?}").contains("deploys the file: portolan.from;"), "{applied:?}");
    Ok(())
}

#[test]
fn rules_cover_forwarded_calls_other_protocols_and_running_exchanges() -> Result<()> {
    let mut cluster = Cluster::with_stack("rfwd", Options::nodes(1), &stack(|_| String::new()))?;
    let (api, db) = (cluster.task("api", 0, "api")?, cluster.task("db", 0, "db")?);
    let (laptop, at) = (&cluster.client, SocketAddr::new(db.address("back")?.parse()?, 7));
    echo_servers(&db.netns, 7)?;
    api.netns.set_sysctl("net.ipv4.ip_forward", "1")?;
    run(
        &api.netns,
        &[
            &format!("ip link add tun0 up type veth peer name tun0 netns {}", laptop.name()),
            "ip address add 10.8.0.1/24 dev tun0",
            "iptables-nft -t nat -A POSTROUTING -s 10.8.0.0/24 -j MASQUERADE",
        ],
    )?;
    run(
        laptop,
        &[
            "ip address add 10.8.0.2/24 dev tun0",
            "ip link set tun0 up",
            "ip route add 10.66.0.0/16 via 10.8.0.1",
        ],
    )?;
    let running = udp_from(&api.netns, 0, at)?;
    datagram_echoes(&running, 5)?;

    // RFC 3692 reserves this protocol for tests. Its data look like a packet to port 7.
    let raw = |inside: &Namespace| {
        inside.enter(|| Ok(Socket::new(Domain::IPV4, Type::RAW, Some(253.into()))?))
    };
    let passing = || -> Result<[bool; 2]> {
        let mut receiver = raw(&db.netns)?;
        receiver.set_read_timeout(Some(Duration::from_millis(300)))?;
        // A filter of the sender refuses with an error.
        raw(&api.netns)?.send_to(&[0, 7, 0, 7], &at.into()).ok();
        Ok([receiver.read(&mut [0; 64]).is_ok(), matrix::connects(laptop, at)?])
    };
    let declare = |service: &str, options: &str, expected: [bool; 2]| {
        cluster.apply(
            0,
            &stack(|name| {
                if name == service { format!("x-portolan: {{{options}}}") } else { String::new() }
            }),
        )?;
        wait_until(PATIENCE, format!("{options} gives {expected:?}"), || {
            Ok((passing()? == expected).then_some(()))
        })
    };
    declare("api", "to: none, policy: audit", [true, true])?;
    wait_until(PATIENCE, "the audit shows all three", || {
        datagram_echoes(&running, 5)?;
        ensure!(passing()? == [true, true]);
        let map = matrix::map(&cluster, 0)?;
        let is_shown =
            |port| map.get(&format!("api db {port}")).is_some_and(|row| row["would_refuse"] != 0);
        ensure!(["0/253", "7/tcp", "7/udp"].into_iter().all(is_shown), "{map:#?}");
        Ok(Some(()))
    })?;
    declare("api", "to: none", [false, false])?;
    declare("api", "to: 'db:7'", [false, true])?;
    declare("api", "to: db", [true, true])?;
    declare("db", "from: 'api:7'", [false, true])?;
    ensure!(cluster.cli(0, &["explain", "db"])?.contains("calls from api:7 and to anybody"));
    Ok(())
}
