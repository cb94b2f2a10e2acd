//! Tests of packets with a VLAN tag. They are sent through a cable, because only the kernel's receive path removes the
//! tag. A test run does not.

use std::{io, os::fd::AsRawFd};

use rustix::net::{AddressFamily, SocketType, socket};

use super::*;

/// Sends a frame on a link.
fn send(link: &str, frame: &[u8]) {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, None).unwrap();
    // SAFETY: all zero is a valid value.
    #[expect(unsafe_code, reason = "plain bytes")]
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    to.sll_family = libc::AF_PACKET as u16;
    to.sll_ifindex = links::index(link).unwrap().cast_signed();
    // SAFETY: both pointers refer to as many bytes as the call is told.
    #[expect(unsafe_code, reason = "no crate that is used here has this address")]
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            size_of_val(&to) as u32,
        )
    };
    assert_eq!(sent, frame.len().cast_signed(), "{}", io::Error::last_os_error());
}

/// The packet is for the VLAN's link, where the program sees it without the tag.
#[test]
fn a_packet_with_a_tag_is_left_alone() {
    on_rig(|rig| {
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
