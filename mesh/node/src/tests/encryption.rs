//! The stages of a switch, and the claims of addresses in the tunnel.

use portolan_model::{Setting, Stage};

use super::*;

fn stages(nodes: &[Node]) -> Vec<Stage> {
    nodes.iter().map(|node| node.state().encryption.stage).collect()
}

#[test]
fn a_switch_ends_without_the_node_that_began_it() {
    let mut nodes = ["n1", "n2", "n3"].map(node);
    let starting = Setting::default().next_trial().at(Stage::Starting);
    nodes[0].advance_encryption(starting);
    exchange(&mut nodes, NOW);
    let [_, others @ ..] = &mut nodes;
    for node in &mut *others {
        node.observed.applied_encryption = starting;
    }
    exchange(others, NOW + 9_999);
    assert_eq!(stages(others), [Stage::Starting; 2]);
    assert_eq!(others[0].next_deadline_ms(), Some(NOW + 10_000));
    exchange(others, NOW + 10_000);
    assert_eq!(stages(others), [Stage::On; 2]);
}

#[test]
fn a_node_that_joins_follows_the_cluster_whatever_its_own_trials_were() {
    let mut nodes = ["n1", "n2"].map(node);
    nodes[0].advance_encryption(Setting::default().next_trial().at(Stage::On));
    let failed = (0..3).fold(Setting::default(), |last, _| last.next_trial().at(Stage::Failed));
    nodes[1].advance_encryption(failed);
    exchange(&mut nodes, NOW);
    assert_eq!(stages(&nodes), [Stage::On; 2]);
    // The first snapshot of the next agent has the setting, before any member has answered.
    let alone = restarted("n2", nodes[1].state().clone());
    assert_eq!(alone.snapshot().encryption().stage, Stage::On);
}

#[test]
fn the_later_of_two_claims_of_an_address_moves() {
    let mut nodes = ["n1", "n2"].map(node);
    nodes[0].advance_encryption(Setting::default().next_trial());
    exchange(&mut nodes, NOW);
    let first = nodes[0].state().tunnel_address.unwrap();
    let mut state = nodes[1].state().clone();
    state.tunnel_address = Some(portolan_model::TunnelAddress { claimed_ms: NOW + 1, ..first });
    nodes[1].restore(state);
    exchange(&mut nodes, NOW + 2);
    assert_eq!(nodes[0].state().tunnel_address, Some(first));
    assert_ne!(nodes[1].state().tunnel_address.unwrap().ip, first.ip);
    assert_eq!(nodes[0].snapshot().tunnel_ends().len(), 2);
}
