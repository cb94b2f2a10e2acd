//! Tests that flows go on in a build with other map layouts.

use super::*;
use crate::{inherit, layout::HANDOVER_RUNNING, maps, pins};

const SIZES: [(&str, u32); 1] = [("flows", 4096)];

/// Compiles a build whose header has these replacements, and pins its maps in a directory beside this build's. Returns
/// that directory.
fn other_build(rig: &Rig, changes: &[(&str, &str)]) -> PathBuf {
    let sources = tempfile::tempdir().unwrap();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/bpf")).unwrap() {
        let file = file.unwrap().path();
        let mut text = fs::read_to_string(&file).unwrap();
        if file.ends_with("layout.h") {
            for (from, to) in changes {
                assert!(text.contains(from), "{from}");
                text = text.replace(from, to);
            }
        }
        fs::write(sources.path().join(file.file_name().unwrap()), text).unwrap();
    }
    let object =
        compilers::compile("clang", "-c", &format!("{}/fast_path", sources.path().display()));
    let pins = rig.plane.pins.with_file_name("v0");
    maps::load(&object, &pins, &SIZES).unwrap();
    pins
}

/// Removes the pins of this build, and opens it anew.
fn follow(rig: &mut Rig) -> Predecessor {
    pins::remove_dir(&rig.plane.pins).unwrap();
    let pins = rig.plane.pins.parent().unwrap().to_owned();
    *rig = Rig::new(&pins, &SIZES);
    rig.plane.predecessor().clone()
}

#[test]
fn flows_go_on_in_a_build_with_other_layouts() {
    only(V4, |rig| {
        rig.serve(Protocol::Tcp, &[LOCAL, REMOTE]);
        let data = |port| tcp((CLIENT.0, port), FRONTEND, ACK, &[], b"data");
        let backends: Vec<End> = (1000..1003).map(|port| rig.send((CLIENT.0, port), SYN)).collect();
        let served = rig.plane.dump().unwrap();

        // Copy to the other build and back. Some fields have another place there, some are missing, and some are new.
        let other = other_build(
            rig,
            &[
                ("struct address saddr, daddr;", "struct address daddr, saddr;"),
                ("struct flow {\n", "struct flow {\n\t__u64 is_new;\n"),
                ("struct backend {\n", "struct backend {\n\t__u32 is_new[3];\n"),
                ("struct frontend_label {\n", "struct frontend_label {\n\t__u8 is_new;\n"),
                ("SPARSE(BPF_MAP_TYPE_PERCPU_HASH, b", "MAP(BPF_MAP_TYPE_PERCPU_ARRAY, b"),
                ("\t__u64 flows, bytes_in,", "\t__u64 is_new, flows, bytes_in,"),
            ],
        );
        inherit::all(&rig.plane.pins, &other).unwrap();
        inherit::flows(&rig.plane.pins, &other).unwrap();
        assert_eq!(follow(rig), Predecessor::Inherited(other.clone()));
        assert_eq!(rig.plane.dump().unwrap(), served);

        // Until the handover, the other build's programs serve everything.
        let syn = tcp((CLIENT.0, 2000), FRONTEND, SYN, &[], b"");
        let left = |rig: &mut Rig, packet: &[u8]| rig.run(FROM_OUTSIDE, packet).0 == NEXT;
        assert!(left(rig, &syn) && left(rig, &data(1000)));
        // Then they serve the flows that are not copied yet.
        rig.plane.write_handover(HANDOVER_RUNNING).unwrap();
        assert!(left(rig, &data(1000)));
        let next = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        assert_eq!(next, backends[1], "the next turn");
        inherit::flows(&other, &rig.plane.pins).unwrap();
        rig.forget((CLIENT.0, 1001), FRONTEND, 6);
        rig.redirected(FROM_OUTSIDE, &data(1000));
        rig.plane.take_over().unwrap();

        for (port, backend) in (1000..).zip(&backends) {
            let out = rig.redirected(FROM_OUTSIDE, &data(port));
            assert_eq!(ends(&out), ((CLIENT.0, port), *backend));
        }
        let packets = |port| rig.flow((CLIENT.0, port), FRONTEND, 6).unwrap().packets_in;
        assert_eq!([packets(1000), packets(1001)], [3, 2], "only missing flows are copied");
    });
}

#[test]
fn maps_with_another_meaning_are_not_inherited() {
    only(V4, |rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        other_build(rig, &[("\t__u32 idle_ms; /* after", "\t__u64 idle_ms; /* after")]);
        let Predecessor::TooDifferent(why) = follow(rig) else {
            panic!("taken over");
        };
        assert_eq!(why, "opening: a value has a different layout");
        assert!(rig.plane.dump().unwrap().is_empty());
        rig.plane.take_over().unwrap();
    });
}

/// Pins outlive agents, so they must not serve any other network namespace.
#[test]
fn pins_are_of_one_network_namespace_and_of_one_size() {
    only(V4, |rig| {
        let pins = rig.plane.pins.parent().unwrap();
        let error = EbpfPlane::open_with(pins, &[("flows", 4097)]).err().unwrap();
        assert!(matches!(error, EbpfError::Size { present: 4096, .. }), "{error}");
        assert!(error.to_string().contains("stop the agent"), "{error}");
        EbpfPlane::open_with(pins, &SIZES).unwrap();
        let host = rig.plane.maps.host.get(&0, 0).unwrap();
        crate::testing::isolate(rustix::thread::UnshareFlags::NEWNET);
        let error = EbpfPlane::open_with(pins, &SIZES).err().unwrap();
        assert!(matches!(error, EbpfError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("--bpf-dir"), "{error}");
        assert_eq!(rig.plane.maps.host.get(&0, 0).unwrap(), host);
    });
}

#[test]
fn the_running_programs_go_on_encrypting_while_the_next_agent_starts() {
    only(V4, |rig| {
        rig.plane.node_config.ways.sends_only_encrypted = true;
        rig.plane.node_config.ways.takes_only_encrypted = true;
        rig.plane.node_config.wireguard = Some(("lo".to_owned(), 4799));
        rig.plane.write_node_config().unwrap();
        let settings = |rig: &mut Rig| {
            let host = rig.plane.maps().host.get(&0, 0).unwrap();
            (host.ways, host.wireguard_link, host.tunnel_port)
        };
        let before = settings(rig);
        assert!(before.0 != 0 && before.1 != 0);
        let _next =
            EbpfPlane::open_with(rig.plane.pins.parent().unwrap(), &[("flows", 4096)]).unwrap();
        assert_eq!(settings(rig), before);
    });
}

/// The next agent may end or hang before it serves, and Swarm's mesh has to keep the ports then.
#[test]
fn a_lease_that_has_run_out_stays_so_while_the_next_agent_starts() {
    only(V4, |rig| {
        let root = rig.plane.pins.parent().unwrap().to_owned();
        assert!(pins::end_lease(&root).unwrap());
        let ended = rig.plane.maps().host.get(&0, 0).unwrap().lease;
        let _next = EbpfPlane::open_with(&root, &[("flows", 4096)]).unwrap();
        assert_eq!(rig.plane.maps().host.get(&0, 0).unwrap().lease, ended);
    });
}
