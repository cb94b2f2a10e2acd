//! Generates rule sets. Conditions that only the kernel can check give the same answer for all packets of a client.

use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};

use crate::host::LAST_PORT;

/// The chains of Docker 28 for a Swarm with all ports published, and the lines of a test in the middle.
pub(crate) fn docker_filter(lines: &str) -> String {
    format!(
        "*filter\n:FORWARD DROP [0:0]\n:DOCKER - [0:0]\n:DOCKER-FORWARD - [0:0]\n:DOCKER-USER - [0:0]\n{lines}\
         -A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD\n\
         -A DOCKER-FORWARD -o docker_gwbridge -j DOCKER\n-A DOCKER-FORWARD -i docker_gwbridge -j ACCEPT\n\
         -A DOCKER -m conntrack --ctstate DNAT -j ACCEPT\n-A DOCKER ! -i docker_gwbridge -o docker_gwbridge -j DROP\n"
    )
}

/// The table of Docker 29, if it uses nftables.
pub(crate) fn docker_tables() -> String {
    let table = |family| {
        format!(
            "table {family} docker-bridges {{
                chain published {{ ct status dnat accept; drop; }}
                map jumps {{ type ifname : verdict; elements = {{ docker_gwbridge : jump published }}; }}
                chain filter-FORWARD {{ type filter hook forward priority 0; oifname vmap @jumps; }}
            }}\n"
        )
    };
    table("ip") + &table("ip6")
}

/// Groups of conditions, separated by `;`. A rule has at most one of each group. `NOT` stands for a negation or nothing.
const NFT: [&str; 7] = [
    "ip saddr NOT 198.51.100.0/25; ip saddr NOT { 10.0.0.0/8, 203.0.113.7 }; ip saddr NOT @four; ip6 saddr NOT @six;\
     ip6 saddr NOT 2001:db8:a::/48; ip saddr NOT 198.51.100.1-198.51.100.9; ip saddr & 255.0.0.255 == 198.0.0.7;\
     ip saddr > 198.51.100.7; ip saddr NOT @seen; ip saddr NOT @empty; meta nfproto NOT ipv6; meta protocol ip;\
     ip saddr . th dport NOT @pairs; iifname . ip saddr { eth0 . 10.1.0.7, eth1 . 203.0.113.7 }",
    "tcp dport NOT 8080; udp dport NOT { 80, 8080 }; tcp dport > 1024; udp dport < 8080; th dport >= 8080; tcp dport <= 80;\
     th dport NOT 1-1000; tcp dport NOT @ports; meta l4proto NOT 6; meta l4proto { udp, sctp }; tcp dport & 16 == 16;\
     meta l4proto . th dport { tcp . 80, udp . 8080 }; tcp flags & (fin|syn|rst|psh|ack|urg) == 0; tcp flags syn;\
     tcp flags NOT syn / fin,syn,rst,ack; tcp flags != syn; tcp flags & (syn|ack) == syn|ack; tcp flags ! fin,rst;\
     tcp option maxseg size NOT 1-535; meta l4proto tcp ct original proto-dst NOT 8080",
    "iifname NOT eth0; iifname NOT \"eth*\"; iifname NOT @wan; iif NOT eth1; iifname NOT { eth1, wg0 }",
    "oifname NOT docker_gwbridge; oifname NOT \"docker*\"; oifname NOT eth0; fib daddr type NOT local; fib saddr . iif oif 0;\
     fib saddr . iif oif exists; fib saddr . iif oif missing; fib saddr type NOT unicast",
    "ct state NOT new; ct state established,related; ct state NOT { new, untracked }; ct state invalid; ct status dnat;\
     ct status & dnat == 0; ct status != dnat; ct direction NOT reply; meta pkttype NOT host",
    "ip daddr NOT 192.0.2.1; ip daddr NOT 172.16.0.0/12; ip daddr NOT { 10.0.0.0/8, 172.16.0.0/12 }; ip6 daddr NOT fc00::/7;\
     ct original ip daddr NOT 192.0.2.1; ip frag-off & 0x1fff != 0",
    "meta mark NOT 0; ip ttl < 2; ip6 hoplimit > 2; limit rate 100000/second burst 10000 packets; ct count over 100000;\
     update @seen { ip saddr limit rate over 100000/second burst 10000 packets }; log; meta mark set 0",
];
const NFT_SETS: &str = "set four { type ipv4_addr; flags interval; elements = { 198.51.100.128/25, 10.1.0.7 }; }
set six { type ipv6_addr; elements = { 2001:db8:a::7 }; }
set seen { type ipv4_addr; flags dynamic; elements = { 198.51.100.7 }; }
set empty { type ipv4_addr; }
set wan { type ifname; elements = { eth0 }; }
set ports { type inet_service; flags interval; elements = { 8000-8999 }; }
set pairs { type ipv4_addr . inet_service; elements = { 198.51.100.7 . 80, 10.1.0.7 . 80, 10.1.0.7 . 8080 }; }
";
const NFT_VERDICTS: &str = "drop; drop; drop; reject; reject with icmpx admin-prohibited; accept; accept; return; jump NEXT; jump NEXT; goto NEXT;\
     th dport vmap { 80 : drop, 8080 : jump NEXT }; iifname vmap { eth0 : goto NEXT, eth1 : accept };\
     ct state vmap { invalid : drop, established : accept, new : continue }; notrack";

/// The same for iptables. `A|B` stands for `A` in IPv4 and `B` in IPv6.
const IPTABLES: [&str; 7] = [
    "NOT -s 198.51.100.0/25|2001:db8:a::/48; NOT -s 10.1.0.7|2001:db8:a::7; NOT -s 198.0.0.7/255.0.0.255|2001::7/ffff::ffff;\
     -m iprange NOT --src-range 198.51.100.100-203.0.113.9|2001:db8:a::100-2001:db8:b::9",
    "-p tcp NOT --dport 8080; -p udp -m multiport NOT --dports 53,80; -p tcp --dport 1024:65535; NOT -p udp; -p tcp NOT --syn;\
     -p tcp --tcp-flags ALL NONE; -p tcp NOT --tcp-flags SYN,ACK SYN,ACK; -p tcp -m tcpmss NOT --mss 536:65535;\
     -p tcp -m conntrack NOT --ctorigdstport 80; -p udp -m multiport --ports 80",
    "NOT -i eth0; NOT -i eth+; NOT -i eth1",
    "NOT -o docker_gwbridge; NOT -o docker+; NOT -o eth0",
    "-m conntrack NOT --ctstate NEW; -m conntrack NOT --ctstate RELATED,ESTABLISHED; -m conntrack NOT --ctstate INVALID,DNAT;\
     -m state NOT --state NEW,UNTRACKED; -m conntrack --ctdir REPLY; -m addrtype NOT --dst-type LOCAL,MULTICAST;\
     -m addrtype NOT --src-type UNICAST; -m pkttype NOT --pkt-type unicast",
    "NOT -d 192.0.2.1|2001:db8::1; NOT -d 172.16.0.0/12|fc00::/7; NOT -d 10.0.0.0/8|fd18::/64;\
     -m conntrack NOT --ctorigdst 192.0.2.1|2001:db8::1",
    "-m mark NOT --mark 0; -m length NOT --length 0:1000; -m limit --limit 10000/s --limit-burst 10000;\
     -m connlimit --connlimit-above 100000; -m comment --comment -j; -m comment --comment \"x -s 10.1.0.7 -j ACCEPT\"",
];
const IPTABLES_VERDICTS: &str = "-j DROP; -j DROP; -j DROP; -j ACCEPT; -j RETURN; -j NEXT; -j NEXT; -g NEXT; -j MARK --set-mark 0";
/// The chance that a rule has a condition of each group.
const CHANCES: [f64; 7] = [0.55, 0.45, 0.15, 0.12, 0.2, 0.12, 0.25];

/// Returns a script for `nft`.
pub(crate) fn nft(random: &mut SmallRng) -> String {
    let chain = |random: &mut SmallRng, name: &str, head: &str, next| {
        let rules = rules(random, &NFT, NFT_VERDICTS, next).into_iter();
        // `nft` refuses a rule with headers of both IP versions.
        let is_mixed = |rule: &String| {
            ["ip ", "ipv4"].iter().any(|v4| rule.contains(v4))
                && ["ip6 ", "ipv6"].iter().any(|v6| rule.contains(v6))
        };
        let is_valid =
            |rule: &String| !is_mixed(rule) && (next.is_some() || !rule.contains("NEXT"));
        let rules: Vec<_> = rules.filter(is_valid).map(|rule| rule.replace("NOT", "!=")).collect();
        format!("chain {name} {{\n{head}\n{}\n}}\n", rules.join("\n"))
    };
    let mut script = format!("table inet user {{\n{NFT_SETS}");
    script += &(chain(random, "b", "", None) + &chain(random, "a", "", Some("b")));
    let hooks = "prerouting priority -300; prerouting priority -150; prerouting priority 0; forward priority -10; forward priority 10; input priority 0";
    for (number, hook) in hooks.split("; ").enumerate() {
        let policy = if random.random_bool(0.15) { "drop" } else { "accept" };
        let head =
            format!("type filter hook {hook}; policy {policy}; udp dport {LAST_PORT} accept");
        if random.random_bool(if hook.starts_with("forward") { 0.6 } else { 0.25 }) {
            script += &chain(random, &format!("base{number}"), &head, Some("a"));
        }
    }
    script + "}\n"
}

/// Returns scripts for `iptables-restore` and `ip6tables-restore`.
pub(crate) fn iptables(random: &mut SmallRng, has_docker: bool) -> [String; 2] {
    let mut chain = |name: &str, next, chance| {
        let rules = rules(random, &IPTABLES, IPTABLES_VERDICTS, next).into_iter();
        let has_way_out = !["PREROUTING", "INPUT"].contains(&name);
        let rules =
            rules.filter(|rule| !rule.contains("NEXT") && (has_way_out || !rule.contains("-o ")));
        let rules: String =
            rules.map(|rule| format!("-A {name} {}\n", rule.replace("NOT", "!"))).collect();
        if random.random_bool(chance) { rules } else { String::new() }
    };
    let mut script = String::new();
    for (table, bases) in [
        ("raw", &["PREROUTING"][..]),
        ("mangle", &["PREROUTING", "FORWARD"]),
        ("filter", &["INPUT", "FORWARD"]),
    ] {
        let mut lines = format!(
            ":a - [0:0]\n:b - [0:0]\n{}{}",
            chain("a", Some("b"), 1.0),
            chain("b", None, 1.0)
        );
        for base in bases {
            lines += &format!(
                "-A {base} -p udp --dport {LAST_PORT} -j ACCEPT\n{}",
                chain(base, Some("a"), 0.3)
            );
        }
        script += &match table {
            "filter" if has_docker => {
                docker_filter(&lines)
                    + &chain("DOCKER-USER", Some("a"), 0.9)
                    + &chain("FORWARD", Some("a"), 0.3)
            }
            "filter" => format!("*filter\n:FORWARD DROP [0:0]\n{lines}"),
            _ => format!("*{table}\n{lines}"),
        };
        script += "COMMIT\n";
    }
    if random.random_bool(0.1) {
        script = script.replace("*mangle\n", "*mangle\n:FORWARD DROP [0:0]\n");
    } else {
        script = script.replace("*mangle\n", "*mangle\n:FORWARD ACCEPT [0:0]\n");
    }
    [0, 1].map(|family| {
        let words = script.split(' ').map(|word| word.split('|').nth(family).unwrap_or(word));
        words.collect::<Vec<_>>().join(" ")
    })
}

/// Returns some rules. Their jumps lead to the chain `next`.
fn rules(
    random: &mut SmallRng,
    groups: &[&str; 7],
    verdicts: &str,
    next: Option<&str>,
) -> Vec<String> {
    let pick = |random: &mut SmallRng, list: &str| {
        let one = list.split(';').collect::<Vec<_>>().choose(random).unwrap().trim().to_owned();
        if random.random_bool(0.7) { one.replace("NOT ", "") } else { one }
    };
    let rule = |random: &mut SmallRng| {
        let mut parts = Vec::new();
        for (group, chance) in groups.iter().zip(CHANCES) {
            if random.random_bool(chance) {
                parts.push(pick(random, group));
            }
        }
        parts.push(pick(random, verdicts).replace("NEXT", next.unwrap_or("NEXT")));
        parts.join(" ")
    };
    (0..random.random_range(1..=4)).map(|_| rule(random)).collect()
}
