//! Everyday rules mean for a published port what they mean for a port that the kernel forwards as Docker would.
//! `mesh/firewall/tests` compares the two for random rules, without an agent.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    links::{imitate_docker, nft, on_bridge, run},
    on_both_planes,
    stream::echo_servers,
};
use portolan_testbed::wait_until;

on_both_planes! {
    rules_of_hardening_guides_close_what_they_close_for_docker,
}

/// Each rule with its hook, and true if it closes the port.
const RULES: [(&str, &str, bool); 10] = [
    ("prerouting priority -150", "tcp flags & (fin|syn|rst|psh|ack|urg) == 0 drop", false),
    ("prerouting priority -150", "fib saddr . iif oif eq 0 drop", false),
    ("prerouting priority -150", "iifname @wan tcp dport { 8080, 9090 } drop", true),
    ("prerouting priority -150", "ip saddr 10.77.0.101 tcp dport > 1024 drop", true),
    ("prerouting priority -150", "ip ttl < 2 drop", false),
    ("prerouting priority -150", "ip saddr 10.77.0.101 ip ttl > 2 drop", true),
    ("forward priority 0", "iifname eth0 ip saddr != 192.0.2.7 ct state new drop", true),
    ("forward priority 0", "policy drop; ct state established accept", true),
    ("forward priority 0", "policy drop; ct status dnat accept", false),
    (
        "forward priority 0",
        "policy drop; iifname docker_gwbridge accept; oifname docker_gwbridge accept",
        false,
    ),
];

fn rules_of_hardening_guides_close_what_they_close_for_docker(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::with_stack(
        "rules",
        Options::nodes(1).plane(plane),
        "services: {web: {ports: ['8080:80', '1000:80']}}",
    )?;
    let (task, container) = (cluster.task("web", 0, "web")?, cluster.lab.task("docker")?);
    let node = cluster.node(0);
    imitate_docker(node)?;
    on_bridge(node, &container, 2)?;
    run(
        node,
        &["iptables-nft -t nat -A PREROUTING -p tcp --dport 9090 -j DNAT --to 172.18.0.2:80"],
    )?;
    [&task.netns, &container].into_iter().try_for_each(|inside| echo_servers(inside, 80))?;
    cluster.wait_served("web", 1)?;
    let is_closed = |port: u16| {
        let line = format!("echo x | socat -t1 - TCP:{},connect-timeout=1 | grep x", node.at(port));
        anyhow::Ok(!cluster.client.output(["sh", "-c", &line])?.status.success())
    };
    let is_read = |expected: bool| {
        cluster.wait_for(0, "the agent has read the rules", &["status"], |status| {
            status["ports"].to_string().contains("inet own ") == expected
        })
    };
    for (hook, rule, closes) in RULES {
        // The second chain closes another port, so the status names the table once the agent has read it.
        nft(
            node,
            &format!(
                "table inet own {{
                set wan {{ type ifname; elements = {{ eth0 }}; }}
                chain tested {{ type filter hook {hook}; {rule}; }}
                chain marker {{ type filter hook input priority 0; tcp dport 1000 drop; }}\n}}\n"
            ),
        )?;
        is_read(true)?;
        ensure!(is_closed(9090)? == closes, "the kernel differs: {rule}");
        wait_until(PATIENCE, rule, || Ok((is_closed(8080)? == closes).then_some(())))?;
        run(node, &["nft delete table inet own"])?;
        is_read(false)?;
    }
    Ok(())
}
