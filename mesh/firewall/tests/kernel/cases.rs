//! Rules of hardening guides and of common programs, as the real `nft` and iptables print them.

use anyhow::{Result, ensure};
use portolan_firewall::{Family, Firewall, Node};
use portolan_model::Protocol;

use crate::{
    generate::{docker_filter, docker_tables},
    host::{Host, LAST_PORT, node, probes},
};

/// Returns the way of the first client to TCP port 8080, after comparing it with the kernel.
fn way(host: &mut Host, back_end: Option<&str>, node: Node) -> Result<&'static str> {
    let has_docker = !node.containers.is_empty();
    let verdict =
        Firewall::new(host.with_exceptions(back_end, &node)?, node).verdict(Protocol::Tcp, 8080);
    let probe = probes(&[8080])[0];
    let passed = host.send(&[probe])?[0];
    let gated = verdict.gated.contains(probe.client);
    ensure!(!gated || !has_docker || passed.to_gate == passed.to_docker, "{passed:?}: {verdict:?}");
    let ways = [
        ("open", verdict.open.contains(probe.client)),
        ("dropped", verdict.dropped_early.contains(probe.client)),
        ("gate lets in", gated && passed.to_gate),
        ("gate drops", gated && !verdict.deciding.is_empty()),
        ("relay", verdict.relayed.contains(probe.client)),
    ];
    Ok(ways.into_iter().find(|(_, is)| *is).map_or("refused", |(way, _)| way))
}

#[test]
fn rules_of_nft_send_a_client_the_right_way() -> Result<()> {
    let mut host = Host::new("cases")?;
    let (early, forward, input) =
        ("prerouting priority -150", "forward priority 0", "input priority 0");
    let closed = "forward priority 0; policy drop";
    // The hook, the rules, and the way with Docker and without.
    for (hook, rules, with_docker, without) in [
        (early, "tcp flags & (fin|syn|rst|psh|ack|urg) == 0 drop", "open", "open"),
        (early, "fib saddr . iif oif eq 0 drop", "open", "open"),
        (early, "ip frag-off & 0x1fff != 0 drop; ct state invalid drop", "open", "open"),
        (early, "iifname @wan tcp dport 8080 drop", "gate drops", "gate drops"),
        (early, "ip saddr 198.51.100.7 tcp dport > 1024 drop", "dropped", "dropped"),
        (early, "ip ttl < 2 drop", "gate lets in", "gate lets in"),
        (early, "ip saddr @bans drop", "gate drops", "gate drops"),
        ("prerouting priority -150; policy drop", "", "dropped", "dropped"),
        ("prerouting priority 0", "fib daddr type != local tcp dport 8080 drop", "dropped", "open"),
        ("ingress device eth1 priority 0", "tcp dport 8080 drop", "gate lets in", "gate lets in"),
        (forward, "ip saddr != 192.0.2.7 ct state new drop", "refused", "refused"),
        (forward, "ip saddr @bans drop", "gate drops", "gate drops"),
        (forward, "ct count over 1000 drop", "gate lets in", "gate lets in"),
        (closed, "ct state established accept", "refused", "open"),
        // This is firewalld's `StrictForwardPorts`.
        (forward, "ct state established accept; ct status dnat reject", "refused", "open"),
        (closed, "ct status dnat accept", "open", "open"),
        (closed, "ip saddr @bans drop; oifname docker_gwbridge accept", "gate drops", "gate drops"),
        (closed, "iifname eth0 oifname docker_gwbridge accept", "gate lets in", "open"),
        (closed, "iifname != eth0 ip daddr 172.18.0.0/16 accept", "gate drops", "open"),
        (input, "meta l4proto 6 th dport 8080 drop", "refused", "refused"),
        (input, "tcp dport 8080 limit rate over 1000/second drop", "relay", "relay"),
    ] {
        for (has_docker, expected) in [(true, with_docker), (false, without)] {
            let docker = if has_docker { docker_tables() } else { String::new() };
            host.load_nft(&format!(
                "{docker}table inet user {{
                    set wan {{ type ifname; elements = {{ eth0 }}; }}
                    set bans {{ type ipv4_addr; flags dynamic; elements = {{ 198.51.100.7 }}; }}
                    chain never {{ add @bans {{ ip saddr }}; }}
                    chain own {{ type filter hook {hook}; udp dport {LAST_PORT} accept; {rules}\n }}
                }}\n"
            ))?;
            let way = way(&mut host, None, node(&["eth0", "eth1"], has_docker))?;
            ensure!(way == expected, "{hook}: {rules}, with Docker: {has_docker}: {way}");
        }
    }
    Ok(())
}

#[test]
fn limits_in_docker_user_go_through_the_gate() -> Result<()> {
    let ufw_docker = "-A DOCKER-USER -s 10.0.0.0/8 -j RETURN\n-A DOCKER-USER -p tcp --dport 80 -j ACCEPT\n\
                      -A DOCKER-USER -d 10.0.0.0/8 -p tcp --syn -j DROP\n-A DOCKER-USER -d 172.16.0.0/12 -p tcp --syn -j DROP\n";
    let tailscale = ":ts-forward - [0:0]\n-A FORWARD -j ts-forward\n-A ts-forward -i tailscale0 -j MARK --set-xmark 0x40000/0xff0000\n\
                     -A ts-forward -m mark --mark 0x40000/0xff0000 -j ACCEPT\n-A ts-forward -s 100.64.0.0/10 -o tailscale0 -j DROP\n\
                     -A ts-forward -o tailscale0 -j ACCEPT\n";
    let limit = "-A DOCKER-USER -p tcp -m connlimit --connlimit-above 1000 -j DROP\n";
    let rate = "-A DOCKER-USER -m hashlimit --hashlimit-above 1000/s --hashlimit-burst 99 --hashlimit-name x -j DROP\n";
    let routed = "-A DOCKER-USER -p tcp --dport 8080 -j ACCEPT\n";
    let mut host = Host::new("limits")?;
    host.load_nft("")?;
    // The rules, the way, and true if the relay could serve the client instead.
    for (lines, expected, can_ask) in [
        (limit.to_owned(), "gate lets in", true),
        (rate.to_owned(), "gate lets in", true),
        (format!("{limit}{routed}{ufw_docker}"), "gate lets in", true),
        (format!("{limit}{ufw_docker}"), "gate drops", true),
        (format!("{tailscale}{ufw_docker}"), "gate drops", false),
        (tailscale.to_owned(), "open", false),
        (format!("{tailscale}{limit}"), "gate lets in", true),
        ("-A DOCKER-USER -i eth1 -j DROP\n".to_owned(), "gate lets in", true),
    ] {
        let last = format!("-I FORWARD -p udp --dport {LAST_PORT} -j ACCEPT\nCOMMIT\n");
        host.load_iptables("iptables-nft", &(docker_filter(&lines) + &last))?;
        let node = node(&["eth0", "eth1"], true);
        let way = way(&mut host, Some("nft"), node.clone())?;
        let rules = host.rules(Some("nft"))?;
        let chains = rules.chains_before_docker("iptables-nft");
        ensure!(
            chains.contains(&"ts-forward".to_owned()) == lines.contains("ts-forward"),
            "{chains:?}"
        );
        let verdict = Firewall::new(rules, node).verdict(Protocol::Tcp, 8080);
        ensure!((way, verdict.relay_can_ask) == (expected, can_ask), "{lines}: {way}, {verdict:?}");
        ensure!(Family::V4.clients().less(&verdict.gated).is_empty(), "{lines}: {verdict:?}");
    }
    Ok(())
}
