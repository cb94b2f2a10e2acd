//! Plain VXLAN packets from a member's address, as anybody on the way can forge them.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context, Result};
use etherparse::PacketBuilder;
use portolan_e2e::{Cluster, Task};

/// The time after which a packet counts as refused. It takes a thousandth of that.
const TIMEOUT: Duration = Duration::from_millis(300);

/// Sends datagrams from the first node to port 90 of a task.
pub(super) struct Forger {
    sender: UdpSocket,
    to: SocketAddr,
    receiver: UdpSocket,
    /// A packet that the kernel routes, and one with the label of the fast path.
    packets: [Vec<u8>; 2],
}

impl Forger {
    pub(super) fn new(cluster: &Cluster, task: &Task) -> Result<Self> {
        let (from, to) = (cluster.node(0), cluster.node(task.node));
        let inside = task.address("ingress")?.parse::<Ipv4Addr>()?.octets();
        let mac = |kind: u8, [a, b, c, d]: [u8; 4]| [2, kind, a, b, c, d];
        let shown = from.run("ip -4 -o address show dev ptbr4096".split(' '))?.stdout;
        let gateway = shown.split([' ', '/']).find_map(|word| word.parse::<Ipv4Addr>().ok());
        let packet = |source: [u8; 6], destination, (from, to, port)| -> Result<Vec<u8>> {
            let mut packet = vec![8, 0, 0, 0, 0, 0x10, 0, 0];
            let frame = PacketBuilder::ethernet2(source, destination).ipv4(from, to, 64);
            frame.udp(4000, port).write(&mut packet, b"forged")?;
            Ok(packet)
        };
        let routed = (gateway.context("no gateway")?.octets(), inside, 90);
        let published = (cluster.client.ipv4().octets(), from.ipv4().octets(), 9000);
        let receiver = task.netns.enter(|| Ok(UdpSocket::bind("0.0.0.0:90")?))?;
        receiver.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self {
            sender: from.enter(|| Ok(UdpSocket::bind(from.at(0))?))?,
            to: to.at(4789),
            receiver,
            packets: [
                packet([2, 0, 0, 0, 0, 1], mac(0x70, to.ipv4().octets()), routed)?,
                packet([2, 0, 0, 90, 0, 0], mac(0x71, inside), published)?,
            ],
        })
    }

    /// Returns true for each of the two packets that reaches the task.
    pub(super) fn arrives(&self) -> Result<[bool; 2]> {
        let mut arrived = [false; 2];
        for (packet, arrived) in self.packets.iter().zip(&mut arrived) {
            self.sender.send_to(packet, self.to)?;
            *arrived = self.receiver.recv(&mut [0; 64]).is_ok();
        }
        Ok(arrived)
    }
}
