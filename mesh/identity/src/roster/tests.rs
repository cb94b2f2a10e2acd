//! Tests of the rules by which rosters accept statements.

use proptest::prelude::*;

use super::*;
use crate::{NodeKey, Secret, SwarmNode};

pub(super) fn key(name: &str) -> NodeKey {
    let mut seed = [0; 32];
    seed[..name.len()].copy_from_slice(name.as_bytes());
    NodeKey::new(Secret::new(seed))
}

fn admission(name: &str, role: Role) -> Admission {
    Admission { name: name.to_owned(), key: key(name).public(), role, swarm: None, at_ms: 5 }
}

/// Returns a cluster in which a has admitted the signer b and the member c, and b the members d and e.
fn cluster() -> Roster {
    let mut roster = Roster::found(&key("a"), "a", 1).unwrap();
    roster.admit(&key("a"), admission("b", Role::Signer)).unwrap();
    for (signer, name) in [("a", "c"), ("b", "d"), ("b", "e")] {
        roster.admit(&key(signer), admission(name, Role::Member)).unwrap();
    }
    roster
}

fn names(roster: &Roster) -> String {
    let names: BTreeSet<_> = roster.members().values().map(|it| it.name.as_str()).collect();
    names.into_iter().collect()
}

pub(super) fn learn(roster: &mut Roster, from: &Roster) -> Merged {
    roster.merge(&from.missing_in(&roster.ids()))
}

#[test]
fn only_signers_admit_and_remove() {
    let mut roster = cluster();
    let no_signer = Err(RosterError::NoSigner(vec!["a".into(), "b".into()]));
    assert_eq!(roster.admit(&key("c"), admission("x", Role::Member)), no_signer);
    assert_eq!(roster.remove(&key("c"), "d", false, |_| true), no_signer);
    let content = Content::Admission(admission("x", Role::Signer));
    let grant = |name| Some(roster.member(name).unwrap().admission);
    let forged = [("c", grant("c")), ("x", None), ("c", grant("a"))]
        .map(|(by, grant)| Statement::sign(&key(by), grant, &content).unwrap());
    assert_eq!(roster.merge(&forged), Merged { accepted: 0, refused: 3 });
    assert_eq!(names(&roster), "abcde");
}

#[test]
fn a_wrong_signature_ends_a_merge() {
    let mut roster = cluster();
    let grant = Some(roster.cluster());
    let sign = |name| {
        Statement::sign(&key("x"), grant, &Content::Admission(admission(name, Role::Member)))
    };
    let forged = ["x", "y", "z"].map(|name| sign(name).unwrap());
    assert_eq!(roster.merge(&forged).refused, 1);
}

#[test]
fn a_removal_wins_over_a_later_admission_and_frees_the_name() {
    let (mut roster, mut unaware) = (cluster(), cluster());
    roster.remove(&key("a"), "c", false, |_| true).unwrap();
    unaware.admit(&key("b"), Admission { at_ms: 99, ..admission("c", Role::Signer) }).unwrap();
    assert_eq!(learn(&mut roster, &unaware).accepted, 1);
    assert_eq!(names(&roster), "abde");
    assert_eq!(roster.admit(&key("a"), admission("c", Role::Member)), Err(RosterError::Removed));

    let reinstalled = Admission { key: key("new").public(), ..admission("c", Role::Member) };
    let taken = Err(RosterError::NameTaken("c".into()));
    assert_eq!(unaware.admit(&key("a"), reinstalled.clone()), taken);
    roster.admit(&key("a"), reinstalled).unwrap();
    learn(&mut unaware, &roster);
    assert_eq!(unaware.member("c").unwrap().key, key("new").public());
    assert_eq!(unaware.digest(), roster.digest());
}

#[test]
fn a_removed_signer_keeps_only_the_named_admissions_and_signs_nothing_more() {
    let (mut roster, mut stolen) = (cluster(), cluster());
    roster.remove(&key("a"), "b", false, |name| name == "d").unwrap();
    assert_eq!(names(&roster), "acd");
    stolen.admit(&key("b"), Admission { at_ms: 0, ..admission("x", Role::Signer) }).unwrap();
    stolen.remove(&key("x"), "c", false, |_| false).unwrap();
    stolen.remove(&key("b"), "a", false, |_| false).unwrap();
    assert_eq!(roster.merge(stolen.log()), Merged { accepted: 0, refused: 3 });
    assert_eq!(names(&roster), "acd");
    assert_eq!(names(&Roster::restore(roster.log()).unwrap()), "acd");

    // The node whose admission has ended can learn that, and can be admitted again.
    let mut of_e = cluster();
    of_e.merge(&roster.proof_against(&key("e").public()));
    assert_eq!(of_e.member("e"), None);
    assert_eq!(roster.proof_against(&key("stranger").public()), []);
    roster.admit(&key("a"), admission("e", Role::Member)).unwrap();
    assert_eq!(names(&roster), "acde");
}

#[test]
fn the_founder_can_be_removed_by_a_signer_that_it_admitted() {
    let mut roster = cluster();
    assert_eq!(roster.remove(&key("a"), "a", false, |_| true), Err(RosterError::Own));
    roster.remove(&key("b"), "a", false, |_| false).unwrap();
    assert_eq!((names(&roster), roster.signers()), ("bde".to_owned(), ["b"].into()));
}

#[test]
fn a_removal_stays_if_its_signer_is_removed_meanwhile() {
    let (mut roster, mut apart) = (cluster(), cluster());
    apart.remove(&key("b"), "c", false, |_| true).unwrap();
    roster.remove(&key("a"), "b", false, |_| true).unwrap();
    learn(&mut apart, &roster);
    assert_eq!(
        (names(&apart), apart.partly_removed()),
        ("ade".to_owned(), ["c".to_owned()].into())
    );
    assert_eq!(apart.digest(), roster.digest(), "nothing is left to exchange");
    roster.remove(&key("a"), "c", false, |_| true).unwrap();
    learn(&mut apart, &roster);
    assert_eq!(apart.partly_removed(), [].into());
}

#[test]
fn a_demoted_signer_stays_a_member_and_can_be_promoted_again() {
    let (mut roster, mut unaware) = (cluster(), cluster());
    roster.demote(&key("a"), "b").unwrap();
    unaware.admit(&key("b"), admission("x", Role::Member)).unwrap();
    assert_eq!(learn(&mut roster, &unaware).refused, 1);
    assert_eq!((names(&roster), roster.signers()), ("abcde".to_owned(), ["a"].into()));
    roster.admit(&key("a"), admission("b", Role::Signer)).unwrap();
    roster.admit(&key("b"), admission("y", Role::Member)).unwrap();
    assert_eq!(names(&roster), "abcdey");
}

#[test]
fn a_new_root_counts_only_where_it_is_awaited() {
    let (mut of_c, mut of_d) = (cluster(), cluster());
    of_c.add_root(&key("c"), 9).unwrap();
    assert_eq!(learn(&mut of_d, &of_c).refused, 1);
    of_d.await_root(Some(key("c").public()));
    learn(&mut of_d, &of_c);
    assert_eq!((of_d.signers(), of_d.awaited_root()), (["a", "b", "c"].into(), None));
    assert_eq!(Roster::restore(of_d.log()).unwrap().digest(), of_c.digest());
}

#[test]
fn a_proof_admits_a_node_where_nobody_has_heard_of_it() {
    let mut away = Roster::found(&key("a"), "a", 1).unwrap();
    let proof = Statement::encode_list(&cluster().proof_for(&key("d").public()));
    away.merge(&Statement::parse_list(&proof).unwrap());
    assert_eq!(names(&away), "abd");
}

#[test]
fn a_removed_node_of_a_swarm_returns_only_if_its_removal_allows_it() {
    let node = SwarmNode { swarm: "s1".into(), node: "n1".into() };
    let mut roster = cluster();
    let placed = Admission { swarm: Some(node.clone()), ..admission("c", Role::Member) };
    roster.admit(&key("a"), placed).unwrap();
    assert_eq!(roster.member("c").unwrap().swarm.as_ref(), Some(&node));
    assert!(!roster.bars(&node));
    roster.remove(&key("a"), "c", false, |_| true).unwrap();
    assert!(roster.bars(&node));
    roster.remove(&key("a"), "c", true, |_| true).unwrap();
    assert!(!roster.bars(&node));
}

#[test]
fn a_proof_frees_the_name_of_a_reinstalled_node() {
    let (mut roster, mut away) = (cluster(), cluster());
    for (name, signer, new) in [("a", "b", "a2"), ("b", "a2", "b2")] {
        roster.remove(&key(signer), name, false, |_| true).unwrap();
        let again = Admission { key: key(new).public(), ..admission(name, Role::Signer) };
        roster.admit(&key(signer), Admission { at_ms: 9, ..again }).unwrap();
    }
    away.merge(&roster.proof_for(&key("b2").public()));
    assert_eq!(away.members(), roster.members());
}

#[test]
fn a_signer_that_has_lost_its_name_is_listed_and_ends_with_its_own_signer() {
    let (mut roster, mut apart) = (cluster(), cluster());
    roster.admit(&key("a"), admission("x", Role::Member)).unwrap();
    let loser = Admission { key: key("loser").public(), at_ms: 9, ..admission("x", Role::Signer) };
    apart.admit(&key("b"), loser.clone()).unwrap();
    learn(&mut roster, &apart);
    assert_eq!(roster.hidden_signers().collect::<Vec<_>>(), [&loser]);
    apart.admit(&key("loser"), admission("y", Role::Member)).unwrap();
    for name in ["b".to_owned(), loser.key.fingerprint().to_string()] {
        let mut roster = roster.clone();
        roster.remove(&key("a"), &name, false, |_| true).unwrap();
        assert_eq!(learn(&mut roster, &apart), Merged { accepted: 0, refused: 1 });
        assert!(roster.hidden_signers().next().is_none() && roster.member("x").is_some());
    }
}

#[test]
fn the_last_signer_of_a_chain_makes_no_other_until_it_is_recovered() {
    let name = |number: usize| format!("s{number}");
    let mut roster = Roster::found(&key("s1"), "s1", 1).unwrap();
    for number in 1..MAX_CHAIN {
        roster.admit(&key(&name(number)), admission(&name(number + 1), Role::Signer)).unwrap();
    }
    let last = key(&name(MAX_CHAIN));
    roster.admit(&last, admission("x", Role::Member)).unwrap();
    let refusal = roster.admit(&last, admission("x", Role::Signer));
    assert_eq!(refusal, Err(RosterError::LastSigner(name(MAX_CHAIN))));
    roster.add_root(&last, 9).unwrap();
    roster.admit(&last, admission("x", Role::Signer)).unwrap();
}

#[test]
fn a_full_roster_still_recovers_and_removes() {
    let mut roster = cluster();
    let (founder, grant, c) = (key("a"), Some(roster.cluster()), admission("c", Role::Member));
    let again = (roster.log().len()..MAX_ADMISSIONS).map(|at| {
        let content = Content::Admission(Admission { at_ms: at as u64 + 9, ..c.clone() });
        Statement::sign(&founder, grant, &content).unwrap()
    });
    roster.merge(&again.collect::<Vec<_>>());
    assert_eq!(roster.admit(&founder, admission("x", Role::Member)), Err(RosterError::Full));
    roster.add_root(&key("d"), 9).unwrap();
    roster.remove(&key("d"), "a", false, |_| true).unwrap();
    assert_eq!(names(&roster), "bcde");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Two signers admit and remove nodes, also under the same names, while they do not hear each other.
    #[test]
    fn signers_agree_after_a_split(acts in prop::collection::vec((0..2_usize, 0..4_u8, 0..3_u8), 0..12)) {
        let mut rosters = [cluster(), cluster()];
        for (side, name, act) in acts {
            let (signer, name) = (key(["a", "b"][side]), format!("n{name}"));
            let new = Admission { key: key(&format!("{name}{act}")).public(), ..admission(&name, Role::Member) };
            // A refusal, such as that of a taken name, is a possible outcome.
            let _refused = match act {
                0 => rosters[side].remove(&signer, &name, false, |_| true),
                _ => rosters[side].admit(&signer, new),
            };
        }
        let [mut left, mut right] = rosters;
        learn(&mut left, &right);
        learn(&mut right, &left);
        prop_assert_eq!((left.members(), left.digest()), (right.members(), right.digest()));
    }

    #[test]
    fn a_changed_statement_is_refused(at in 0..160_usize, flip in 1..=255_u8) {
        let mut roster = Roster::found(&key("a"), "a", 1).unwrap();
        let mut bytes = cluster().log()[1].to_bytes();
        let at = at % bytes.len();
        bytes[at] ^= flip;
        let parsed: Vec<_> = Statement::parse(&bytes).into_iter().collect();
        prop_assert_eq!(roster.merge(&parsed).accepted, 0);
    }
}
