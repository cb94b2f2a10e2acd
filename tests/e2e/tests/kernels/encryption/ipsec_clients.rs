//! Clients of a policy-based IPsec VPN, such as strongSwan sets up. Their packets arrive on the node's ordinary link.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    answers::addresses_seen,
    replay,
    stream::{connect, echo},
};
use portolan_testbed::{Protocol, wait_until};

use super::{MARKER, start_tasks};

#[test]
#[ignore = "needs a kernel with ESP: `make test-kernels KERNELS=encryption` runs it on one"]
fn replies_to_a_client_of_ipsec_are_encrypted() -> Result<()> {
    let mut cluster =
        Cluster::prepare("ipsec", Options::nodes(3).plane(Plane::Ebpf).args(&["--hold", "5m"]))?;
    // Only a node that forwards has a gate.
    (1..3).try_for_each(|node| cluster.node(node).set_sysctl("net.ipv4.ip_forward", "1"))?;
    (0..3).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let (_server, [_echo, web]) = start_tasks(&mut cluster, 1)?;
    let client = &cluster.client;
    for index in 0..3 {
        let node = cluster.node(index);
        for (from, to) in [(client, node), (node, client)] {
            let ends = format!("src {} dst {}", from.ipv4(), to.ipv4());
            // Without this policy no client can reach the gate, so the last node has to use its relay.
            let forwarded = (index < 2).then_some((to, "fwd"));
            for (machine, direction) in [(from, "out"), (to, "in")].into_iter().chain(forwarded) {
                let policy = format!(
                    "ip xfrm policy add {ends} dir {direction} tmpl {ends} proto esp mode tunnel"
                );
                machine.run(policy.split(' '))?;
            }
            let cipher = format!("aead rfc4106(gcm(aes)) 0x{} 128", "07".repeat(20));
            let state =
                format!("ip xfrm state add {ends} proto esp spi 100{index} mode tunnel {cipher}");
            from.run(state.split(' '))?;
            to.run(state.split(' '))?;
        }
        if index == 1 {
            wait_until(PATIENCE, "the task sees the client", || {
                let [own, seen] = addresses_seen(client, node.at(8080), Protocol::Tcp)?;
                Ok((own == seen).then_some(()))
            })?;
        }
        // The client's policy drops replies in clear text.
        echo(&mut connect(client, node.at(9000))?, &MARKER.repeat(1000))?;
        ensure!(cluster.fast_path_counters(index)?.contains_key("from_ipsec"));
    }
    // The same holds for the answer to a replayed SYN.
    replay::remove_last_task(&cluster, &web, "web")?;
    replay::connects_clients(client, &[cluster.node(1).at(8080)], || {
        cluster.add_task(web.netns, 1, "web")
    })
    .map(drop)
}
