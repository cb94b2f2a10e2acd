//! `portolan encryption on --docker` under `pgbench`.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{PATIENCE, installation::sh, internet::Capture};
use portolan_testbed::{Process, wait_until};

use super::Shop;

/// Each answer fills several packets.
const QUERY: &str = "select nextval($$turns$$), repeat($$a secret $$, 1000)";
const MARKER: &[u8] = b"a secret a secret ";

/// The routing rule that wg-quick adds for a default route.
const VPN_RULE: &str = "table main suppress_prefixlength 0";

/// One connection of `pgbench`, which ends if that breaks.
struct Bench(Process);

impl Bench {
    fn start(shop: &Shop) -> Result<Self> {
        let run = format!(
            "echo '{QUERY}' | {}/pgbench -h db -U postgres -n -f - -R 5 -T 3600 postgres",
            shop.bin
        );
        let engine = shop.cluster.engine(0)?;
        let mut command = engine.command("docker");
        command.args(["-H", "unix:///run/docker.sock", "exec", "client", "sh", "-c", &run]);
        Ok(Self(engine.spawn(&mut command)?))
    }

    /// Waits for some more queries. Returns true if they, or one on a new connection, were readable between the nodes.
    fn is_readable(&self, shop: &Shop) -> Result<bool> {
        let capture = Capture::start(&shop.cluster)?;
        let turns = || {
            Ok::<u64, anyhow::Error>(shop.sql("client", "select last_value from turns")?.parse()?)
        };
        let enough = wait_until(PATIENCE, "the database answers", || turns().map(Some))? + 5;
        wait_until(PATIENCE, "pgbench goes on", || {
            ensure!(turns()? > enough, "{}", self.0.log_tail());
            Ok(Some(()))
        })?;
        shop.sql("client", QUERY)?;
        capture.finds(&shop.cluster, MARKER)
    }
}

fn switch(shop: &Shop, words: &str) -> Result<()> {
    let args: Vec<&str> = ["encryption"].into_iter().chain(words.split(' ')).collect();
    shop.say(&format!("$ portolan encryption {words}\n{}", shop.cluster.cli(0, &args)?));
    Ok(())
}

fn is_whole(shop: &Shop) -> Result<()> {
    (0..2).try_for_each(|node| shop.cluster.wait_no_problem(node))?;
    wait_until(PATIENCE, "the kernels are right", || shop.cluster.cli(0, &["verify"]).map(Some))
        .map(drop)
}

/// Returns the number of packets that the nodes have cut into fragments.
fn fragments(shop: &Shop) -> Result<[String; 2]> {
    let of = |node| {
        sh(shop.cluster.engine(node)?, "nstat -asz IpFragCreates | awk '/^Ip/ { print $2 }'")
    };
    Ok([of(0)?, of(1)?])
}

/// Fails unless a large answer crosses the network with `--opt encrypted`.
fn passes_ipsec(shop: &Shop) -> Result<()> {
    let answer = shop.sql("other", QUERY)?;
    ensure!(answer.len() > 9000, "{answer}");
    Ok(())
}

/// Returns true if a plain datagram from n1 to Docker's port gets through n2's filters.
fn accepts_plain(shop: &Shop) -> Result<bool> {
    let (from, to) = (shop.cluster.node(0), shop.cluster.node(1));
    let count = "add table inet seen; add chain inet seen in { type filter hook input priority 0; }; \
        add rule inet seen in udp sport 999 udp dport 4789 counter; \
        add rule inet seen in udp sport 999 udp dport 9 counter comment control";
    to.run(["nft", count])?;
    for port in [4789, 9] {
        let address = format!("UDP-SENDTO:{},bind={},ip-transparent", to.at(port), from.at(999));
        // n1 itself would drop the datagram.
        shop.cluster.client.run(["sh", "-c", &format!("echo plain | socat -u - {address}")])?;
    }
    let listed = wait_until(PATIENCE, "the second datagram arrives", || {
        let listed = to.run(["nft", "list table inet seen"])?.stdout;
        Ok(listed.contains("dport 9 counter packets 1").then_some(listed))
    })?;
    to.run(["nft", "delete table inet seen"])?;
    Ok(listed.contains("dport 4789 counter packets 1"))
}

/// Other programs on the database's node reroute Docker's packets.
fn nothing_leaves_past_the_tunnel(shop: &Shop, bench: &Bench) -> Result<()> {
    let (node, capture) = (shop.cluster.node(1), Capture::start(&shop.cluster)?);
    node.run(["sh", "-c", &format!("ip rule add {VPN_RULE}")])?;
    wait_until(PATIENCE, "calls pass beside a VPN", || shop.sql("client", QUERY).map(Some))?;
    passes_ipsec(shop).context("beside a VPN")?;
    node.run(["sh", "-c", &format!("ip rule del {VPN_RULE}")])?;
    is_whole(shop)?;
    node.run(["nft", "add table ip qos; add chain ip qos out { type route hook output priority mangle; }; add rule ip qos out udp dport 4789 ip dscp set ef"])?;
    shop.say(&shop.cluster.wait_problem(1, "packets to n1 bypass the tunnel")?);
    node.run(["nft", "delete table ip qos"])?;
    is_whole(shop)?;
    ensure!(
        !capture.finds(&shop.cluster, MARKER)? && !bench.is_readable(shop)?,
        "the marker is on the wire beside other programs' rules"
    );
    Ok(())
}

pub(super) fn goes_on_and_off(shop: &mut Shop) -> Result<()> {
    let bench = Bench::start(shop)?;
    ensure!(bench.is_readable(shop)? && accepts_plain(shop)?);
    passes_ipsec(shop).context("before the switch")?;
    switch(shop, "on --docker")?;
    let before = fragments(shop)?;
    ensure!(!bench.is_readable(shop)?, "the marker is on the wire");
    passes_ipsec(shop)?;
    ensure!(fragments(shop)? == before, "fragments: {before:?}, then {:?}", fragments(shop)?);
    ensure!(!accepts_plain(shop)?, "a plain packet is accepted");
    is_whole(shop)?;
    shop.say(&shop.cluster.cli(0, &["status"])?);

    nothing_leaves_past_the_tunnel(shop, &bench)?;

    switch(shop, "off --docker")?;
    ensure!(bench.is_readable(shop)? && accepts_plain(shop)?);
    let routes = shop.cluster.docker(0, "exec client ip route")?;
    ensure!(!routes.contains("/25"), "{routes}");
    switch(shop, "on --docker")?;

    // A firewall is reloaded while the agent is away.
    shop.cluster.kill_agent(1)?;
    let rules = shop.cluster.file(1, "rules");
    fs::write(&rules, shop.cluster.node(1).run(["iptables-save"])?.stdout)?;
    shop.cluster.node(1).run(["nft", "flush ruleset"])?;
    ensure!(!accepts_plain(shop)?, "a plain packet is accepted without the packet filter");
    ensure!(!bench.is_readable(shop)?, "the marker is on the wire without an agent");
    let capture = Capture::start(&shop.cluster)?;
    let send = format!(
        "ip rule add {VPN_RULE}; yes a secret | head -c 4000 | tr '\\n' ' ' | socat -u - UDP-SENDTO:{}; ip rule del {VPN_RULE}",
        shop.cluster.node(0).at(4789)
    );
    shop.cluster.node(1).run(["sh", "-ec", &send])?;
    ensure!(!capture.finds(&shop.cluster, MARKER)?, "a fragment leaves without the packet filter");
    shop.cluster.node(1).run(["iptables-restore", &rules.to_string_lossy()])?;
    let capture = Capture::start(&shop.cluster)?;
    shop.cluster.start_agent(1)?;
    shop.cluster.wait_ready()?;
    is_whole(shop)?;
    ensure!(!capture.finds(&shop.cluster, MARKER)?, "the marker is on the wire during a start");

    // An agent that leaves returns its pairs to clear text, and the next one encrypts them again.
    shop.cluster.stop_agent(1, Duration::from_mins(1))?;
    ensure!(bench.is_readable(shop)?);
    shop.say(&shop.cluster.wait_problem(0, "unencrypted between n1 and n2")?);
    shop.cluster.start_agent(1)?;
    shop.cluster.wait_ready()?;
    is_whole(shop)?;
    ensure!(!bench.is_readable(shop)?, "the marker is on the wire after a return");
    Ok(())
}

/// n2 loses all that its agent has put into the kernel, as in a power cut, and gets no agent.
pub(super) fn names_the_nodes_without_agents(shop: &mut Shop) -> Result<()> {
    is_whole(shop)?;
    wait_until(
        PATIENCE,
        "plain packets are refused",
        || Ok((!accepts_plain(shop)?).then_some(())),
    )?;
    shop.cluster.kill_agent(1)?;
    let boot = format!(
        "ip link del ptvxwg; ip rule del pref 1119; nft delete table inet portolan_overlay; rm -r {}/stamps",
        shop.cluster.bpf_dir(1).display()
    );
    sh(shop.cluster.engine(1)?, &boot)?;
    let problem = shop.cluster.wait_problem(0, "networks carry no traffic between n1 and n2")?;
    shop.say(&problem);
    ensure!(shop.sql("client", "select 1").is_err(), "silence leads to clear text");
    let refusal = shop.cluster.try_cli(0, &["encryption", "off", "--docker"])?.stderr;
    ensure!(refusal.contains("node n2: its agent is unreachable"), "{refusal}");
    switch(shop, "off --docker --force")?;
    wait_until(PATIENCE, "the database answers", || shop.sql("client", "select 1").map(Some))
        .map(drop)
}
