//! Tests of attaching the programs to links.

use std::{
    net::{SocketAddr, UdpSocket},
    process::Command,
    sync::mpsc::{self, TryRecvError},
};

use aya::programs::TcAttachType;
use portolan_testbed::wait_until;
use rustix::thread::{UnshareFlags, gettid};

use super::*;
use crate::testing::isolate;

/// Runs a test on a thread to which the kernel claims to be Linux 2.6 (personality(2)).
fn on_old_version(test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let inside = || {
            const UNAME26: libc::c_ulong = 0x0002_0000;
            // SAFETY: this only changes what uname(2) tells this thread and the threads that it
            // starts.
            #[expect(unsafe_code, reason = "no crate here wraps the call")]
            let before = unsafe { libc::personality(UNAME26) };
            assert!(before >= 0);
            let version = rustix::system::uname();
            assert!(version.release().to_bytes().starts_with(b"2.6."), "{version:?}");
            test();
        };
        scope.spawn(inside).join().unwrap();
    });
}

/// RHEL 9.4 claims to be Linux 5.14, and has the TCX of Linux 6.6.
#[test]
fn tcx_is_used_whatever_version_the_kernel_has() {
    on_old_version(|| {
        only(V4, |rig| {
            let node_config = rig.plane.node_config.clone();
            rig.plane.configure(&node_config).unwrap();
            let id = rig.program(FROM_MESH).info().unwrap().id();
            let (_, attached) = SchedClassifier::query_tcx("lo", TcAttachType::Ingress).unwrap();
            assert!(attached.iter().any(|info| info.id() == id), "{attached:?}");
        });
    });
}

#[test]
fn a_task_whose_link_is_gone_is_no_fault_of_the_fast_path() {
    only(V4, |rig| {
        let mut node_config = rig.plane.node_config.clone();
        node_config.tasks.get_mut(&LOCAL.0.into()).unwrap().link = "gone".to_owned();
        rig.plane.configure(&node_config).unwrap();
    });
}

/// The agent notices a missing pin by itself.
#[test]
fn a_detached_program_is_reported_once_and_a_missing_pin_is_not() {
    only(V4, |rig| {
        let (config, pin) = (rig.plane.node_config.clone(), rig.plane.pins.join("from_mesh-1"));
        let mut repair = || {
            rig.plane.configure(&config).unwrap();
            rig.plane.take_detached()
        };
        assert!(repair().is_empty());
        portolan_testbed::detach_link(&pin).unwrap();
        assert_eq!(repair(), [pin.as_path()]);
        assert!(repair().is_empty());
        portolan_testbed::detach_link(&pin).unwrap();
        fs::remove_file(&pin).unwrap();
        assert!(repair().is_empty() && pin.exists());
    });
}

/// Returns the filters for packets that arrive on a link.
fn filters(link: &str) -> String {
    let output = Command::new("tc").args(["filter", "show", "dev", link, "ingress"]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Tests the way without TCX. If a datagram reaches the node's socket, the programs have not seen
/// it.
#[test]
fn filters_are_replaced_while_packets_pass_and_leave_others_alone() {
    only(V4, |rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        let pins = rig.plane.pins.clone();
        let mut next = EbpfPlane::open_with(pins.parent().unwrap(), &[("flows", 4096)]).unwrap();
        let settle = |plane: &mut EbpfPlane, outside: &[&str]| {
            let outside = outside.iter().map(|link| (*link).to_owned()).collect();
            let wanted = BTreeMap::from([(FROM_OUTSIDE, outside)]);
            let errors = links::settle(&mut plane.object, false, &pins, &wanted, &mut Vec::new());
            assert!(errors.is_empty(), "{errors:?}");
        };
        thread::scope(|scope| {
            let (tell, told) = mpsc::channel();
            let (plug, plugged) = mpsc::channel::<()>();
            scope.spawn(move || {
                isolate(UnshareFlags::NEWNET);
                tell.send(gettid().as_raw_nonzero()).unwrap();
                plugged.recv().unwrap();
                ip("address add 10.77.0.99/24 dev client");
                ip("link set client up");
                let client = UdpSocket::bind(SocketAddr::from(CLIENT)).unwrap();
                // Send until the other end of the channel is dropped.
                while plugged.try_recv() == Err(TryRecvError::Empty) {
                    // Sending fails until both ends of the cable are up.
                    let _ = client.send_to(b"x", SocketAddr::from(FRONTEND));
                }
            });
            let elsewhere = told.recv().unwrap();
            ip(&format!("link add outside type veth peer name client netns {elsewhere}"));
            ip("address add 10.77.0.11/24 dev outside");
            ip("link set outside up");
            plug.send(()).unwrap();
            let node = UdpSocket::bind(SocketAddr::from(FRONTEND)).unwrap();
            node.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            node.recv(&mut [0]).expect("the client does not reach the node");

            settle(&mut rig.plane, &["outside"]);
            // This classic program matches no packet.
            let add = "filter add dev outside ingress pref 5 handle 7 bpf bytecode";
            let added = Command::new("tc").args(add.split(' ')).arg("1,6 0 0 0").status().unwrap();
            assert!(added.success());

            let seen = |rig: &Rig| rig.flow(CLIENT, FRONTEND, 17).map_or(0, |flow| flow.packets_in);
            let wait_for_packets = |rig: &Rig| {
                let before = seen(rig);
                wait_until(Duration::from_secs(10), "packets to pass", || {
                    Ok((seen(rig) > before + 100).then_some(()))
                })
                .unwrap();
            };
            // Datagrams from before the program was attached may still wait in the socket.
            wait_for_packets(rig);
            node.set_nonblocking(true).unwrap();
            while node.recv(&mut [0]).is_ok() {}
            for _ in 0..20 {
                for _ in 0..10 {
                    settle(&mut next, &["outside"]);
                    settle(&mut rig.plane, &["outside"]);
                }
                wait_for_packets(rig);
            }
            assert_eq!(node.recv(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
            let id = rig.program(FROM_OUTSIDE).info().unwrap().id();
            assert!(filters("outside").contains(&format!(" id {id} ")), "{}", filters("outside"));

            settle(&mut rig.plane, &[]);
            let left = filters("outside");
            assert!(
                left.contains("handle 0x7 ") && !left.contains(&format!(" id {id} ")),
                "{left}"
            );
            node.set_nonblocking(false).unwrap();
            node.recv(&mut [0]).expect("packets do not reach the node");
        });
    });
}
