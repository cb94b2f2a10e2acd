//! Nodes with identities, and callers that have none.

use std::time::Duration;

use portolan_gossip::{Caller, Credentials, StreamError, Trust, call_issuer};
use portolan_identity::{
    Admission, NodeKey, Role, Roster, Secret,
    message::{Restriction, Stage},
};
use tokio::task::JoinSet;

use crate::support::{Setup, records};

fn key(number: u8) -> NodeKey {
    NodeKey::new(Secret::new([number; 32]))
}

/// Returns the roster of the founder n1, with the members up to a number.
fn roster(members: u8) -> Roster {
    let mut roster = Roster::found(&key(1), "n1", 0).unwrap();
    for number in 2..=members {
        let (name, role) = (format!("n{number}"), Role::Member);
        let admission = Admission { name, key: key(number).public(), role, swarm: None, at_ms: 0 };
        roster.admit(&key(1), admission).unwrap();
    }
    roster
}

fn credentials(number: u8, roster: Roster) -> Credentials {
    Credentials {
        key: key(number),
        roster,
        stage: Stage::Required,
        restriction: Restriction::default(),
    }
}

fn trust(number: u8, roster: Roster) -> Trust {
    Trust::new(Some(credentials(number, roster))).0
}

#[tokio::test]
async fn a_removed_node_is_dropped_although_another_member_still_repeats_it() {
    let setup = Setup::new();
    // The founder's copy of the roster is old. The others prove their admissions when they connect.
    let of_one = trust(1, roster(1));
    let one = setup.node("n1", 201).trust(of_one.clone()).start_echo().await;
    let two = setup.node("n2", 202).trust(trust(2, roster(3))).joining(&[&one]).start().await;
    let three = setup.node("n3", 203).trust(trust(3, roster(3))).joining(&[&one]).start().await;
    three.gossip.set_records(records(&[("k", "1")])).unwrap();
    one.sees(&three, &[("k", "1")]).await;
    two.sees(&three, &[("k", "1")]).await;

    // Only n1 trusts the signer of this removal. So n3 goes on as a stolen node would, and n2 as one that was away.
    let mut removal = roster(3);
    removal.add_root(&key(2), 1).unwrap();
    removal.remove(&key(2), "n3", false, |_| true).unwrap();
    of_one.change(|own| own.roster.await_root(Some(key(2).public())));
    of_one.merge(removal.log());
    let is_gone = |view: &portolan_gossip::View| {
        !view.members.contains_key(&three.id) && !view.owners.contains_key(&three.id)
    };
    one.until("the removal", is_gone).await;
    three.gossip.set_records(records(&[("k", "2")])).unwrap();
    two.sees(&three, &[("k", "2")]).await;
    two.gossip.set_records(records(&[("later", "")])).unwrap();
    one.sees(&two, &[("later", "")]).await;
    three.gossip.greet(one.addr);
    one.until_stats("a refused datagram", |stats| stats.drops.not_admitted > 0).await;
    assert!(is_gone(&one.view()));
    assert!(matches!(three.gossip.ask(one.addr, b"?").await, Err(StreamError::Refused)));
    assert_eq!(one.gossip.stats().await.drops.limit, 0);
}

#[tokio::test]
async fn strangers_reach_only_the_program_that_admits() {
    let setup = Setup::new();
    let (of_one, mut calls) = Trust::new(Some(credentials(1, roster(1))));
    let one = setup.node("n1", 204).trust(of_one).start_echo().await;
    let mut program = JoinSet::new();
    program.spawn(async move {
        while let Some(call) = calls.recv().await {
            call.question.answer(format!("{:?}", call.caller).into());
        }
    });
    let (guest, issuer) = (key(9), (one.addr, key(1).public().fingerprint()));
    let answer = call_issuer(issuer, "test", &guest, b"?").await.unwrap();
    assert_eq!(answer, format!("{:?}", Caller::Guest(guest.public())));
    let other = call_issuer((one.addr, key(2).public().fingerprint()), "test", &guest, b"?").await;
    assert!(matches!(other, Err(StreamError::NotIssuer)));
    assert!(call_issuer(issuer, "test", &guest, &vec![0; 40_000]).await.is_err());

    let old = setup.node("old", 205).start().await;
    assert!(matches!(old.gossip.ask(one.addr, b"?").await, Err(StreamError::NeedsIdentity)));
    let answer = old.gossip.call_with_shared_key(one.addr, &guest, b"?").await.unwrap();
    assert_eq!(answer, format!("{:?}", Caller::KeyHolder(guest.public())));

    // This node has founded a cluster of its own, under a member's name.
    let foreign = trust(8, Roster::found(&key(8), "n1", 0).unwrap());
    let foreign = setup.node("n1", 206).fresh_disk().trust(foreign).start().await;
    assert!(matches!(foreign.gossip.ask(one.addr, b"?").await, Err(StreamError::Refused)));

    let flood = async {
        while !matches!(call_issuer(issuer, "test", &guest, b"?").await, Err(StreamError::Busy)) {}
    };
    tokio::time::timeout(Duration::from_secs(20), flood).await.expect("a limit on handshakes");
}

#[tokio::test]
async fn a_removed_node_returns_with_a_new_key_while_it_runs() {
    let setup = Setup::new();
    let (of_one, of_two) = (trust(1, roster(2)), trust(2, roster(2)));
    let one = setup.node("n1", 207).trust(of_one.clone()).start().await;
    let two = setup.node("n2", 208).trust(of_two.clone()).joining(&[&one]).start().await;
    two.gossip.set_records(records(&[("k", "1")])).unwrap();
    one.sees(&two, &[("k", "1")]).await;
    let mut next = roster(2);
    next.remove(&key(1), "n2", false, |_| true).unwrap();
    of_one.merge(next.log());
    two.until("its own removal", |view| view.members.len() == 1).await;

    let (name, role) = ("n2".to_owned(), Role::Member);
    let admission = Admission { name, key: key(7).public(), role, swarm: None, at_ms: 1 };
    next.admit(&key(1), admission).unwrap();
    of_one.merge(next.log());
    of_two.replace(credentials(7, next));
    two.gossip.join(vec![one.addr]);
    one.sees(&two, &[("k", "1")]).await;
}
