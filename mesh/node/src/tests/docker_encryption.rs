//! The phases by which Docker's networks are encrypted.

use portolan_model::{
    DockerGoal,
    DockerPhase::{self, Plain, Ready, Sealed, Sending},
    DockerUnfit, Setting, Stage, Vtep,
};

use super::*;

/// Lets some seconds pass. Each node reaches the first `reached` nodes in the tunnel. Returns the phases.
fn pass(nodes: &mut [Node], seconds: std::ops::Range<u64>, reached: usize) -> Vec<DockerPhase> {
    let contacts: Vec<_> = nodes.iter().take(reached).map(|node| node.identity.id).collect();
    for second in seconds {
        for (at, node) in nodes.iter_mut().enumerate() {
            let end = Vtep { address: [10, 0, 0, at as u8].into(), port: 4789 };
            let (applied, contacts) = (phase(node), contacts.iter().copied().collect());
            node.observed.overlay =
                ObservedOverlay { end: Some(Ok(end)), applied, refuses_all: false, contacts };
        }
        exchange(nodes, NOW + 1_000 * second);
    }
    nodes.iter().map(phase).collect()
}

fn phase(node: &Node) -> DockerPhase {
    node.state().docker_encryption.phase
}

fn set(node: &mut Node, goal: DockerGoal) {
    node.advance_docker_encryption(node.snapshot().docker_setting().next(goal));
}

fn turned_on() -> [Node; 2] {
    let mut nodes = ["n1", "n2"].map(node);
    nodes[0].advance_encryption(Setting::default().next_trial().at(Stage::On));
    set(&mut nodes[0], DockerGoal::On);
    nodes
}

#[test]
fn nodes_take_one_phase_at_a_time_in_both_directions() {
    let mut nodes = turned_on();
    for (second, phase) in (0..).zip([Ready, Sending, Sealed, Sealed]) {
        assert_eq!(pass(&mut nodes, second..second + 1, 2), [phase; 2]);
    }
    set(&mut nodes[1], DockerGoal::Off);
    for (second, phase) in (4..).zip([Sending, Ready, Plain]) {
        assert_eq!(pass(&mut nodes, second..second + 1, 2), [phase; 2]);
    }
    assert_eq!(nodes[0].snapshot().docker_ways(), None);
}

#[test]
fn nothing_is_sent_into_a_tunnel_that_does_not_answer() {
    let mut nodes = turned_on();
    assert_eq!(pass(&mut nodes, 0..9, 0), [Ready; 2]);
    assert_eq!(pass(&mut nodes, 9..11, 2), [Sealed; 2]);
}

#[test]
fn only_the_last_agent_of_a_node_returns_its_pairs_to_clear_text() {
    let mut nodes = turned_on();
    pass(&mut nodes, 0..3, 2);
    assert_eq!(pass(&mut nodes, 3..9, 0), [Sealed; 2], "the tunnel is silent");
    let end = Some(Err(DockerUnfit::SeveralAddresses));
    nodes[1].observed.overlay = ObservedOverlay { end, ..ObservedOverlay::default() };
    exchange(&mut nodes, NOW + 9_000);
    assert_eq!(
        restarted("n2", nodes[1].state().clone()).snapshot().own_docker_part().phase,
        Sealed
    );

    nodes[1].give_up_docker_encryption();
    assert_eq!(pass(&mut nodes, 10..13, 2), [Sealed, Plain]);
    assert_eq!(nodes[0].snapshot().docker_ways().unwrap().at_least(Ready).count(), 0);
}

#[test]
fn it_ends_with_the_tunnel_and_does_not_return_with_it() {
    let mut nodes = turned_on();
    pass(&mut nodes, 0..3, 2);
    let off = nodes[0].snapshot().encryption().at(Stage::Off);
    nodes[0].advance_encryption(off);
    assert_eq!(pass(&mut nodes, 3..4, 2), [Plain; 2]);
    nodes[0].advance_encryption(off.next_trial().at(Stage::On));
    assert_eq!(pass(&mut nodes, 4..9, 2), [Plain; 2]);
}
