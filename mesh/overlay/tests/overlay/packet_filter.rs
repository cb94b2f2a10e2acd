//! The packet filter against forged VXLAN packets.

use std::{
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_model::MacAddress;
use portolan_overlay::{Looks, Overlay};
use portolan_testbed::{Namespace, wait_until};

use crate::cluster::{Cluster, ip};

/// A VXLAN packet with a UDP datagram.
struct Tunnelled {
    /// The underlay address of the receiving node.
    node: &'static str,
    vni: u32,
    from: &'static str,
    to: &'static str,
    port: u8,
}

/// A packet to node 1's task on `ingress`.
const TO_TASK: Tunnelled =
    Tunnelled { node: "10.77.0.11", vni: 4096, from: "10.208.2.2", to: "10.208.1.2", port: 9 };

impl Tunnelled {
    fn bytes(&self) -> Vec<u8> {
        let mut packet = vec![0x08, 0, 0, 0];
        packet.extend((self.vni << 8).to_be_bytes());
        // The destination is the node's VXLAN link, the source is arbitrary.
        packet.extend(MacAddress::of_address(ip(self.node)).0);
        packet.extend([2; 6]);
        packet.extend([0x08, 0x00]);
        let mut header = vec![0x45, 0, 0, 32, 0, 0, 0, 0, 64, 17, 0, 0];
        header.extend(ip(self.from).octets());
        header.extend(ip(self.to).octets());
        let sum =
            header.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum::<u32>();
        let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        packet.extend(header);
        // Source port 1000, length 12, no checksum.
        packet.extend([3, 0xe8, 0, self.port, 0, 12, 0, 0]);
        packet.extend(b"evil");
        packet
    }

    fn send(&self, from: &Namespace, to: SocketAddr) -> Result<()> {
        from.enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(&self.bytes(), to)?))?;
        Ok(())
    }
}

fn send(from: &Namespace, to: SocketAddr) -> Result<()> {
    TO_TASK.send(from, to)
}

#[test]
fn vxlan_from_a_stranger_is_dropped_and_counted() -> Result<()> {
    let cluster = Cluster::new("ov", 2)?;
    cluster.reconcile()?;
    let task = cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?;
    let socket = task.enter(|| Ok(UdpSocket::bind("10.208.1.2:9")?))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    let node = cluster.nodes[0].at(4789);

    // The same packet from a member arrives, so it is well-formed.
    send(&cluster.nodes[1], node)?;
    let mut got = [0; 16];
    let (length, from) = socket.recv_from(&mut got)?;
    assert_eq!((&got[..length], from), (&b"evil"[..], "10.208.2.2:1000".parse()?));

    let stranger = cluster.lab.client("c1")?;
    send(&stranger, node)?;
    ensure!(socket.recv(&mut got).is_err(), "it went through");
    wait_until(Duration::from_secs(10), "it is counted", || {
        let counters = cluster.overlays[0].run(Overlay::counters);
        Ok((counters.non_member_packets == 1).then_some(()))
    })
}

/// A container's packets leave its node with the address of a member.
#[test]
fn a_container_does_not_get_into_the_tunnel() -> Result<()> {
    let cluster = Cluster::new("ov", 3)?;
    cluster.reconcile()?;
    let (near, far) = (
        cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?,
        cluster.task(2, "t2", &[("ingress", "10.208.2.2")])?,
    );
    let container = cluster.container(1)?;
    // A second address of the node, which no member knows.
    cluster.nodes[1].run("ip address add 10.77.0.52/24 dev eth0".split(' '))?;
    // The container's own address, and that of another member.
    for from in ["172.17.0.2", "10.77.0.13"] {
        let add = format!("ip address replace {from}/32 dev lo");
        container.run(add.split(' '))?;
        for (task, to, node, at) in [
            (&near, "10.208.1.2", "10.77.0.11", "10.77.0.11"),
            (&far, "10.208.2.2", "10.77.0.12", "10.77.0.12"),
            (&far, "10.208.2.2", "10.77.0.12", "10.77.0.52"),
        ] {
            let socket = task.enter(|| Ok(UdpSocket::bind((to, 9))?))?;
            socket.set_read_timeout(Some(Duration::from_millis(500)))?;
            let packet = Tunnelled { node, from: "10.208.3.2", to, ..TO_TASK };
            let sent = packet.bytes();
            container.enter(|| Ok(UdpSocket::bind((from, 0))?.send_to(&sent, (at, 4789))?))?;
            ensure!(socket.recv(&mut [0; 16]).is_err(), "{from} reaches {to} at {at}");
        }
    }
    Ok(())
}

#[test]
fn a_clients_address_that_no_program_took_is_dropped_and_counted() -> Result<()> {
    let cluster = Cluster::new("ov", 2)?;
    cluster.reconcile()?;
    let task = cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?;
    let socket = task.enter(|| Ok(UdpSocket::bind("10.208.1.2:9")?))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    // Only members' fast paths send packets with clients' addresses. The receiver's fast path takes them before the
    // filter, but this node has none.
    let by_client = Tunnelled { from: "198.51.100.7", ..TO_TASK };
    by_client.send(&cluster.nodes[1], cluster.nodes[0].at(4789))?;
    ensure!(socket.recv(&mut [0; 16]).is_err(), "it went through");
    wait_until(Duration::from_secs(10), "it is counted", || {
        let counters = cluster.overlays[0].run(Overlay::counters);
        Ok((counters.forged_source_packets == 1).then_some(()))
    })
}

#[test]
fn a_member_reaches_a_network_by_its_own_vni_alone() -> Result<()> {
    let mut cluster = Cluster::new("ov", 2)?;
    for (name, vni, third) in [("red", 5001, 1), ("blue", 5002, 2)] {
        cluster.add_network(name, vni, &format!("10.224.{third}.0/24"));
        for n in 1..=2 {
            cluster.slice(name, n, &format!("10.224.{third}.{}/28", 16 * n));
        }
    }
    cluster.vip("web", "red", "10.224.1.200");
    cluster.reconcile()?;
    let (node, member) = (&cluster.nodes[0], &cluster.nodes[1]);
    // Without the filter, the node would forward packets that match no rule of the overlay.
    node.run(["sysctl", "-qw", "net.ipv4.ip_forward=1"])?;
    let task = cluster.task(1, "r1", &[("red", "10.224.1.17")])?;
    // A task, the DNS server, and addresses that are closed to tasks.
    for (place, to, port) in [
        (&task, "10.224.1.17", 9),
        (&**node, "10.224.1.16", 53),
        (&**node, "10.224.1.16", 9),
        (&**node, "10.77.0.11", 53),
    ] {
        let socket = place.enter(|| Ok(UdpSocket::bind((to, port.into()))?))?;
        socket.set_read_timeout(Some(Duration::from_millis(300)))?;
        let arrives = |vni, from| -> Result<bool> {
            let packet = Tunnelled { vni, from, to, port, ..TO_TASK };
            packet.send(member, node.at(4789))?;
            Ok(socket.recv(&mut [0; 16]).is_ok())
        };
        let open = (to, port) != ("10.224.1.16", 9) && to != "10.77.0.11";
        ensure!(arrives(5001, "10.224.1.33")? == open, "{to}:{port}");
        // The VNI of another network, and VNIs that this node does not have.
        for vni in [5002, 7777, 0] {
            for from in ["10.224.1.33", "10.224.2.33"] {
                ensure!(!arrives(vni, from)?, "{to}:{port} by VNI {vni} from {from}");
            }
        }
    }
    wait_until(Duration::from_secs(10), "they are counted", || {
        let counters = cluster.overlays[0].run(Overlay::counters);
        // Misdirected: three packets to red's addresses with blue's VNI, and three to addresses that are closed to
        // tasks. Forged: four with blue's VNI and a source on red.
        let counted = (counters.misdirected_packets, counters.forged_source_packets);
        Ok((counted == (6, 4)).then_some(()))
    })
}

#[test]
fn packets_of_a_former_member_are_dropped() -> Result<()> {
    let mut cluster = Cluster::new("ov", 2)?;
    cluster.reconcile()?;
    let task = cluster.task(1, "t1", &[("ingress", "10.208.1.2")])?;
    let socket = task.enter(|| Ok(UdpSocket::bind("10.208.1.2:9")?))?;
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    let gone = crate::cluster::id(2);
    cluster.world.nodes.remove(&gone);
    cluster.view("ingress").slices.remove(&gone);
    cluster.world.synced = false;
    cluster.overlays[0].reconcile(&cluster.snapshot(1))?;
    send(&cluster.nodes[1], cluster.nodes[0].at(4789))?;
    let unsynced = socket.recv(&mut [0; 16]);
    ensure!(unsynced.is_ok(), "not synced, and yet it was removed");
    cluster.world.synced = true;
    cluster.overlays[0].reconcile(&cluster.snapshot(1))?;
    send(&cluster.nodes[1], cluster.nodes[0].at(4789))?;
    ensure!(socket.recv(&mut [0; 16]).is_err(), "it went through");
    Ok(())
}

#[test]
fn a_flush_of_the_rules_makes_a_look_at_the_node_due() -> Result<()> {
    let cluster = Cluster::new("ov", 1)?;
    cluster.reconcile()?;
    let node = &cluster.nodes[0];
    let mut looks = node.enter(|| Ok(Looks::with_filters()?))?;
    let mut are_due = || node.enter(|| Ok(looks.are_due()));
    wait_until(Duration::from_secs(15), "nothing changes", || Ok((!are_due()?).then_some(())))?;
    node.run(["nft", "flush", "ruleset"])?;
    ensure!(are_due()?, "the flush was not noticed");
    Ok(())
}

/// Returns the rules of a chain that concern the overlay, without counters, after the overlay has looked at them.
fn rules(cluster: &Cluster, chain: &str) -> Result<Vec<String>> {
    cluster.overlays[0].run(Overlay::node_network)?;
    let listing = cluster.nodes[0].run(["nft", "-s", &format!("list chain ip {chain}")])?.stdout;
    let rules = listing.lines().map(|line| line.trim().replace("counter ", ""));
    Ok(rules
        .filter(|line| ["\"pt", "jump", "10.0"].iter().any(|word| line.contains(word)))
        .collect())
}

#[test]
fn chains_that_drop_all_other_packets_get_exceptions() -> Result<()> {
    let forwarded = [
        r#"iifname "ptbr*" oifname "ptbr*" accept"#,
        r#"iifname "ptvx*" oifname "ptbr*" accept"#,
        r#"iifname "ptbr*" oifname "ptvx*" accept"#,
    ];
    let cluster = Cluster::new("ov", 1)?;
    let node = &cluster.nodes[0];
    // Earlier builds had other rules, and some in `DOCKER-USER`, which packets of containers pass first.
    node.run([
        "nft",
        r#"table ip filter {
  chain DOCKER-USER { iifname "pt*" oifname "pt*" counter accept; iifname "eth9" drop; }
  chain DOCKER-FORWARD { }
  chain FORWARD {
    type filter hook forward priority 0; policy drop;
    jump DOCKER-USER; jump DOCKER-FORWARD; iifname "eth8" accept;
  }
  chain INPUT { type filter hook input priority 0; policy accept; tcp dport 22 accept; reject; }
  chain OUTPUT { type filter hook output priority 0; policy drop; }
}"#,
    ])?;
    cluster.reconcile()?;
    let within = Duration::from_secs(15);
    wait_until(within, "the exceptions are there", || {
        let forward = rules(&cluster, "filter FORWARD")?;
        let [user, docker, ours @ ..] = forward.as_slice() else { return Ok(None) };
        ensure!(user.contains("DOCKER-USER") && docker.contains("DOCKER-FORWARD"), "{forward:?}");
        Ok((ours == forwarded).then_some(()))
    })?;
    ensure!(rules(&cluster, "filter DOCKER-USER")?.is_empty(), "the earlier rule is still there");
    for (chain, way) in [("filter INPUT", "iifname"), ("filter OUTPUT", "oifname")] {
        let expected = ["ptvx*", "ptbr*"].map(|link| format!("{way} \"{link}\" accept"));
        ensure!(rules(&cluster, chain)? == expected, "{:?}", rules(&cluster, chain)?);
    }
    // A rule that drops everything in Docker's chain needs an exception, too.
    node.run(["nft", "add rule ip filter DOCKER-USER drop"])?;
    wait_until(within, "the exception is there", || {
        Ok((rules(&cluster, "filter DOCKER-USER")? == forwarded).then_some(()))
    })?;
    // Some users drop all packets from private addresses. An exception behind such a rule would have no effect.
    node.run(["nft", "insert rule ip filter INPUT ip saddr 10.0.0.0/8 drop"])?;
    node.run([
        "nft",
        "table ip mangle { chain PREROUTING { type filter hook prerouting priority -150; ip saddr 10.0.0.0/8 drop; }; }",
    ])?;
    wait_until(within, "the exceptions come first", || {
        let is_first = |chain| -> Result<bool> { Ok(rules(&cluster, chain)?[0].contains("ptvx*")) };
        Ok((is_first("filter INPUT")? && is_first("mangle PREROUTING")?).then_some(()))
    })?;
    let cleaned = cluster.overlays[0].run(Overlay::clean);
    ensure!(cleaned.is_ok(), "{cleaned:?}");
    let left = node.run(["nft", "list", "ruleset"])?.stdout;
    ensure!(!left.contains("ptbr*") && !left.contains("pt*"), "{left}");
    Ok(())
}

#[test]
fn chains_of_legacy_iptables_get_exceptions() -> Result<()> {
    let cluster = Cluster::new("ov", 1)?;
    let node = &cluster.nodes[0];
    let iptables = |line: &str| -> Result<String> {
        Ok(node.run(["iptables-legacy"].into_iter().chain(line.split(' ')))?.stdout)
    };
    iptables("-P FORWARD DROP")?;
    iptables("-A INPUT -m comment --comment rest -j REJECT")?;
    iptables("-A OUTPUT -d 10.0.0.0/8 -j DROP")?;
    iptables("-t mangle -A PREROUTING -s 10.0.0.0/8 -j DROP")?;
    cluster.reconcile()?;
    for (chain, rule) in [
        ("FORWARD", "-A FORWARD -i ptbr+ -o ptvx+ -j ACCEPT"),
        ("INPUT", "-A INPUT -i ptbr+ -j ACCEPT"),
        ("OUTPUT", "-A OUTPUT -o ptbr+ -j ACCEPT"),
        ("PREROUTING -t mangle", "-A PREROUTING -i ptbr+ -j ACCEPT"),
    ] {
        wait_until(Duration::from_secs(15), "the exception is there", || {
            cluster.overlays[0].run(Overlay::node_network)?;
            Ok(iptables(&format!("-S {chain}"))?.contains(rule).then_some(()))
        })?;
    }
    let cleaned = cluster.overlays[0].run(Overlay::clean);
    ensure!(cleaned.is_ok(), "{cleaned:?}");
    ensure!(!iptables("-S")?.contains("ptbr+"));
    ensure!(!iptables("-t mangle -S")?.contains("ptbr+"));
    Ok(())
}

/// Earlier releases added their exceptions to the tables of `iptables-nft` with `nft`.
#[test]
fn the_gate_has_exceptions_behind_dockers_rules_while_its_link_exists() -> Result<()> {
    for back_end in ["nft", "legacy"] {
        let cluster = Cluster::new("ov", 1)?;
        let node = &cluster.nodes[0];
        let programs = ["ip", "ip6"].map(|ip| format!("{ip}tables-{back_end}"));
        let run =
            |program: &str, line: &str| node.run([program].into_iter().chain(line.split(' ')));
        for program in &programs {
            for line in [
                "-P FORWARD DROP",
                "-N DOCKER-USER",
                "-N DOCKER-FORWARD",
                "-A FORWARD -j DOCKER-USER",
                "-A FORWARD -j DOCKER-FORWARD",
                "-A FORWARD -i eth8 -j REJECT",
                "-A DOCKER-USER -p tcp -m connlimit --connlimit-above 9 -j DROP",
            ] {
                run(program, line)?;
            }
        }
        if back_end == "nft" {
            node.run([
                "nft",
                r#"insert rule ip filter DOCKER-USER iifname "pt*" oifname "pt*" counter accept"#,
            ])?;
            node.run([
                "nft",
                r#"add rule ip filter FORWARD iifname "ptbr*" oifname "ptvx*" counter accept"#,
            ])?;
        }
        cluster.reconcile()?;
        let become_rules = |expected: &[&str]| {
            wait_until(Duration::from_secs(15), format!("the rules are {expected:?}"), || {
                cluster.overlays[0].run(Overlay::node_network)?;
                for program in &programs {
                    let listed = run(program, "-S")?.stdout;
                    let lines = listed.lines().filter(|line| {
                        line.contains("ptg0") || line.contains("-j DOCKER") || line.contains("eth8")
                    });
                    ensure!(
                        lines
                            .map(|line| line.split(" --").next().unwrap_or(line))
                            .eq(expected.iter().copied()),
                        "{listed}"
                    );
                }
                Ok(Some(()))
            })
        };
        let [user, docker, last] = [
            "-A FORWARD -j DOCKER-USER",
            "-A FORWARD -j DOCKER-FORWARD",
            "-A FORWARD -i eth8 -j REJECT",
        ];
        run("ip", "link add ptg0 type veth peer name ptg1")?;
        let (replies, requests) = ("-A FORWARD -i ptg0 -j ACCEPT", "-A FORWARD -o ptg0 -j ACCEPT");
        become_rules(&[replies, user, docker, requests, last])?;
        run("ip", "link delete ptg0")?;
        become_rules(&[user, docker, last])?;
        let cleaned = cluster.overlays[0].run(Overlay::clean);
        let left = run(&programs[0], "-S")?.stdout;
        ensure!(cleaned.is_ok() && !left.contains(" pt"), "{cleaned:?}: {left}");
    }
    Ok(())
}

#[test]
fn the_fingerprint_follows_legacy_rules_and_ignores_their_counters() -> Result<()> {
    let cluster = Cluster::new("ov", 1)?;
    let node = &cluster.nodes[0];
    let fingerprint = || cluster.overlays[0].run(|_| portolan_netfilter::fingerprint());
    for (program, own) in [("iptables-legacy", "127.0.0.1"), ("ip6tables-legacy", "::1")] {
        // The last two changes leave the table's size as it is.
        for change in
            ["-A INPUT -p udp --dport 8", "-R INPUT 1 -p udp --dport 9", "-P FORWARD DROP"]
        {
            let before = fingerprint()?;
            node.run([program].into_iter().chain(change.split(' ')))?;
            let after = fingerprint()?;
            ensure!(after != before, "{program} {change}");
            node.enter(|| Ok(UdpSocket::bind((own, 0))?.send_to(b"counted", (own, 9))?))?;
            ensure!(fingerprint()? == after, "a packet after {program} {change}");
        }
    }
    Ok(())
}

/// firewalld can own its table. Then no other program may change it.
#[test]
fn a_firewall_that_refuses_an_exception_is_named() -> Result<()> {
    let cluster = Cluster::new("ov", 1)?;
    cluster.reconcile()?;
    let node = &cluster.nodes[0];
    let mut firewall = node.command("sh");
    firewall.args([
        "-c",
        "(echo 'add table inet fw { flags owner; }'
          echo 'add chain inet fw INPUT { type filter hook input priority 0; policy drop; }'
          sleep 1000) | nft -i",
    ]);
    let firewall = node.spawn(&mut firewall)?;
    let told = || {
        cluster.overlays[0].run(|overlay| {
            overlay.node_network().unwrap();
            overlay.problems().iter().any(|problem| problem.contains("inet fw INPUT"))
        })
    };
    let within = Duration::from_secs(15);
    wait_until(within, "it is told", || Ok(told().then_some(())))?;
    drop(firewall);
    wait_until(within, "it is not told", || Ok((!told()).then_some(())))
}
