//! No VXLAN packet for an encrypted node leaves in clear text, whatever the routes say. These tests need no WireGuard: without
//! its link, the routes into the tunnel are unreachable ones.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_model::{DockerPart, DockerPhase, Encryption, Setting, Stage, TunnelAddress, Vtep};
use portolan_overlay::{DEFAULT_PORT, Diversion, Overlay, Subject};

use crate::cluster::Cluster;

const DOCKERS_PORT: u16 = 4800;

/// Programs n1 for an encrypted cluster in which Docker's networks have this phase.
fn set_phase(cluster: &mut Cluster, phase: DockerPhase) -> Result<()> {
    for node in cluster.world.nodes.values_mut().map(Arc::make_mut) {
        let IpAddr::V4(address) = node.underlay else { continue };
        let end = Some(Vtep { address, port: DOCKERS_PORT });
        node.encryption = Some(Encryption {
            setting: Setting::default().next_trial().at(Stage::On),
            address: Some(TunnelAddress { ip: in_tunnel(address), claimed_ms: 1, is_label: false }),
            port: 7949,
            docker: Some(DockerPart { phase, end, ..DockerPart::default() }),
            ..Encryption::default()
        });
    }
    let snapshot = cluster.world.clone();
    let failures = cluster.overlays[0].run(move |overlay| overlay.reconcile(&snapshot));
    ensure!(failures.iter().all(|it| it.subject == Subject::Encryption), "{failures:#?}");
    Ok(())
}

fn in_tunnel(underlay: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::new(247, 0, 0, underlay.octets()[3])
}

/// Returns true if n1's packet filter drops a datagram.
fn is_dropped(cluster: &Cluster, to: (Ipv4Addr, u16)) -> Result<bool> {
    let sent = cluster.nodes[0].enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", to)))?;
    Ok(sent.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied))
}

/// Returns what the overlay reports after three readings, ten seconds apart, with a datagram before each.
fn diversion_while_sending(cluster: &Cluster, to: (Ipv4Addr, u16)) -> Result<Option<Diversion>> {
    (0..3).try_fold(None, |_, round| {
        is_dropped(cluster, to)?;
        let now = Instant::now() + Duration::from_secs(10) * round;
        Ok(cluster.overlays[0].run(move |overlay| overlay.diversion(now))?)
    })
}

fn sh(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(cluster.nodes[0].run(["sh", "-ec", line])?.stdout)
}

#[test]
fn dockers_packets_return_to_the_tunnel_beside_the_rules_of_wg_quick() -> Result<()> {
    let mut cluster = Cluster::new("vpn", 2)?;
    set_phase(&mut cluster, DockerPhase::Sending)?;
    let (to, before) = ((cluster.nodes[1].ipv4(), DOCKERS_PORT), sh(&cluster, "ip rule")?);
    let vpn = |verb| {
        sh(
            &cluster,
            &format!(
                "ip rule {verb} not fwmark 51820 table 51820; ip rule {verb} table main suppress_prefixlength 0"
            ),
        )
    };
    ensure!(!is_dropped(&cluster, to)?);
    vpn("add")?;
    ensure!(is_dropped(&cluster, to)? && !is_dropped(&cluster, (to.0, 9))?);
    cluster.overlays[0].run(Overlay::node_network)?;
    ensure!(!is_dropped(&cluster, to)?, "{}", sh(&cluster, "ip rule")?);
    ensure!(cluster.overlays[0].run(Overlay::counters).clear_text_packets == 1);
    ensure!(diversion_while_sending(&cluster, to)?.is_none(), "the repaired way is reported");
    vpn("del")?;
    cluster.overlays[0].run(Overlay::node_network)?;
    ensure!(sh(&cluster, "ip rule")? == before, "the rule does not return to its place");
    Ok(())
}

#[test]
fn a_rule_that_stays_in_the_way_is_named_and_only_a_lower_phase_opens() -> Result<()> {
    let mut cluster = Cluster::new("astray", 2)?;
    set_phase(&mut cluster, DockerPhase::Sealed)?;
    let other = cluster.nodes[1].ipv4();
    let (of_docker, of_overlay) = ((other, DOCKERS_PORT), (in_tunnel(other), DEFAULT_PORT));
    sh(&cluster, &format!("ip route add default via {other} table 7; ip rule add pref 5 table 7"))?;
    cluster.overlays[0].run(Overlay::node_network)?;
    ensure!(is_dropped(&cluster, of_docker)? && is_dropped(&cluster, of_overlay)?);
    let diversion = diversion_while_sending(&cluster, of_docker)?.context("nothing is reported")?;
    ensure!(
        diversion.rules == [5].into() && diversion.destinations == [other, of_overlay.0].into(),
        "{diversion:?}"
    );

    cluster.restart(1)?;
    cluster.world.synced = false;
    set_phase(&mut cluster, DockerPhase::Ready)?;
    ensure!(is_dropped(&cluster, of_docker)?, "an agent that knows too little has opened the way");
    cluster.world.synced = true;
    set_phase(&mut cluster, DockerPhase::Ready)?;
    ensure!(!is_dropped(&cluster, of_docker)? && is_dropped(&cluster, of_overlay)?);
    Ok(())
}

#[test]
fn a_link_with_the_ingress_qdisc_takes_no_egress_filter() -> Result<()> {
    let cluster = Cluster::new("qdisc", 1)?;
    sh(
        &cluster,
        "ip link add old type veth peer name new; tc qdisc add dev old ingress; tc qdisc add dev new clsact",
    )?;
    ensure!(
        cluster.overlays[0].run(Overlay::links_without_egress_filters)?
            == ["old".to_owned()].into()
    );
    Ok(())
}
