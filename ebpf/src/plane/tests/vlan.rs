//! Tests of packets with a VLAN tag. They are sent through a cable, because only the kernel's receive path removes the
//! tag. A test run does not.

use std::os::fd::AsRawFd;

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{MsgFlags, sendto},
};
use rustix::net::{AddressFamily, SocketType, socket};

use super::*;

/// Sends a frame on a link.
fn send(link: &str, frame: &[u8]) {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, None).unwrap();
    let addresses = getifaddrs().unwrap().filter(|at| at.interface_name == link);
    let to = addresses.filter_map(|at| at.address).find(|at| at.as_link_addr().is_some());
    sendto(socket.as_raw_fd(), frame, &to.unwrap(), MsgFlags::empty()).unwrap();
}

/// The packet is for the VLAN's link, where the program sees it without the tag.
#[test]
fn a_packet_with_a_tag_is_left_alone() {
    only(V4, |rig| {
        cable("cable", "nic");
        let mut node_config = rig.plane.node_config.clone();
        node_config.outside.insert("nic".into());
        rig.plane.configure(&node_config).unwrap();
        rig.serve(Protocol::Udp, &[REMOTE]);

        let plain = udp(CLIENT, FRONTEND, b"x");
        let mut tagged = udp((CLIENT.0, 1), FRONTEND, b"x");
        tagged.splice(12..12, [0x81, 0, 0, 5]);
        send("cable", &tagged);
        send("cable", &plain);
        let arrived = portolan_testbed::wait_until(Duration::from_secs(5), "the second", || {
            Ok(rig.flow(CLIENT, FRONTEND, 17))
        });
        assert_eq!(arrived.unwrap().kind, FLOW_ENTRY);
        assert!(rig.flow((CLIENT.0, 1), FRONTEND, 17).is_none());
        assert_eq!(rig.count("new_flow"), 1);
    });
}
