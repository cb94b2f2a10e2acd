//! Clients whose packets have to pass the kernel keep their address.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task, allow_lists,
    answers::addresses_seen,
    links::{self, imitate_docker, run, vpn},
    stream::{datagram_echoes, echo_servers, echoes, is_echoed, tcp_from, udp_from},
};
use portolan_testbed::{Protocol, Signal, http_get, wait_until};

const STACK: &str = "
services:
  web: {ports: ['8080:80', '8080:80/udp'], x-portolan: {ipv6: true}}
  echo: {ports: ['7007:7', '7007:7/udp'], x-portolan: {ipv6: true}}
";
const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
/// Only the kernel can apply this rule. It drops nothing.
pub(crate) const UNKNOWN_RULE: &str = "-A DOCKER-USER -m mark --mark 0x7 -j DROP";

/// Starts two nodes. Clients connect to the first one, which is like a node of Docker. The tasks are on `node`.
pub(crate) fn started(node: usize) -> Result<(Cluster, [Task; 2])> {
    let mut cluster = Cluster::start("gate", Options::nodes(2).plane(Plane::Ebpf))?;
    imitate_docker(cluster.node(0))?;
    cluster.apply(0, STACK)?;
    let tasks = [cluster.whoami("web", node, "web")?, cluster.task("echo", node, "echo")?];
    echo_servers(&tasks[1].netns, 7)?;
    cluster.wait_served("web", 1)?;
    cluster.wait_served("echo", 1)?;
    Ok((cluster, tasks))
}

pub(crate) fn both_versions(cluster: &Cluster, port: u16) -> [SocketAddr; 2] {
    [cluster.node(0).at(port), cluster.node(0).at_v6(port)]
}

/// Changes the rules of the first node, for IPv4 and IPv6.
pub(crate) fn iptables(cluster: &Cluster, rule: &str) -> Result<()> {
    run(cluster.node(0), &[&format!("iptables-nft {rule}"), &format!("ip6tables-nft {rule}")])
}

fn is_closed(cluster: &Cluster, to: SocketAddr) -> Result<bool> {
    Ok(!cluster.client.output(["curl", "-sm1", &format!("http://{to}/")])?.status.success())
}

pub(crate) fn all_take_gate(cluster: &Cluster) -> Result<()> {
    for to in both_versions(cluster, 8080) {
        PROTOCOLS.iter().try_for_each(|protocol| cluster.takes_gate(to, *protocol))?;
    }
    Ok(())
}

#[test]
fn the_kernel_applies_bans_and_limits_and_the_task_sees_the_client() -> Result<()> {
    for node in [0, 1] {
        let (cluster, _tasks) = started(node)?;
        let (n1, client) = (cluster.node(0), cluster.client.ipv4());
        cluster.ask(n1.at(8080), Protocol::Tcp)?;
        ensure!(cluster.counter(0, "gate_flow")? == 0, "no rule needs the gate");
        run(n1, &["ipset create banned hash:ip"])?;
        run(n1, &["iptables-nft -A DOCKER-USER -m set --match-set banned src -j DROP"])?;
        let limit = "-p tcp --syn --dport 7007 -m connlimit --connlimit-above 2 -j REJECT";
        iptables(&cluster, &format!("-A DOCKER-USER {limit}"))?;
        iptables(&cluster, UNKNOWN_RULE)?;
        all_take_gate(&cluster)?;
        // The agent does not see this change.
        run(n1, &[&format!("ipset add banned {client}")])?;
        ensure!(is_closed(&cluster, n1.at(8080))?, "the ban has no effect");
        run(n1, &["ipset flush banned"])?;
        for to in both_versions(&cluster, 7007) {
            let held = [tcp_from(&cluster.client, 0, to)?, tcp_from(&cluster.client, 0, to)?];
            held.iter().try_for_each(|stream| echoes(stream, 300_000))?;
            ensure!(tcp_from(&cluster.client, 0, to).is_err(), "{to}: the limit has no effect");
            let socket = udp_from(&cluster.client, 0, to)?;
            [5, 1450, 4000].iter().try_for_each(|size| datagram_echoes(&socket, *size))?;
        }
    }
    Ok(())
}

#[test]
fn the_kernel_applies_bans_and_limits_of_input_and_the_task_sees_the_client() -> Result<()> {
    let (mut cluster, _tasks) = started(1)?;
    let _vpn = vpn(&cluster)?;
    let (n1, client) = (cluster.node(0), cluster.client.ipv4());
    run(n1, &["ipset create banned hash:ip"])?;
    let ban = "-p tcp -m multiport --dports 8080,7007 -m set --match-set banned src -j REJECT";
    run(n1, &[&format!("iptables-nft -A INPUT {ban}")])?;
    for rule in [
        "-A OUTPUT ! -o ptg0 -j ACCEPT",
        "-P OUTPUT DROP",
        "-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT",
        "-A INPUT -p tcp --dport 7007 -m connlimit --connlimit-above 2 -j REJECT",
        "-A INPUT -p udp --dport 7007 -m limit --limit 1/hour --limit-burst 2 -j ACCEPT",
        "-A INPUT -p udp --dport 7007 -j DROP",
        "-A INPUT -p tcp --dport 8080 -m mark --mark 0x7 -j DROP",
        "-A INPUT -p udp --dport 8080 -m mark --mark 0x7 -j DROP",
    ] {
        iptables(&cluster, rule)?;
    }
    all_take_gate(&cluster)?;
    for protocol in PROTOCOLS {
        cluster.takes_gate("100.64.0.11:8080".parse()?, protocol)?;
    }
    let status = cluster.cli(0, &["status"])?;
    ensure!(status.contains("use the gate") && !status.contains("hidden from tasks"), "{status}");
    run(n1, &[&format!("ipset add banned {client}")])?;
    ensure!(is_closed(&cluster, n1.at(8080))?, "the ban has no effect");
    run(n1, &["ipset flush banned"])?;
    iptables(&cluster, "-C OUTPUT -o ptg0 -j ACCEPT")?;
    let answered = |to, size| -> Result<_> {
        let socket = udp_from(&cluster.client, 0, to)?;
        socket.send(&vec![0; size])?;
        Ok(socket.recv(&mut [0]).is_ok().then_some(socket))
    };
    let before = cluster.counter(0, "gate_flow")?;
    for to in both_versions(&cluster, 7007) {
        let held = [tcp_from(&cluster.client, 0, to)?, tcp_from(&cluster.client, 0, to)?];
        held.iter().try_for_each(|stream| echoes(stream, 300_000))?;
        ensure!(tcp_from(&cluster.client, 0, to).is_err(), "{to}: the limit has no effect");
        // Each flow counts once, and its first datagram is not lost.
        for size in [5, 1300] {
            datagram_echoes(&answered(to, size)?.context("no answer")?, 4000)?;
        }
        ensure!(answered(to, 5)?.is_none(), "{to}: the limit has no effect");
    }
    ensure!(cluster.counter(0, "gate_flow")? == before + 8);
    cluster.cli(0, &["leave", "--clean"])?;
    cluster.agent(0)?.wait(PATIENCE)?;
    let left = cluster.node(0).run(["nft", "list", "ruleset"])?.stdout;
    ensure!(!left.contains("name \"ptg") && !left.contains("portolan"), "{left}");
    Ok(())
}

#[test]
fn the_node_tells_which_way_a_client_takes_and_where_its_address_is_hidden() -> Result<()> {
    let (cluster, _tasks) = started(1)?;
    let (n1, client) = (cluster.node(0), cluster.client.ipv4().to_string());
    let says = |args: &[&str], text: &str| {
        wait_until(PATIENCE, format!("{args:?} says {text}"), || {
            let said = cluster.cli(0, args)?;
            ensure!(said.contains(text), "{said}");
            Ok(Some(said))
        })
    };
    let hidden = || cluster.metric(0, "portolan_hidden_client_addresses", &["service=\"web\""]);
    iptables(&cluster, UNKNOWN_RULE)?;
    let status = says(&["status"], "use the gate")?;
    ensure!(!status.contains("hidden from tasks") && hidden()? < 1.0, "{status}");
    says(&["explain", &client], "*:8080/udp through the firewall and the gate")?;
    // This rule decides on each packet, and the gate's packets do not pass its chain.
    let limit = "INPUT -p tcp -m tcp --dport 7007 -m mark --mark 0x9 -j DROP";
    iptables(&cluster, &format!("-A {limit}"))?;
    says(
        &["status"],
        &format!("only the relay can serve clients that may match the rule `{limit}`"),
    )?;
    n1.set_sysctl("net.ipv4.conf.eth0.forwarding", "0")?;
    says(
        &["status"],
        "*:8080/udp: the kernel does not forward packets to the gate; sysctl net.ipv4.conf.eth0.forwarding=1",
    )?;
    ensure!(hidden()? > 1.0);
    wait_until(PATIENCE, "the relay serves", || {
        let [client, seen] = addresses_seen(&cluster.client, n1.at(8080), Protocol::Tcp)?;
        Ok((client != seen).then_some(()))
    })?;
    says(&["explain", &client], "tasks do not see its address").map(drop)
}

#[test]
fn a_client_on_a_vpn_link_keeps_its_address_although_the_vpn_masquerades() -> Result<()> {
    let (cluster, _tasks) = started(1)?;
    let _vpn = vpn(&cluster)?;
    // The rules of Tailscale.
    for rule in [
        "-N ts-forward",
        "-I FORWARD -j ts-forward",
        "-A ts-forward -i vpn0 -j MARK --set-xmark 0x40000/0xff0000",
        "-A ts-forward -m mark --mark 0x40000/0xff0000 -j ACCEPT",
        "-t nat -A POSTROUTING -m mark --mark 0x40000/0xff0000 -j MASQUERADE",
    ] {
        iptables(&cluster, rule)?;
    }
    for protocol in PROTOCOLS {
        cluster.takes_gate("100.64.0.11:8080".parse()?, protocol)?;
    }
    echoes(&tcp_from(&cluster.client, 0, "100.64.0.11:7007".parse()?)?, 300_000)
}

#[test]
fn a_flow_goes_on_whatever_becomes_of_the_rules_and_the_agent() -> Result<()> {
    let (mut cluster, tasks) = started(1)?;
    let to = cluster.node(0).at(7007);
    let direct = tcp_from(&cluster.client, 0, to)?;
    iptables(&cluster, UNKNOWN_RULE)?;
    all_take_gate(&cluster)?;
    let gated = tcp_from(&cluster.client, 0, to)?;
    let both_work = || [&direct, &gated].into_iter().try_for_each(|stream| echoes(stream, 5));
    both_work()?;
    cluster.kill_agent(0)?;
    both_work()?;
    cluster.ask(cluster.node(0).at(8080), Protocol::Tcp)?;
    iptables(&cluster, "-F DOCKER-USER")?;
    cluster.start_agent(0)?;
    wait_until(PATIENCE, "new flows need no gate", || {
        let before = cluster.counter(0, "gate_flow")?;
        cluster.wait_served("web", 1)?;
        cluster.ask(cluster.node(0).at(8080), Protocol::Tcp)?;
        Ok((cluster.counter(0, "gate_flow")? == before).then_some(()))
    })?;
    both_work()?;
    // The client learns the end of its task without sending anything.
    let [_, echo] = tasks;
    cluster.cli(1, &["task", "rm", &echo.id])?;
    gated.set_read_timeout(Some(PATIENCE))?;
    let error = gated.peek(&mut [0]).err().map(|error| error.kind());
    ensure!(error == Some(std::io::ErrorKind::ConnectionReset), "{error:?}");
    Ok(())
}

#[test]
fn the_gate_lets_in_nobody_whom_the_service_or_a_rule_for_the_port_keeps_out() -> Result<()> {
    let (cluster, _tasks) = started(1)?;
    let (n1, client) = (cluster.node(0), &cluster.client);
    iptables(&cluster, UNKNOWN_RULE)?;
    all_take_gate(&cluster)?;
    // Nobody can dial the addresses behind the gate.
    let v4 = format!("ip route add 10.208.0.0/24 via {}", n1.ipv4());
    run(client, &[&v4, &format!("ip route add fd70:6f72:746f::/48 via {}", n1.ipv6())])?;
    for to in ["10.208.0.64:8080", "[fd70:6f72:746f:10::ad0:40]:8080"] {
        let to: SocketAddr = to.parse()?;
        let route = n1.run(["ip", "route", "get", &to.ip().to_string()])?.stdout;
        ensure!(route.contains("ptg0") && is_closed(&cluster, to)?, "{to}: {route}");
    }
    let closes = |what: &str| {
        wait_until(PATIENCE, what, || {
            let [v4, v6] = both_versions(&cluster, 8080);
            Ok((is_closed(&cluster, v4)? && is_closed(&cluster, v6)?).then_some(()))
        })
    };
    iptables(&cluster, "-A INPUT -p tcp --dport 8080 -j DROP")?;
    closes("the rule closes the port")?;
    iptables(&cluster, "-D INPUT -p tcp --dport 8080 -j DROP")?;
    all_take_gate(&cluster)?;
    cluster.apply(0, &STACK.replace("ipv6: true", "ipv6: true, allow: [192.0.2.0/24]"))?;
    closes("the list closes the port")
}

#[test]
fn datagrams_leave_the_gate_when_the_relay_gets_their_port() -> Result<()> {
    let (mut cluster, _tasks) = started(1)?;
    iptables(&cluster, UNKNOWN_RULE)?;
    all_take_gate(&cluster)?;
    let [v4, v6] = both_versions(&cluster, 7007).map(|to| udp_from(&cluster.client, 0, to));
    let sockets = [v4?, v6?];
    let all_work = || sockets.iter().try_for_each(|socket| datagram_echoes(socket, 5));
    all_work()?;
    cluster.apply(0, &STACK.replace("ipv6: true", "ipv6: true, plane: relay"))?;
    cluster.wait_for(0, "the relay has the ports", &["status"], |status| {
        let mut rows = status["ports"].as_array().into_iter().flatten();
        rows.all(|row| row["plane"] == "relay")
    })?;
    all_work()?;
    cluster.cli(0, &["leave", "--clean"])?;
    cluster.agent(0)?.wait(PATIENCE)?;
    let left = cluster.node(0).run(["sh", "-c", "ip link; nft list ruleset"])?.stdout;
    ensure!(!left.contains("ptg") && !left.contains("portolan"), "{left}");
    Ok(())
}

#[test]
fn the_gate_lasts_as_long_as_the_lease_and_then_gives_way_to_a_listener() -> Result<()> {
    let (mut cluster, _tasks) = started(1)?;
    iptables(&cluster, UNKNOWN_RULE)?;
    all_take_gate(&cluster)?;
    // A reload of the firewall removes the table.
    run(cluster.node(0), &["nft delete table inet portolan_gate"])?;
    all_take_gate(&cluster)?;
    let lease = "set inet portolan_gate lease";
    run(cluster.node(0), &[&format!("nft flush {lease}")])?;
    wait_until(PATIENCE, "the agent renews the lease", || {
        let listed = cluster.node(0).run(format!("nft list {lease}").split(' '))?.stdout;
        Ok(listed.contains("expires").then_some(()))
    })?;
    cluster.agent(0)?.signal(Signal::QUIT)?;
    cluster.agent(0)?.wait(PATIENCE)?;
    let _listener = portolan_e2e::stream::listen(cluster.node(0), 7007)?;
    let (web, echo) = (cluster.node(0).at(8080), cluster.node(0).at(7007));
    echoes(&tcp_from(&cluster.client, 0, echo)?, 5)?;
    run(cluster.node(0), &[&format!("nft flush {lease}")])?;
    let taken = tcp_from(&cluster.client, 0, echo)?;
    taken.set_read_timeout(Some(Duration::from_millis(500)))?;
    ensure!(echoes(&taken, 5).is_err(), "the gate still takes the listener's port");
    cluster.ask(web, Protocol::Tcp).map(drop)
}

/// This kernel may lack ESP, so `kernels::encryption::ipsec_clients` has the real clients.
#[test]
fn an_ipsec_tunnel_opens_the_gate_on_a_node_without_containers() -> Result<()> {
    let mut cluster = Cluster::prepare("gate", Options::nodes(1).plane(Plane::Ebpf))?;
    let policy = |direction: &str| {
        format!(
            "ip xfrm policy add src 198.18.0.0/16 dir {direction} tmpl src 10.77.0.99 dst 10.77.0.11 proto esp mode tunnel"
        )
    };
    cluster.node(0).set_sysctl("net.ipv4.ip_forward", "1")?;
    run(cluster.node(0), &[&policy("in")])?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web", 0, "web")?;
    cluster.wait_served("web", 1)?;
    let n1 = cluster.node(0);
    let has_gate = || {
        let listed = n1.output(["nft", "list table inet portolan_gate"])?;
        anyhow::Ok(listed.stdout.contains("8080"))
    };
    ensure!(!has_gate()?, "the gate takes clients that the kernel would not forward");

    run(n1, &[&policy("fwd")])?;

    wait_until(PATIENCE, "the gate has the port", || Ok(has_gate()?.then_some(())))?;
    cluster.ask(n1.at(8080), Protocol::Tcp)?;
    ensure!(cluster.counter(0, "gate_flow")? == 0, "a client without IPsec takes the gate");
    Ok(())
}

#[test]
fn a_limit_that_the_relay_cannot_apply_is_reported_until_it_is_moved() -> Result<()> {
    let stack = "services: {fast: {ports: ['8080:80']}, slow: {ports: ['8081:80'], x-portolan: {plane: relay}}}";
    let mut cluster = Cluster::with_stack("limit", Options::nodes(1).plane(Plane::Ebpf), stack)?;
    let _tasks = [cluster.whoami("fast", 0, "fast")?, cluster.whoami("slow", 0, "slow")?];
    cluster.wait_served("fast", 1)?;
    cluster.wait_healthy_everywhere("slow", 1)?;
    let node = cluster.node(0);
    links::forward(node)?;
    let limit_at = |hook: &str| {
        let rule = "tcp dport 8080-8081 ct state new limit rate over 1000/second drop";
        let chain =
            format!("chain limit_clients {{ type filter hook {hook} priority -150; {rule}; }}");
        links::nft(
            node,
            &format!("add table inet own; delete table inet own; table inet own {{ {chain}; }}"),
        )
    };

    limit_at("forward")?;
    cluster.wait_problem(0, "8081/tcp: all clients that may match")?;
    ensure!(is_closed(&cluster, node.at(8081))?);
    wait_until(PATIENCE, "the gate serves", || {
        cluster.takes_gate(node.at(8080), Protocol::Tcp).map(Some)
    })?;
    wait_until(PATIENCE, "the gate's IPv4 clients raise no problem", || {
        let findings = cluster.findings(0)?.join("\n");
        ensure!(!findings.contains("8080/tcp: all clients"), "{findings}");
        Ok(Some(()))
    })?;

    limit_at("prerouting")?;
    cluster.wait_no_problem(0)?;
    for to in [8080, 8081].into_iter().flat_map(|port| both_versions(&cluster, port)) {
        wait_until(PATIENCE, format!("{to} answers"), || {
            http_get(&cluster.client, &to.to_string()).map(Some)
        })?;
    }
    Ok(())
}

#[test]
fn the_gate_applies_a_named_list_and_has_it_once() -> Result<()> {
    let (cluster, _tasks) = started(1)?;
    let (n1, stranger) = (cluster.node(0), cluster.lab.client("c2")?);
    let stack = STACK.replacen("ipv6: true}", "ipv6: true, allow: '@cdn, 192.0.2.1'}", 1).replacen(
        "ipv6: true}",
        &format!("ipv6: true, allow: '@cdn, {}'}}", stranger.ipv4()),
        1,
    );
    cluster.apply(0, &stack)?;
    iptables(&cluster, UNKNOWN_RULE)?;
    // This gives one port a verdict of its own.
    iptables(&cluster, "-A DOCKER-USER -p tcp --dport 7007 -j RETURN")?;
    let clients = [&cluster.client.ipv4() as &dyn ToString, &cluster.client.ipv6()];
    cluster.allow(1, "cdn", &allow_lists::text(&clients, 1000))?;

    all_take_gate(&cluster)?;
    ensure!(is_echoed(&stranger, n1.at(7007)) && is_echoed(&cluster.client, n1.at(7007)));
    ensure!(cluster.ask_from(&stranger, n1.at(8080), Protocol::Tcp).is_err());
    let table =
        || Ok::<_, anyhow::Error>(n1.run(["nft", "-a", "list table inet portolan_gate"])?.stdout);
    let before = table()?;
    ensure!(before.matches("100.64.0.13,").count() == 1, "{before}");

    // Other rules leave the list's set as it is, with its handle.
    let set = before.lines().find(|line| line.contains("set clients_")).context("no set")?;
    cluster.apply(0, "services: {echo: {ports: ['7008:7']}}")?;
    wait_until(PATIENCE, "the gate has the port", || {
        Ok(table()?.contains("dport 7008").then_some(()))
    })?;
    ensure!(table()?.contains(set));
    all_take_gate(&cluster)?;

    // Without the unknown rule, only containers need the gate.
    iptables(&cluster, "-F DOCKER-USER")?;
    wait_until(PATIENCE, "the list goes", || {
        Ok((!table()?.contains("100.64.0.13,")).then_some(()))
    })?;
    cluster.ask(n1.at(8080), Protocol::Tcp)?;

    cluster.allow(1, "cdn", &allow_lists::text(&[], 1000))?;
    ensure!(is_closed(&cluster, n1.at(8080))? && is_echoed(&stranger, n1.at(7008)));
    Ok(())
}
