//! Tests of the index, the limits and the files.

use std::{collections::BTreeSet, fs, net::IpAddr, path::PathBuf, sync::Arc};

use list_content::{Content, MAX_LISTS};
use portolan_api::MAX_LIST_ENTRIES;
use portolan_model::{NodeId, Roles};
use proptest::{collection::vec, option, prelude::*};

use crate::{
    commands::check_size,
    exchange::is_believed,
    index::{AllowListIndex, AllowListVersion, MAX_REMOVALS},
    store::{State, Store},
    stored,
};

const NAMES: [&str; 2] = ["cdn", "office"];

fn content(number: u8) -> Arc<Content> {
    Arc::new(Content::of(&BTreeSet::from([IpAddr::from([192, 0, 2, number]).into()])))
}

/// Returns a version with the [`content`] of a number, or a removal.
fn version(now_ms: u64, number: Option<u8>) -> AllowListVersion {
    AllowListVersion {
        stamp: now_ms,
        node: "n1".to_owned(),
        created_ms: now_ms,
        hash: number.map(|number| content(number).hash.clone()),
        entries: number.map_or(0, |_| 1),
    }
}

proptest! {
    #[test]
    fn nodes_agree_after_any_commands_and_exchanges_whatever_their_clocks_say(
        steps in vec((0..3_usize, option::of(0..3_usize), 0..2_usize, 0..5_u64, option::of(0..3_u8)), 0..30),
    ) {
        let mut nodes = [(); 3].map(|()| AllowListIndex::default());
        for (node, sender, name, now_ms, number) in steps {
            let before = nodes[node].clone();
            if let Some(sender) = sender {
                let sent = serde_json::to_string(&nodes[sender]).unwrap();
                nodes[node].merge(&serde_json::from_str(&sent).unwrap());
            } else {
                nodes[node].set(NAMES[name], version(now_ms, number));
                prop_assert_eq!(nodes[node].get(NAMES[name]).is_some(), number.is_some());
                prop_assert_ne!(nodes[node].digest(), before.digest());
            }
            prop_assert!(nodes[node].includes(&before));
        }

        let merged = [[0, 1, 2], [2, 1, 0], [1, 2, 0]].map(|order| {
            let mut all = AllowListIndex::default();
            for node in order {
                all.merge(&nodes[node]);
            }
            (all.digest(), all)
        });
        prop_assert!(merged[0] == merged[1] && merged[1] == merged[2]);
    }

    #[test]
    fn a_restarted_node_applies_the_last_version_that_it_had_in_full(
        steps in vec((0..2_usize, option::of(0..3_u8), any::<bool>(), any::<bool>()), 1..8),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, mut state, _) = Store::open(dir.path());
        let mut applied = [None; 2];
        for (name, number, has_arrived, restarts) in steps {
            state.change_index(|index| index.set(NAMES[name], version(1, number)));
            if number.is_none() {
                applied[name] = None;
            }
            if let Some(number) = number.filter(|_| has_arrived) {
                state.offer(&content(number));
                for (name, applied) in NAMES.iter().zip(&mut applied) {
                    if state.index.get(name).is_some_and(|own| own.hash == version(1, Some(number)).hash) {
                        *applied = Some(number);
                    }
                }
            }
            store.write(&state).unwrap();
            if restarts {
                (store, state, _) = Store::open(dir.path());
            }

            let expected = NAMES.iter().zip(applied).filter_map(|(name, number)| {
                Some(((*name).to_owned(), Arc::clone(&content(number?).addresses)))
            });
            prop_assert_eq!(stored(dir.path()), (expected.collect(), Vec::new()));
            let files = fs::read_dir(dir.path().join("allow-lists")).map_or(0, Iterator::count);
            prop_assert_eq!(files, applied.iter().flatten().collect::<BTreeSet<_>>().len());
        }
    }
}

#[test]
fn no_damaged_byte_lets_another_client_in() {
    let dir = tempfile::tempdir().unwrap();
    let mut state = State::default();
    state.change_index(|index| index.set("cdn", version(1, Some(7))));
    state.offer(&content(7));
    Store::open(dir.path()).0.write(&state).unwrap();

    let list = PathBuf::from(format!("allow-lists/{}.json", content(7).hash));
    for file in [list, "allow-lists.json".into()].map(|file| dir.path().join(file)) {
        let whole = fs::read(&file).unwrap();
        for position in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[position] ^= 1;
            for damaged in [&flipped, &whole[..position]] {
                fs::write(&file, damaged).unwrap();
                let (lists, errors) = stored(dir.path());
                let is_reported = lists.iter().count() == 0 && !errors.is_empty();
                assert!(
                    lists == state.lists() || is_reported,
                    "{}",
                    String::from_utf8_lossy(damaged)
                );
            }
        }
        fs::write(&file, whole).unwrap();
    }
}

#[test]
fn a_failed_write_is_repeated_and_leaves_the_previous_version() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, mut state, _) = Store::open(dir.path());
    let mut load = |number| {
        state.change_index(|index| index.set("cdn", version(1, Some(number))));
        state.offer(&content(number));
        state.clone()
    };
    let [old, new] = [load(1), load(2)];
    store.write(&old).unwrap();

    let obstacle = dir.path().join("allow-lists.new");
    fs::create_dir(&obstacle).unwrap();
    assert!(store.write(&new).is_err());
    assert_eq!(stored(dir.path()).0, old.lists());
    fs::remove_dir(&obstacle).unwrap();
    store.write(&new).unwrap();
    assert_eq!(stored(dir.path()).0, new.lists());
}

#[test]
fn a_list_must_stay_within_the_limits_and_keep_half_its_length() {
    let mut index = AllowListIndex::default();
    index.set("cdn", AllowListVersion { entries: 100, ..version(1, Some(1)) });
    for (name, entries, force, is_accepted) in [
        ("cdn", 50, false, true),
        ("cdn", 49, false, false),
        ("cdn", 1, true, true),
        ("cdn", MAX_LIST_ENTRIES, false, true),
        ("new", MAX_LIST_ENTRIES - 100, false, true),
        ("new", MAX_LIST_ENTRIES - 99, true, false),
    ] {
        assert_eq!(
            check_size(&index, name, entries, force).is_ok(),
            is_accepted,
            "{name} {entries}"
        );
    }

    for number in 1..MAX_LISTS {
        index.set(&number.to_string(), version(1, Some(1)));
    }
    assert!(
        check_size(&index, "new", 1, true).is_err() && check_size(&index, "1", 1, false).is_ok()
    );
}

#[test]
fn a_misspelt_name_suggests_an_existing_list() {
    let mut index = AllowListIndex::default();
    for name in ["cdn", "office", "offices"] {
        index.set(name, version(1, Some(1)));
    }
    index.set("partners", version(1, None));

    for (name, expected) in [
        ("ofice", Some("office")),
        ("CDN", Some("cdn")),
        ("vpn", None),
        // This list was removed.
        ("partner", None),
        // This list exists, although the node may lack its entries.
        ("office", None),
    ] {
        assert_eq!(index.similar(name), expected, "{name}");
    }
}

#[test]
fn only_the_oldest_removals_are_forgotten() {
    let mut index = AllowListIndex::default();
    index.set("cdn", version(0, Some(1)));
    for number in 0..=MAX_REMOVALS as u64 {
        index.set(&number.to_string(), version(number + 1, None));
    }

    let mut stale = AllowListIndex::default();
    stale.set("0", version(0, Some(1)));
    stale.set("1", version(0, Some(1)));
    stale.set("../escape", version(0, Some(1)));
    index.merge(&stale);
    assert_eq!(index.lists().map(|(name, ..)| name).collect::<Vec<_>>(), ["0", "cdn"]);
}

#[test]
fn only_signers_are_believed_under_a_restriction() {
    let senders = [Some("signer"), Some("worker"), None].map(|name| name.map(NodeId::of_name));
    let signers = [(NodeId::of_name("signer"), "signer".to_owned())].into();
    let mut roles = Roles { signers, ..Roles::default() };
    assert_eq!(senders.map(|sender| is_believed(&roles, sender)), [true; 3]);
    roles.restriction = Some(1);
    assert_eq!(senders.map(|sender| is_believed(&roles, sender)), [true, false, false]);
}
