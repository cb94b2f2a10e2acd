//! Packets of every size pass, wherever the path is narrow, and in whichever order their fragments arrive.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    links::forward,
    links::{run, wire},
    on_both_planes,
    stream::{datagram_echoes, echo_servers, echoes, tcp_from, udp_from},
};
use portolan_testbed::{Namespace, wait_until};
use socket2::{Domain, Protocol, Socket, Type};

on_both_planes! {
    large_packets_pass_a_narrow_card_and_a_narrow_path,
    fragments_arrive_in_any_order,
}

/// Starts two nodes, with an echo server on the second one.
fn started(plane: Plane) -> Result<(Cluster, Task)> {
    let mut cluster = Cluster::with_stack(
        "sizes",
        Options::nodes(2).plane(plane),
        "services: {echo: {ports: ['7007:7', '7007:7/udp'], x-portolan: {ipv6: true}}}",
    )?;
    let task = cluster.task("echo", 1, "echo")?;
    echo_servers(&task.netns, 7)?;
    cluster.wait_served("echo", 1)?;
    Ok((cluster, task))
}

/// Connects two namespaces. They get the hosts 1 and 2 of the network with this number.
fn link(network: u8, mtu: u32, ends: [&Namespace; 2]) -> Result<()> {
    let name = format!("net{network}");
    wire((ends[0], &name), (ends[1], &name))?;
    for (host, end) in (1..).zip(ends) {
        run(
            end,
            &[
                &format!("ip link set {name} mtu {mtu}"),
                &format!("ethtool -K {name} tso off gso off"),
                &format!("ip address add 198.18.{network}.{host}/24 dev {name}"),
                &format!("ip address add fd98:{network}::{host}/64 dev {name} nodad"),
            ],
        )?;
    }
    Ok(())
}

fn route(from: &Namespace, network: u8, (via, host): (u8, u8)) -> Result<()> {
    let v4 = format!("ip route add 198.18.{network}.0/24 via 198.18.{via}.{host}");
    run(from, &[&v4, &format!("ip route add fd98:{network}::/64 via fd98:{via}::{host}")])
}

fn large_packets_pass_a_narrow_card_and_a_narrow_path(plane: Plane) -> Result<()> {
    let (cluster, task) = started(plane)?;
    let download = portolan_e2e::stream::listen_v6(&task.netns, 8)?;
    cluster.apply(
        0,
        "services: {echo: {ports: ['7007-7008:7-8', '7007:7/udp'], x-portolan: {ipv6: true}}}",
    )?;
    run(cluster.node(1), &["ethtool -K eth0 tso off gso off tx-udp_tnl-segmentation off"])?;
    for (node, first, card, path) in [(0, 10, 1300, 1500), (0, 20, 1500, 1300), (1, 30, 1300, 1500)]
    {
        // node - near router - far router - client. The client's own link is wide, so it offers large segments.
        let [near, far, client] = ["near", "far", "client"].map(|name| format!("{name}{first}"));
        let [near, far, client] = [&near, &far, &client].map(|name| cluster.lab.task(name));
        let (node, near, far, client) = (cluster.node(node), near?, far?, client?);
        [&near, &far].into_iter().try_for_each(forward)?;
        link(first, card, [node, &near])?;
        link(first + 1, path, [&near, &far])?;
        link(first + 2, 1500, [&far, &client])?;
        route(node, first + 2, (first, 2))?;
        route(&near, first + 2, (first + 1, 2))?;
        route(&far, first, (first + 1, 1))?;
        route(&client, first, (first + 2, 1))?;
        for ip in [format!("198.18.{first}.1"), format!("[fd98:{first}::1]")] {
            let at = |port: u16| format!("{ip}:{port}").parse::<SocketAddr>();
            // A client that has sent much knows the path, so the download comes first.
            let (stream, server) = wait_until(PATIENCE, "the plane serves the card", || {
                let stream = tcp_from(&client, 0, at(7008)?)?;
                let (server, seen) = download.accept()?;
                let is_kept = seen.ip().to_canonical() == stream.local_addr()?.ip();
                Ok((is_kept || plane == Plane::Relay).then_some((stream, server)))
            })?;
            std::thread::spawn(move || std::io::Write::write_all(&mut &server, &vec![7; 300_000]));
            let got = std::io::copy(&mut &stream, &mut std::io::sink());
            ensure!(got.as_ref().is_ok_and(|got| *got == 300_000), "{ip}: {got:?}");
            echoes(&tcp_from(&client, 0, at(7007)?)?, 300_000)?;
            let socket = udp_from(&client, 0, at(7007)?)?;
            [4000, 1350, 5].iter().try_for_each(|size| datagram_echoes(&socket, *size))?;
        }
    }
    Ok(())
}

fn fragments_arrive_in_any_order(plane: Plane) -> Result<()> {
    let (cluster, _task) = started(plane)?;
    let (client, node) = (&cluster.client, cluster.node(0));
    let raw =
        client.enter(|| Ok(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255)))?))?;
    let socket = udp_from(client, 4000, node.at(7007))?;
    let header = [4000, 7007, 8 + 2000, 0].map(u16::to_be_bytes).concat();
    let datagram = [header, vec![7; 2000]].concat();
    let (head, tail) = datagram.split_at(1200);
    for (id, is_reversed) in [(1, false), (2, true), (3, false), (4, true)] {
        // The kernel fills in the length and the checksum.
        let fragment = |place: u16, data: &[u8]| {
            let fixed = [0x4500, 0, id, place, 0x4011, 0].map(u16::to_be_bytes).concat();
            [&fixed[..], &client.ipv4().octets(), &node.ipv4().octets(), data].concat()
        };
        let mut fragments = [fragment(0x2000, head), fragment(1200 / 8, tail)];
        fragments.rotate_left(is_reversed.into());
        for fragment in fragments {
            raw.send_to(&fragment, &node.at(0).into())?;
        }
        let length = socket.recv(&mut [0; 4096]);
        ensure!(length.as_ref().is_ok_and(|length| *length == 2000), "packet {id}: {length:?}");
    }
    Ok(())
}
