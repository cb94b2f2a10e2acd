//! What Portolan reads behind Docker's API: both layouts of its namespaces work, and any other change is reported.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Plane,
    installation::{self, sh},
    rows,
};
use portolan_testbed::{Engine, wait_until};
use serde_json::Value;

use crate::{answered::DOCKER, start};

const CODE: &str = "engine_not_understood";
/// The checks run every 30 s, and confirm a disagreement within 10 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(75);

/// Shell functions for a node. `netns NETWORK` prints the file of a network's namespace, and `relocate` moves such a file.
const FUNCTIONS: &str = r#"cd /run/docker/netns
id() { docker -H unix:///run/docker.sock network inspect -f '{{.Id}}' "$1"; }
netns() { find . -name "[0-9]*-$(id "$1" | cut -c1-8)*"; }
inside() { file=$(netns "$1"); shift; nsenter --net="$file" "$@"; }
relocate() { mkdir -p "${2%/*}"; touch "$2"; mount --bind "$1" "$2"; umount -l "$1"; rm "$1"; }
"#;

#[test]
fn both_layouts_work_and_any_other_change_is_reported() -> Result<()> {
    let mut cluster = start("layout", 2, Machines::Swarm, Plane::Ebpf)?;
    let networks = ["back", "moved", "unlinked", "no-vxlan", "emptied", "no-balancer"];
    for network in networks {
        cluster.docker(0, &format!("network create -d overlay {network}"))?;
    }
    let create = |name: &str, node: usize, options: &str| {
        let place = format!("--constraint node.hostname==n{node}");
        cluster.docker(0, &format!("service create -d --name {name} {place} {options} web:blue"))
    };
    create("app", 1, "--network back")?;
    create("db", 2, "--network back --network emptied --label portolan.from=app")?;
    create("other", 1, &networks.map(|name| format!("--network {name}")).join(" "))?;
    cluster.docker(0, "run -d --name plain -p 8080:80 web:blue")?;
    for service in ["app", "db", "other"] {
        cluster.wait_healthy_everywhere(service, 1)?;
    }

    admits_only_its_caller(&cluster)?;
    for node in 0..cluster.len() {
        switch_layout(&mut cluster, node)?;
    }
    admits_only_its_caller(&cluster)?;
    ensure!(disagreements(&cluster.json(0, &["status"])?).is_empty());

    cluster.expect_altered_engine(0);
    let expected = break_assumptions(&cluster)?;
    let status =
        cluster.wait_within(REPORT_TIMEOUT, 0, "all are reported", &["status"], |status| {
            disagreements(status).is_superset(&expected)
        })?;
    ensure!(status["waiting_for"] == serde_json::json!([]), "{status:#}");
    ensure!(disagreements(&cluster.json(1, &["status"])?).is_empty());
    encryption_changes_nothing(&cluster)
}

#[test]
fn the_installer_reports_what_an_agent_would() -> Result<()> {
    let cluster = installation::swarm("dt-unknown")?;
    let manager = cluster.engine(0)?;
    let tar = installation::pack(manager)?;
    (1..cluster.len()).try_for_each(|node| installation::load(cluster.engine(node)?, &tar))?;
    run(&cluster, 1, "relocate $(netns ingress) elsewhere/ingress")?;

    let printed = sh(manager, "$PORTOLAN swarm install --no-encryption --dry-run")?;
    let lines: Vec<&str> = printed.lines().filter(|line| line.contains(CODE)).collect();
    ensure!(matches!(lines[..], [line] if line.trim_start().starts_with("n2")), "{printed}");
    Ok(())
}

fn run(cluster: &Cluster, node: usize, script: &str) -> Result<()> {
    sh(cluster.engine(node)?, &format!("set -e\n{FUNCTIONS}{script}")).map(drop)
}

/// Moves the namespace of `back` to where Docker 29.10 has it, or with that Docker to where earlier ones do. A new agent follows,
/// because the last one's programs remember the containers.
fn switch_layout(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.stop_agent(node, Duration::from_secs(20))?;
    let script = r#"case $(netns back) in
        ./overlay/*) relocate "$(netns back)" "./1-$(id back | cut -c1-10)" ;;
        *) relocate "$(netns back)" "./overlay/0-$(id back)" ;;
        esac"#;
    run(cluster, node, script)?;
    cluster.start_agent(node)?;
    cluster.wait_ready()
}

/// Checks that `db` answers `app` by name and sees its address, and that it refuses `other`.
fn admits_only_its_caller(cluster: &Cluster) -> Result<()> {
    let container = |service: &str| cluster.docker(0, &format!("ps -qf name={service}"));
    let call =
        |id: &str| cluster.try_docker(0, &format!("exec {id} timeout 2 wget -qO- http://db/"));
    let app = container("app")?;
    let address = cluster
        .docker(0, &format!("inspect -f {{{{.NetworkSettings.Networks.back.IPAddress}}}} {app}"))?;

    wait_until(DOCKER, "db answers app", || {
        let answer = call(&app)?.success()?.stdout;
        ensure!(answer.contains(&format!("client: {address}:")), "{answer}");
        Ok(Some(()))
    })?;
    let refused = call(&container("other")?)?;
    ensure!(!refused.status.success(), "{refused:?}");
    Ok(())
}

/// Changes n1 as a later Docker might. Returns the subjects of the errors that must follow.
fn break_assumptions(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let mut changes = vec![
        ("overlay namespaces", "relocate $(netns moved) elsewhere/moved"),
        (
            "container links",
            "for link in $(inside unlinked ip -o link show type veth | cut -d' ' -f2); do
                inside unlinked ip link del ${link%@*}
            done",
        ),
        ("VXLAN links", "inside no-vxlan ip link del vxlan0"),
        ("data path port", "inside emptied ip link add other type vxlan id 9 dstport 7789"),
        ("overlay bridges", "inside emptied ip address flush dev br0"),
        ("neighbour entries", "inside emptied ip neighbour flush dev vxlan0 nud permanent"),
        (
            "forwarding entries",
            "inside emptied bridge fdb show dev vxlan0 | grep ' dst ' | while read -r mac _; do
                inside emptied bridge fdb del $mac dev vxlan0 self
            done",
        ),
        ("bridge names", "ip link set docker0 down; ip link set docker0 name moby0"),
    ];
    if Engine::has_balancer() {
        changes.push((
            "balancer namespaces",
            "relocate lb_$(id no-balancer | cut -c1-9) elsewhere/lb",
        ));
        changes.push((
            "balancer tables",
            "file=lb_$(id no-vxlan | cut -c1-9)
            nsenter --net=$file nft delete table ip docker-lb-nat || nsenter --net=$file ipvsadm -C",
        ));
    }
    if Engine::uses_nftables() {
        changes.push((
            "filter rules",
            "nft 'delete table ip docker-bridges; add table ip docker-next
                add chain ip docker-next forward { type filter hook forward priority 0; }'",
        ));
        changes.push((
            "NAT rules",
            "nft 'add chain ip docker-next ports { type nat hook prerouting priority -100; }
                add rule ip docker-next ports tcp dport { 8080, 8088 } dnat to 172.17.0.2'",
        ));
    } else {
        changes.push((
            "filter rules",
            "iptables -F FORWARD; iptables -N DOCKER-NEXT; iptables -A FORWARD -j DOCKER-NEXT",
        ));
        changes.push((
            "NAT rules",
            "iptables -t nat -F DOCKER
            iptables -t nat -A DOCKER -p tcp -m multiport --dports 8080,8088 -j DNAT --to-destination 172.17.0.2",
        ));
    }

    for (subject, script) in &changes {
        run(cluster, 0, script).with_context(|| *subject)?;
    }
    Ok(changes.iter().map(|(subject, _)| format!("Docker's {subject}")).collect())
}

fn disagreements(status: &Value) -> BTreeSet<String> {
    let errors = rows(&status["findings"]).filter(|finding| finding["code"] == CODE);
    errors.filter_map(|finding| Some(finding["subject"].as_str()?.to_owned())).collect()
}

/// The nodes are asked before the tunnel is tried, so this needs no WireGuard.
fn encryption_changes_nothing(cluster: &Cluster) -> Result<()> {
    let refusal = cluster.try_cli(1, &["encryption", "on", "--docker"])?;
    let is_named = refusal.stderr.contains("node n1") && !refusal.stderr.contains("node n2");
    ensure!(!refusal.status.success() && is_named, "{refusal:?}");
    let state = cluster.json(1, &["encryption"])?;
    ensure!(state["docker"] == false && state["state"] == "off", "{state:#}");
    Ok(())
}
