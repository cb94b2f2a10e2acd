use std::{cell::Cell, io};

use portolan_docker::{EngineState, LabelPolicy, Observed, observed::read};
use portolan_model::{DockerPart, Encryption, NodeId};
use portolan_overlay::OverlayLinks;
use serde_json::json;

use super::*;

const END: Vtep = Vtep { address: std::net::Ipv4Addr::new(10, 77, 0, 1), port: 4789 };

#[derive(Default)]
struct FakeKernel {
    fails: bool,
    links: DockerLinks,
    mtu: Cell<Option<u32>>,
}

impl Kernel for FakeKernel {
    fn links(&self) -> DockerLinks {
        self.links.clone()
    }

    fn set_mtu(&self, _: &DockerLinks, mtu: Option<u32>) -> io::Result<()> {
        if self.fails {
            return Err(io::Error::other("no memory"));
        }
        self.mtu.set(mtu);
        Ok(())
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        ip == END.address
    }

    fn source(&self, _: IpAddr) -> Option<IpAddr> {
        Some(END.address.into())
    }
}

/// Returns the snapshot of a node that encrypts Docker's networks.
fn sealed() -> Snapshot {
    let mut snapshot = (*portolan_fixtures::context().snapshot).clone();
    let setting = DockerSetting::default().next(DockerGoal::On);
    let docker = Some(DockerPart {
        setting,
        phase: DockerPhase::Sealed,
        end: Some(END),
        ..DockerPart::default()
    });
    Arc::make_mut(snapshot.nodes.get_mut(&snapshot.me).unwrap()).encryption =
        Some(Encryption { docker, ..Encryption::default() });
    snapshot
}

fn engine_at(address: &str) -> EngineView {
    let swarm = json!({"NodeID": "id1", "LocalNodeState": "active", "NodeAddr": address});
    let observed =
        Observed { engine: read(json!({"Swarm": swarm})).unwrap(), ..Observed::default() };
    let wanted = portolan_docker::translate(&observed, &LabelPolicy::default());
    EngineView { link: EngineLink::Up, known: Some(Arc::new(EngineState { observed, wanted })) }
}

fn scanner() -> Scanner {
    Scanner { is_engine_understood: true, ..Scanner::new(Instant::now()) }
}

/// Returns the port that a worker without a saved end finds.
fn port(of_links: &[u16], of_manager: Option<u16>, has_container: bool) -> Option<u16> {
    let mut snapshot = sealed();
    for node in snapshot.nodes.values_mut().map(Arc::make_mut) {
        let encryption = node.encryption.get_or_insert_default();
        match &mut encryption.docker {
            Some(part) => part.end = None,
            None => encryption.swarm_port = of_manager,
        }
    }

    let mut engine = engine_at("10.77.0.1");
    let observed = &mut Arc::make_mut(engine.known.as_mut().unwrap()).observed;
    observed.networks.push(read(json!({"Id": "n0", "Driver": "overlay"})).unwrap());
    let container = json!({
        "Id": "c", "State": {"Status": "running", "Running": true},
        "NetworkSettings": {"Networks": {"back": {"NetworkID": "n0"}}},
    });
    observed.containers.extend(has_container.then(|| read(container).unwrap()));

    let links = of_links.iter().enumerate().map(|(number, port)| {
        (format!("n{number}"), OverlayLinks { ports: [*port].into(), ..OverlayLinks::default() })
    });
    let kernel = FakeKernel { links: DockerLinks(links.collect()), ..FakeKernel::default() };
    scanner().scan(&kernel, &snapshot, &engine, 1390).end.map(|end| end.unwrap().port)
}

#[test]
fn the_port_is_never_a_guess() {
    for has_container in [false, true] {
        for of_manager in [None, Some(7789)] {
            assert_eq!(port(&[7789, 7789], of_manager, has_container), Some(7789));
            assert_eq!(port(&[7789, 4789], of_manager, has_container), None);
            // Without its links, a container's node knows neither its address nor its peers.
            assert_eq!(port(&[], of_manager, has_container), of_manager.filter(|_| !has_container));
        }
        assert_eq!(port(&[4789], Some(7789), has_container), None);
    }
}

const REAL: [u8; 4] = [10, 78, 0, 2];
const GUESSED: [u8; 4] = [10, 77, 0, 2];

/// Returns the snapshot of an encrypting node, whose peer `n2` has announced an address.
fn with_peer(announced: Option<[u8; 4]>, capabilities: Vec<u32>) -> Snapshot {
    let mut snapshot = sealed();
    let peer = Arc::make_mut(snapshot.nodes.get_mut(&NodeId::of_name("n2")).unwrap());
    let end = announced.map(|address| Vtep { address: address.into(), ..END });
    let docker = Some(DockerPart { end, ..DockerPart::default() });
    peer.encryption = Some(Encryption { docker, ..Encryption::default() });
    peer.capabilities = Some(capabilities);
    snapshot
}

fn set_own_part(snapshot: &mut Snapshot, goal: DockerGoal) {
    let setting = DockerSetting::default().next(goal);
    let docker = Some(DockerPart { setting, ..DockerPart::default() });
    Arc::make_mut(snapshot.nodes.get_mut(&snapshot.me).unwrap()).encryption =
        Some(Encryption { docker, ..Encryption::default() });
}

fn scan_with(snapshot: &Snapshot, remotes: &[[u8; 4]]) -> DockerOverlays {
    let remotes = remotes.iter().copied().map(IpAddr::from).collect();
    let links = OverlayLinks { ports: [END.port].into(), remotes, subnets: Vec::new() };
    let links = DockerLinks([("n0".to_owned(), links)].into());
    let kernel = FakeKernel { links, ..FakeKernel::default() };
    let mut scanner = Scanner { has_peers: true, ..scanner() };
    scanner.scan(&kernel, snapshot, &engine_at("10.77.0.1"), 1390)
}

#[test]
fn a_node_keeps_its_end_until_its_peers_know_theirs() {
    let has_end = |announced, capabilities, remotes: &[[u8; 4]]| {
        scan_with(&with_peer(Some(announced), capabilities), remotes).end.is_some()
    };
    assert!(!has_end(GUESSED, Vec::new(), &[REAL]), "an agent of 0.8 has guessed");
    assert!(has_end(GUESSED, Capability::own(), &[REAL]), "it was upgraded, and follows");
    assert!(has_end(REAL, Vec::new(), &[REAL, [10, 78, 0, 3]]), "a third node has no agent");
    assert!(!has_end(REAL, Capability::own(), &[]), "Docker's gossip is slow");
}

#[test]
fn a_guessing_node_that_is_away_holds_only_nodes_that_have_an_end() {
    let mut snapshot = with_peer(Some(GUESSED), Vec::new());
    let id = NodeId::of_name("n2");
    let peer = snapshot.nodes.remove(&id).unwrap();
    snapshot.away.insert(id, peer);
    let scan = scan_with(&snapshot, &[[10, 78, 0, 3]]);
    assert_eq!((scan.end, scan.held_by.as_deref()), (None, Some("n2")));

    set_own_part(&mut snapshot, DockerGoal::On);
    assert_eq!(scan_with(&snapshot, &[[10, 78, 0, 3]]).end, Some(Ok(END)));
}

#[test]
fn a_survey_waits_for_the_nodes_that_may_guess() {
    let (mut scanner, now) = (scanner(), Instant::now());
    for (announced, has_end) in [(None, false), (Some(GUESSED), false), (Some(REAL), true)] {
        let mut snapshot = with_peer(announced, Vec::new());
        snapshot.nodes.retain(|_, node| ["n1", "n2"].contains(&node.name.as_str()));
        set_own_part(&mut snapshot, DockerGoal::Survey);
        assert!(scanner.is_due(&snapshot, now), "{announced:?}");
        assert_eq!(scan_with(&snapshot, &[REAL]).end.is_some(), has_end, "{announced:?}");
    }
}

#[test]
fn an_engine_that_is_not_understood_leaves_the_end_unknown() {
    let mut scanner = Scanner::new(Instant::now());
    let scan = scanner.scan(&FakeKernel::default(), &sealed(), &engine_at("10.77.0.1"), 1390);
    assert_eq!(scan.end, None);
}

#[test]
fn a_missing_engine_leaves_the_nodes_end_unknown_and_so_encrypted() {
    let end = |engine| scanner().scan(&FakeKernel::default(), &sealed(), &engine, 1390).end;
    for link in [EngineLink::Absent("no socket".into()), EngineLink::Down("refused".into())] {
        assert_eq!(end(EngineView { link, known: None }), None);
    }
    assert_eq!(end(engine_at("10.77.0.1")), Some(Ok(END)));
    assert_eq!(end(engine_at("192.0.2.1")), Some(Err(DockerUnfit::Translated)));
}

#[test]
fn a_refused_mtu_is_reported_and_tried_again_ever_more_slowly() {
    let (snapshot, engine, mut now) = (sealed(), engine_at("10.77.0.1"), Instant::now());
    let (mut scanner, mut kernel) =
        (Scanner::new(now), FakeKernel { fails: true, ..FakeKernel::default() });
    assert!(!scanner.is_due(&portolan_fixtures::context().snapshot, now), "never encrypted");
    for wait_ms in [80, 320, 1280, 5120, 20_000, 20_000] {
        assert!(scanner.is_due(&snapshot, now) && !scanner.is_due(&snapshot, now));
        assert!(
            scanner.scan(&kernel, &snapshot, &engine, 1390).no_mtu.is_some() && scanner.is_active
        );
        now += Duration::from_millis(wait_ms);
        assert_eq!(scanner.scan_at, now);
    }
    kernel.fails = false;
    assert_eq!(scanner.scan(&kernel, &snapshot, &engine, 1390).no_mtu, None);
    assert_eq!(kernel.mtu.get(), Some(1390));
    for fails in [true, false] {
        kernel.fails = fails;
        scanner.scan(&kernel, &portolan_fixtures::context().snapshot, &engine, 1390);
        assert_eq!((scanner.is_active, kernel.mtu.get().is_some()), (fails, fails), "turned off");
    }
}
