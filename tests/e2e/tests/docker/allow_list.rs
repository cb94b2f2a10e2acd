//! A service's list of allowed clients, at the ports that Docker serves.

use std::{
    fs,
    io::{Read, Write},
    net::UdpSocket,
    os::unix::fs::PermissionsExt,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane, allow_lists,
    matrix::Running,
    on_both_planes, rows,
    stream::{datagram_echoes, echo_servers, echoes, tcp_from, udp_from},
};
use portolan_testbed::{Protocol, Signal, http_get, wait_until};
use serde_json::json;

on_both_planes! {
    a_port_that_docker_serves_has_the_list_of_its_service,
}

/// Returns whether the client gets an answer over IPv4, over IPv6, and with IP options.
fn ways_in(cluster: &Cluster) -> Result<Vec<bool>> {
    let node = cluster.node(0);
    let options = format!(
        "printf 'GET / HTTP/1.0\\r\\n\\r\\n' | timeout 2 socat -t1 - TCP4:{},ipoptions=x01010100 | grep HTTP",
        node.at(8080)
    );
    let [v4, v6] = [node.at(8080), node.at_v6(8080)].map(|to| format!("http://{to}/"));
    let ways = [["curl", "-sSm1", &v4], ["curl", "-sSm1", &v6], ["sh", "-c", &options]];
    let ways = ways.iter();
    ways.map(|way| Ok(cluster.client.output(way)?.status.success())).collect()
}

fn a_port_that_docker_serves_has_the_list_of_its_service(plane: Plane) -> Result<()> {
    let options = Options::nodes(1).on(Machines::Swarm).plane(plane);
    let mut cluster = Cluster::start("dlist", options)?;
    cluster.load_images()?;
    let _mesh = cluster.imitate_mesh(0, 8080)?;
    let _taken = cluster.keep_mesh_closed(0, 8081)?;
    let options = "-p 8080:80 -p 8081:80 --label portolan.allow=192.0.2.0/24";
    cluster.docker(0, &format!("service create -d --name web {options} web:blue"))?;
    cluster.wait_healthy(0, "web", 1)?;
    let wait_closed = |cluster: &Cluster| {
        wait_until(PATIENCE, "no client gets in that is not on the list", || {
            let served = ways_in(cluster)?;
            ensure!(served == [false; 3], "{served:?}");
            Ok(Some(()))
        })
    };
    wait_closed(&cluster)?;
    // The table comes back, whatever the user's rules say about it.
    let comment = "add table inet own; add chain inet own notes; \
        add rule inet own notes accept comment \"see portolan_docker\"";
    cluster.node(0).run(["nft", comment])?;
    for verb in ["delete", "flush"] {
        cluster.node(0).run(["nft", verb, "table inet portolan_docker"])?;
        wait_until(PATIENCE, format!("the table is back after `nft {verb}`"), || {
            let rules = cluster.node(0).run(["nft", "list table inet portolan_docker"])?.stdout;
            Ok(rules.contains("drop").then_some(()))
        })?;
    }
    wait_closed(&cluster)?;
    // The next agent keeps the list in force until it has read the current one.
    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    let mut opened = false;
    wait_until(PATIENCE, "the next agent has the port", || {
        opened |= ways_in(&cluster)?.contains(&true);
        let status = cluster.json(0, &["status"])?;
        let known = rows(&status["ports"]).any(|row| {
            row["frontend"] == "*:8080/tcp" && row["plane_reason"].to_string().contains("own mesh")
        });
        Ok(known.then_some(()))
    })?;
    ensure!(!opened, "the port was open for a moment");
    let list = "portolan.allow=10.77.0.0/24,fd77::/64";
    cluster.docker(0, &format!("service update -d --label-add {list} web"))?;
    wait_until(PATIENCE, "clients on the list get in", || {
        let served = ways_in(&cluster)?;
        ensure!(served == [true; 3], "{served:?}");
        Ok(Some(()))
    })
}

#[test]
fn the_boot_filter_covers_the_port_and_the_address_that_docker_assigns_anew() -> Result<()> {
    let mut cluster = Cluster::start("dassign", Options::nodes(1).on(Machines::Swarm))?;
    cluster.load_images()?;
    let (friend, stranger) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
    let allow = format!("-l portolan.allow={}", friend.ipv4());
    // In its default mode, Docker 28 itself blocks the route to a container.
    let mode = "com.docker.network.bridge.gateway_mode_ipv4=nat-unprotected";
    cluster.docker(0, &format!("network create -o {mode} open"))?;
    cluster.docker(0, "run -d --name first --network open web:blue")?;
    cluster.docker(0, "run -d -p 40000:80 web:blue")?;
    cluster.docker(0, &format!("run -d --name guarded --network open -p 80 {allow} web:green"))?;
    wait_until(PATIENCE, "the filter is stored", || {
        let stored = fs::read_to_string(cluster.file(0, "state/boot-filter.json"))?;
        let ports = fs::read_to_string(cluster.file(0, "state/ports.json"))?;
        let has_rules = stored.contains("reassigned_ports") && stored.contains("40000");
        Ok((has_rules && ports.contains("guarded")).then_some(()))
    })?;
    let places = |cluster: &Cluster| -> Result<[String; 2]> {
        let port = cluster.docker(0, "port guarded 80")?;
        let port = port.rsplit(':').next().unwrap_or_default().trim().parse()?;
        let format = "{{.NetworkSettings.Networks.open.IPAddress}}";
        let address = cluster.docker(0, &format!("inspect -f {format} guarded"))?;
        Ok([cluster.node(0).at(port).to_string(), address])
    };
    let before = places(&cluster)?;

    cluster.kill_agent(0)?;
    cluster.node(0).run(["nft", "delete table inet portolan_docker"])?;
    cluster.cli(0, &["boot", &cluster.file(0, "state").to_string_lossy()])?;
    cluster.docker(0, "rm -f first")?;
    cluster.docker(0, "restart -t 0 guarded")?;
    let [port, address] = places(&cluster)?;
    ensure!(port != before[0] && address != before[1], "{before:?} have stayed");

    wait_until(PATIENCE, "the friend gets in", || http_get(&friend, &port).map(Some))?;
    http_get(&stranger, &cluster.node(0).at(40000).to_string())?;
    for client in [&friend, &stranger] {
        client.run(["ip", "route", "add", &address, "via", &cluster.node(0).ipv4().to_string()])?;
    }
    http_get(&friend, &format!("{address}:80"))?;
    for place in [port, address] {
        let output = stranger.output(["curl", "-sm1", &format!("http://{place}/")])?;
        ensure!(!output.status.success(), "the stranger gets in at {place}");
    }

    // An agent that starts before Docker writes the table again, which resets its counters. The rules stay until Docker answers.
    let table = |cluster: &Cluster| -> Result<String> {
        Ok(cluster.node(0).run(["nft", "list table inet portolan_docker"])?.stdout)
    };
    let has_dropped = |table: &str| table.split("packets ").skip(1).any(|it| !it.starts_with('0'));
    ensure!(has_dropped(&table(&cluster)?));
    cluster.docker(0, "update --restart always guarded")?;
    cluster.engine_mut(0)?.stop()?;
    cluster.start_agent(0)?;
    let written = wait_until(PATIENCE, "the agent writes the table", || {
        Ok(Some(table(&cluster)?).filter(|table| !has_dropped(table)))
    })?;
    ensure!(written.contains("reassigned_ports"), "{written}");

    cluster.engine_mut(0)?.start_again()?;
    wait_until(PATIENCE, "the rules end", || {
        Ok((!table(&cluster)?.contains("reassigned")).then_some(()))
    })
}

#[test]
fn an_agent_that_missed_a_container_keeps_its_rules_until_docker_answers() -> Result<()> {
    let mut cluster = Cluster::start("dmissed", Options::nodes(1).on(Machines::Swarm))?;
    cluster.load_images()?;
    let friend = cluster.lab.client("c2")?;
    let read = |cluster: &Cluster, name: &str| -> Result<String> {
        Ok(fs::read_to_string(cluster.file(0, &format!("state/{name}")))?)
    };
    let stored_with = |cluster: &Cluster, name: &str, port: &str| {
        wait_until(PATIENCE, "the port is stored", || {
            Ok(Some(read(cluster, name)?).filter(|text| text.contains(port)))
        })
    };
    let table = |cluster: &Cluster| -> Result<String> {
        Ok(cluster.node(0).run(["nft", "list table inet portolan_docker"])?.stdout)
    };
    let run = format!("run -d -l portolan.allow={}", friend.ipv4());
    cluster.docker(0, &format!("{run} -p 18081:80 web:blue"))?;
    let earlier = stored_with(&cluster, "ports.json", "18081")?;
    cluster.docker(0, &format!("{run} -p 18082:80 --restart always web:green"))?;
    stored_with(&cluster, "boot-filter.json", "18082")?;
    wait_until(PATIENCE, "the kernel has the rule", || {
        Ok(table(&cluster)?.contains("18082").then_some(()))
    })?;

    // The agent has crashed before it wrote the file, or the file is damaged.
    for ports in [earlier.as_str(), "{"] {
        cluster.kill_agent(0)?;
        cluster.engine_mut(0)?.stop()?;
        fs::write(cluster.file(0, "state/ports.json"), ports)?;
        cluster.start_agent(0)?;
        cluster.wait_node_ready(0)?;
        let ready = Instant::now();
        let are_kept = wait_until(PATIENCE, "the agent has had time to write both", || {
            let both = [table(&cluster).unwrap_or_default(), read(&cluster, "boot-filter.json")?];
            let are_kept = both.iter().all(|rules| rules.contains("18082"));
            Ok((!are_kept || ready.elapsed() > Duration::from_secs(3)).then_some(are_kept))
        })?;
        ensure!(are_kept, "the agent has opened the port");

        cluster.engine_mut(0)?.start_again()?;
        stored_with(&cluster, "ports.json", "18082")?;
    }

    cluster.docker(0, &format!("{run} -p 18083:80 web:blue"))?;
    wait_until(PATIENCE, "the table follows Docker again", || {
        Ok(table(&cluster)?.contains("18083").then_some(()))
    })
}

#[test]
fn labels_refer_to_named_lists_and_their_containers_count_as_users() -> Result<()> {
    let mut cluster = Cluster::prepare("dnamed", Options::nodes(2).on(Machines::Engines))?;
    cluster.start_agent(0)?;
    // This node's containers declare no service, so only its agent knows their lists.
    cluster.start_agent_with(1, &["--labels", "off"])?;
    cluster.wait_ready()?;
    cluster.load_images()?;
    cluster.docker(1, "run -d --name db -p 5432:80 -l portolan.allow=@office web:blue")?;
    cluster.wait_list_problems(1, &["allow_list_missing"])?;
    cluster.docker(
        0,
        "run -d --name web -l portolan.publish=8080:80 -l portolan.allow=@cdn web:blue",
    )?;
    cluster.wait_healthy(0, "web", 1)?;
    let to = cluster.node(1).at(8080);
    ensure!(cluster.ask(to, Protocol::Tcp).is_err());

    cluster.allow(0, "office", &allow_lists::text(&[], 1))?;
    cluster.allow(0, "cdn", &allow_lists::text(&[&cluster.client.ipv4()], 100))?;
    wait_until(PATIENCE, "the list lets the client in", || {
        cluster.ask(to, Protocol::Tcp).map(Some)
    })?;
    cluster.wait_list_problems(1, &[])?;
    let listed = cluster.json(0, &["allow"])?;
    let users: Vec<_> = rows(&listed["lists"]).map(|row| &row["users"]).collect();
    ensure!(users == [&json!(["web"]), &json!(["db on n2"])], "{listed}");

    let remove = ["allow", "--list", "office", "--remove"];
    ensure!(cluster.try_cli(0, &remove)?.status.code() == Some(1));
    cluster.docker(1, "rm -f db")?;
    wait_until(PATIENCE, "the list is unused", || cluster.cli(0, &remove).map(|_| Some(())))
}

/// Holds back long scripts for as long as the file `nft.hold` exists.
const SLOW_NFT: &str = r#"#!/bin/sh
PATH=${PATH#*:}
[ "$*" = "-f -" ] || exec nft "$@"
script=$(cat)
while [ ${#script} -gt 20000 ] && [ -e "$0.hold" ]; do touch "$0.waits"; sleep 0.05; done
printf '%s\n' "$script" | nft -f -
"#;

#[test]
fn a_container_that_starts_while_a_long_list_loads_is_restricted() -> Result<()> {
    let under = ["sh", "-c", r#"PATH=${4%/key}:$PATH exec "$@""#, "sh"].map(str::to_owned);
    let options = Options::nodes(1).on(Machines::Engines).under(under.into());
    let mut cluster = Cluster::start("dinterim", options)?;
    cluster.load_images()?;
    let agent = cluster.agent(0)?.pid().to_string();
    let (friend, stranger) = (&cluster.client, &cluster.lab.client("c2")?);
    let wait_restricted = |port: u16| {
        let url = format!("http://{}/", cluster.node(0).at(port));
        let is_served = |client: &portolan_testbed::Node| -> Result<bool> {
            Ok(client.output(["curl", "-sm0.5", &url])?.status.success())
        };
        wait_until(PATIENCE, format!("port {port} serves only the friend"), || {
            Ok((is_served(friend)? && !is_served(stranger)?).then_some(()))
        })
    };
    cluster.allow(0, "country", &allow_lists::text(&[&friend.ipv4()], 2000))?;
    cluster.docker(0, "run -d -p 8080:80 -l portolan.allow=@country web:blue")?;
    wait_restricted(8080)?;

    let [next, nft, hold, waits] =
        ["next", "nft", "nft.hold", "nft.waits"].map(|it| cluster.file(0, it));
    fs::write(&hold, "")?;
    fs::write(&next, SLOW_NFT)?;
    fs::set_permissions(&next, fs::Permissions::from_mode(0o755))?;
    fs::rename(next, nft)?;
    std::thread::scope(|scope| {
        let list = allow_lists::text(&[&friend.ipv4()], 2001);
        let cluster = &cluster;
        let replacement = scope.spawn(move || cluster.try_allow(0, "country", &list, &[]));
        wait_until(PATIENCE, "the list is loading", || Ok(waits.exists().then_some(())))?;
        cluster.docker(
            0,
            &format!("run -d -p 8081:80 -l portolan.allow={} web:blue", friend.ipv4()),
        )?;
        wait_restricted(8081)?;
        wait_restricted(8080)?;
        let main = cluster.node(0).run(["nft", "list table inet portolan_docker"])?.stdout;
        ensure!(!main.contains("8081"), "the load has ended too early");
        fs::remove_file(&hold)?;
        replacement.join().map_err(|_| anyhow::anyhow!("the command has panicked"))?.map(drop)
    })?;

    wait_until(PATIENCE, "the main table has taken over", || {
        let tables = cluster.node(0).run(["nft", "list tables"])?.stdout;
        Ok((!tables.contains("portolan_interim")).then_some(()))
    })?;
    wait_restricted(8081)?;

    // A new agent loads the list again, and the earlier table serves the friend meanwhile.
    fs::remove_file(&waits)?;
    fs::write(&hold, "")?;
    cluster.node(0).run(["sh", "-c", &format!("kill -HUP {agent}")])?;
    wait_until(PATIENCE, "the list is loading", || Ok(waits.exists().then_some(())))?;
    cluster
        .docker(0, &format!("run -d -p 8082:80 -l portolan.allow={} web:blue", friend.ipv4()))?;
    let served = [8082, 8081, 8080].into_iter().try_for_each(wait_restricted);
    fs::remove_file(&hold)?;
    served
}

#[test]
fn the_flows_of_forbidden_clients_end_once_a_new_container_has_its_rules() -> Result<()> {
    let mut cluster = Cluster::start("dearly", Options::nodes(1).on(Machines::Engines))?;
    cluster.load_images()?;
    let (friend, stranger) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
    cluster.docker(0, "run -d -p 7001:7 -l portolan.allow=none web:blue")?;
    wait_until(PATIENCE, "the agent follows Docker", || {
        Ok(fs::read_to_string(cluster.file(0, "state/ports.json"))?.contains("7001").then_some(()))
    })?;
    cluster.agent(0)?.signal(Signal::STOP)?;
    let allow = format!("-l portolan.allow={},{}", friend.ipv4(), friend.ipv6());
    cluster.docker(
        0,
        &format!("run -d --name early -p 7007:7 -p 7007:7/udp -p 9:9/udp {allow} web:blue"),
    )?;
    let container = Running::find(cluster.engine(0)?, "early")?.netns;
    echo_servers(&container, 7)?;

    // This server speaks first, and masquerading keeps its port.
    let server = container.enter(|| Ok(UdpSocket::bind("0.0.0.0:9")?))?;
    server.set_read_timeout(Some(Duration::from_secs(1)))?;
    let listener = udp_from(&stranger, 0, cluster.node(0).at(9))?;
    listener.send(b"?")?;
    server.connect(server.recv_from(&mut [0])?.1)?;

    let mut flows = Vec::new();
    for (client, is_allowed) in [(&stranger, false), (&friend, true)] {
        for to in [cluster.node(0).at(7007), cluster.node(0).at_v6(7007)] {
            let (stream, socket) = (tcp_from(client, 0, to)?, udp_from(client, 0, to)?);
            echoes(&stream, 1).and_then(|()| datagram_echoes(&socket, 1))?;
            stream.set_read_timeout(Some(Duration::from_millis(300)))?;
            flows.push((stream, socket, is_allowed));
        }
    }

    cluster.agent(0)?.signal(Signal::CONT)?;
    for (stream, socket, is_allowed) in &mut flows {
        wait_until(PATIENCE, format!("{stream:?} and its datagrams pass: {is_allowed}"), || {
            let by_tcp = stream.write(b"?").and_then(|_| stream.read(&mut [0]));
            let by_udp = socket.send(b"?").and_then(|_| socket.recv(&mut [0]));
            let passed = [by_tcp, by_udp].map(|got| got.is_ok_and(|length| length > 0));
            ensure!(passed == [*is_allowed; 2], "{passed:?}");
            Ok(Some(()))
        })?;
    }
    server.send(b"!")?;
    listener.send(b"?")?;
    ensure!(server.recv(&mut [0]).is_err(), "the server has opened the way again");

    // The port's next owner allows everybody.
    cluster.docker(0, "rm -f early")?;
    cluster.docker(0, "run -d --name next -p 7007:7 -p 7007:7/udp -p 9:9/udp web:blue")?;
    echo_servers(&Running::find(cluster.engine(0)?, "next")?.netns, 7)?;
    flows.iter().try_for_each(|(_, socket, _)| datagram_echoes(socket, 1))
}
