//! Nodes behind 1:1 NAT, and `portolan encryption` on a kernel without WireGuard. `kernels/encryption` has the rest.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    answers::each,
    internet::{CLIENT, Capture, Internet, Site},
    on_both_planes,
    stream::{connect, echo, echo_server},
};
use portolan_testbed::{Protocol, http_get};

on_both_planes!(nodes_behind_one_to_one_nat_form_a_cluster);

fn nodes_behind_one_to_one_nat_form_a_cluster(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::prepare("nat", Options::nodes(2).plane(plane))?;
    let internet = Internet::new(&cluster, &[Site::Cloud; 2])?;
    (0..2).try_for_each(|node| internet.start_agent(&mut cluster, node))?;
    cluster.wait_ready()?;
    let stack =
        "services:\n  web: {ports: ['8080:80', '8080:80/udp']}\n  echo: {ports: ['9000:90']}\n";
    cluster.apply(0, stack)?;
    let _web = [cluster.whoami("web1", 0, "web")?, cluster.whoami("web2", 1, "web")?];
    let task = cluster.task("e1", 1, "echo")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("web", 2)?;
    cluster.wait_served("echo", 1)?;
    for node in 0..2 {
        let at = Internet::at(node, 8080);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let seen = cluster.answers(at, protocol, 4)?;
            ensure!(seen == each(&["web1", "web2"], 2), "{at}/{protocol}: {seen:?}");
        }
        let answer = http_get(&cluster.client, &at.to_string())?.body;
        ensure!(answer.contains(&CLIENT.to_string()) == (plane == Plane::Ebpf), "{answer}");
        cluster.cli(node, &["netcheck"])?;
    }
    let capture = Capture::start(&cluster)?;
    echo(&mut connect(&cluster.client, Internet::at(0, 9000))?, &b"plain text".repeat(3000))?;
    ensure!(capture.finds(&cluster, b"plain text")?);
    let status = cluster.cli(0, &["status"])?;
    for part in
        ["at 10.0.0.5 behind 203.0.113.1", "1 problem", "unencrypted between public addresses"]
    {
        ensure!(status.contains(part), "{part}: {status}");
    }
    ensure!(cluster.cli(0, &["join-token"])?.contains("--join 203.0.113.1:7946"));
    Ok(())
}

#[test]
fn encryption_that_a_node_cannot_take_part_in_changes_nothing() -> Result<()> {
    let mut cluster = Cluster::start("nowg", Options::nodes(2))?;
    let applied = cluster.apply(0, "networks: {back: {encrypted: true}}\nservices: {web: {ports: ['8080:80'], networks: [back]}}")?;
    ensure!(applied.contains("warning: network back asks for encryption"), "{applied}");
    let _web = cluster.whoami("web2", 1, "web")?;
    cluster.wait_served("web", 1)?;
    let refusal = |cluster: &Cluster| -> Result<String> {
        let output = cluster.try_cli(0, &["encryption", "on"])?;
        ensure!(output.status.code() == Some(1), "{}", output.stdout);
        ensure!(output.stderr.ends_with("nothing has changed\n"), "{}", output.stderr);
        Ok(output.stderr)
    };

    // The port is the obstacle where the kernel has WireGuard.
    let _holder = cluster.node(1).enter(|| Ok(std::net::UdpSocket::bind("0.0.0.0:7949")?))?;
    let before = portolan_e2e::kernel(cluster.node(1))?;
    let text = refusal(&cluster)?;
    ensure!(
        text.contains("this kernel has no WireGuard")
            || text.contains("node n2: UDP port 7949 is in use"),
        "{text}"
    );
    let after = portolan_e2e::kernel(cluster.node(1))?;
    ensure!(before == after, "{before:#?}\n{after:#?}");
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "web2")?;
    let status = cluster.cli(1, &["status"])?;
    ensure!(status.contains("overlay off") && status.contains("1 problem"), "{status}");

    cluster.kill_agent(1)?;
    cluster.wait_for(0, "n2 is away", &["status"], |status| status["counts"]["nodes"] == 1)?;
    let text = refusal(&cluster)?;
    ensure!(text.contains("node n2: its agent is unreachable"), "{text}");
    Ok(())
}
