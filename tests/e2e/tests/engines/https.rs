//! Types the commands of docs/https.md on a Swarm, and kills the node that holds the address.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{IpAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane,
    https_tutorial::{ADDRESS, BIG, Tutorial, run_in, wait_logged},
    stream::connect,
};
use portolan_testbed::{Node, Output, wait_until};

use crate::sh;

/// Sends a request through socat, which does the TLS, and reads the head of the response.
fn request(client: &Node, head: &str) -> Result<(BufReader<TcpStream>, String)> {
    let mut stream = connect(client, "127.0.0.1:8443".parse()?)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    write!(stream, "{head}\r\nHost: shop.example\r\n\r\n")?;
    let (mut reader, mut response) = (BufReader::new(stream), String::new());
    while !response.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut response)? > 0, "{response}");
    }
    Ok((reader, response))
}

/// Sends a text message, and reads it back (RFC 6455, section 5.2).
fn chat(socket: &mut BufReader<TcpStream>) -> Result<()> {
    socket.get_mut().write_all(b"\x81\x85\0\0\0\0hello")?;
    let mut frame = [0; 7];
    socket.read_exact(&mut frame)?;
    ensure!(frame == *b"\x81\x05hello", "{frame:?}");
    Ok(())
}

/// Runs a command, and makes one visit after the other meanwhile. Each has to succeed.
fn under_load(
    command: impl FnOnce() -> Result<Output> + Send,
    visit: impl Fn() -> Result<Output>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let command = scope.spawn(command);
        let mut visits = 0;
        while !command.is_finished() {
            visit().with_context(|| format!("visit {visits} during the update"))?;
            visits += 1;
        }
        command.join().ok().context("the command's thread has panicked")??;
        ensure!(visits >= 20, "only {visits} visits");
        Ok(())
    })
}

#[test]
#[ignore = "needs Traefik and PostgreSQL: `make test-engines` runs it"]
fn https_on_one_address_outlives_its_holder() -> Result<()> {
    let mut cluster =
        Cluster::start("dt-https", Options::nodes(3).on(Machines::Swarm).plane(Plane::Ebpf))?;
    let tutorial = Tutorial::prepare(&cluster)?;
    let (banned, ip) = (&tutorial.banned, IpAddr::from(ADDRESS));
    let typed = |word: &str| tutorial.on_manager(&cluster, word);
    // The node that will die gets no task.
    cluster.docker(0, "node update --availability pause n3")?;
    for word in ["openssl req", "stack deploy"] {
        typed(word)?.success()?;
    }
    cluster.wait_served("shop_proxy", 2)?;
    cluster.wait_holder(ip)?;
    let visit = |from: &Node| tutorial.visit(from, ADDRESS);
    for client in [&cluster.client, banned] {
        ensure!(
            wait_until(PATIENCE, "the shop answers", || visit(client).map(Some))?.stdout
                == "shop\n"
        );
        wait_logged(&cluster, client)?;
    }

    let encrypted = typed("encryption on")?;
    let has_wireguard = banned.run(["ip", "link", "add", "wg0", "type", "wireguard"]).is_ok();
    ensure!(encrypted.status.success() == has_wireguard, "{encrypted:?}");
    ensure!((encrypted.stdout + &encrypted.stderr).contains(if has_wireguard {
        "Docker's networks"
    } else {
        "WireGuard"
    }));

    tutorial.limit_callers(&cluster)?;
    visit(&cluster.client)?;

    under_load(|| typed("--image shop:2")?.success(), || visit(&cluster.client))?;

    let query = || run_in(&cluster, "shop_app", "nc -w 60 db.shopnet 5432 -e true")?.success();
    wait_until(PATIENCE, "the new application reaches the database", || query().map(Some))?;
    under_load(|| typed("--force shop_db")?.success(), query)?;

    typed("portolan ban")?.success()?;
    // With a list such as CrowdSec's, the connections below have to move from gate to gate.
    for node in 0..3 {
        sh(
            cluster.engine(node)?,
            "ipset create listed hash:ip && iptables -I DOCKER-USER -m set --match-set listed src -j DROP",
        )?;
        cluster.wait_for(node, "the gate", &["status"], |status| {
            status["ports"].to_string().contains("use the gate")
        })?;
    }
    let explained = cluster.cli(0, &["explain", &cluster.client.ipv4().to_string()])?;
    ensure!(
        explained.contains("may reach") && explained.contains("--match-set listed"),
        "{explained}"
    );
    let is_banned = || {
        let to = (ip, 443).into();
        banned.enter(|| Ok(TcpStream::connect_timeout(&to, Duration::from_millis(500)).is_err()))
    };
    cluster.cli(0, &["address", "add", &ip.to_string(), "--nodes", "n3"])?;
    cluster.cli(0, &["address", "rm", &ip.to_string()])?;
    ensure!(cluster.wait_holder(ip)? == 2 && is_banned()?);
    visit(&cluster.client)?;

    let tls = format!(
        "OPENSSL:{ADDRESS}:443,cafile={}/ca.crt,commonname=shop.example,snihost=shop.example,rcvbuf=65536",
        tutorial.dir.display()
    );
    let client = &cluster.client;
    let _tls = client
        .spawn(client.command("socat").args(["TCP-LISTEN:8443,fork,reuseaddr,sndbuf=65536", &tls]))?
        .listening(8443)?;
    let upgrade = "GET /ws HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: cG9ydG9sYW4gaXMgaGVyZQ==";
    let (mut socket, response) = request(client, upgrade)?;
    ensure!(response.starts_with("HTTP/1.1 101"), "{response}");
    chat(&mut socket)?;
    let (mut download, response) = request(client, "GET /big HTTP/1.1")?;
    ensure!(response.contains(&format!("Content-Length: {BIG}")), "{response}");
    let mut read = |bytes: u64| {
        Ok::<_, anyhow::Error>(
            std::io::copy(&mut (&mut download).take(bytes), &mut std::io::sink())? == bytes,
        )
    };
    ensure!(read(1 << 20)?);

    cluster.lab.link_down(cluster.node(2))?;
    cluster.kill_agent(2)?;
    ensure!(read(BIG - (1 << 20)).context("the download")?, "the download ends early");
    chat(&mut socket).context("the WebSocket")?;
    let (holder, _) = cluster.wait_moved(ip, 2, Instant::now())?;
    ensure!(is_banned()?);
    visit(&cluster.client)?;

    // The agents of workers learn from the manager's what the Swarm says about their nodes.
    cluster.docker(0, "node update --label-add zone=west n2")?;
    cluster.wait_for(1, "the zone", &["nodes"], |nodes| {
        nodes[1]["zone"] == "west" && nodes[0]["zone"] == ""
    })?;
    cluster.docker(0, &format!("node update --availability drain n{}", holder + 1))?;
    cluster.wait_address(1, ip, |row| row["moved"]["reason"] == "drain").map(drop)
}
