//! Both planes apply named allow lists, and services share the long ones.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use portolan_model::{Protocol, PublishedPort, Record, Restrictions, Service, Snapshot};
use portolan_plane::{AllowLists, Clients, DataPlane, FakePlane, Planes};
use proptest::{
    collection::{btree_set, vec},
    option,
    prelude::*,
};

use super::{
    firewall::firewall,
    world::{ME, World, service},
};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns one of 256 clients. No two are adjacent, so each is a range of its own.
fn client(number: u8) -> IpAddr {
    [10, 0, number, 1].into()
}

fn list(numbers: impl IntoIterator<Item = u8>) -> Arc<Clients> {
    Arc::new(numbers.into_iter().map(client).collect())
}

fn restricted(index: usize, own: &BTreeSet<u8>, names: &[&str]) -> Service {
    let port = PublishedPort::new(8000 + u16::try_from(index).unwrap(), 80, Protocol::Tcp);
    let entries = own.iter().map(|number| client(*number).into());
    Service {
        allow: if own.is_empty() { Restrictions::nobody() } else { entries.collect() },
        allow_lists: names.iter().map(|name| (*name).to_owned()).collect(),
        ..service(&format!("web{index}"), &[port])
    }
}

fn snapshot(services: &[Service]) -> Arc<Snapshot> {
    let records = services.iter().cloned().map(Record::Service);
    Arc::new(records.fold(World::of(&[ME]), |world, record| world.with(ME, record)).snapshot(true))
}

fn planes() -> Planes<FakePlane, FakePlane> {
    let mut planes = Planes::new(FakePlane::default(), &snapshot(&[]));
    planes.set_fast_path(FakePlane::default());
    planes
}

#[test]
fn services_share_each_long_list_whatever_else_they_allow() {
    let services: Vec<Service> = (0..30)
        .zip([&["a"][..], &["a", "b"], &["a", "c"]].into_iter().cycle())
        .map(|(index, names): (u8, _)| restricted(index.into(), &[index].into(), names))
        .collect();
    let lists = [list(0..=127), list(128..=255), list([2])];
    let mut planes = planes();
    planes.set_allow_lists(NAMES.map(str::to_owned).into_iter().zip(lists.clone()).collect());

    for rules in [&[][..], &["-s 10.0.7.0/24 -j DROP", "-p tcp --dport 8003 -j RETURN"]] {
        planes.set_firewall(firewall(rules), BTreeSet::new());
        // Services that come later must find the same copy.
        planes.update(&snapshot(&services[..10]));
        planes.update(&snapshot(&services));

        let served =
            [planes.relay(), planes.fast_path().unwrap()].map(|plane| plane.dump().unwrap());
        let specs = served.iter().flat_map(|frontends| frontends.values());
        let copies: BTreeSet<_> =
            specs.flat_map(|spec| spec.policy.allow_shared.iter().map(Arc::as_ptr)).collect();
        assert_eq!(copies.len(), 2, "{rules:?}");
        assert_eq!(copies.contains(&Arc::as_ptr(&lists[0])), rules.is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_client_is_served_if_an_entry_or_a_present_list_has_it_and_the_firewall_agrees(
        declared in vec((btree_set(any::<u8>(), 0..3), proptest::sample::subsequence(&NAMES, 0..=3)), 1..4),
        versions in vec((vec(option::of(btree_set(any::<u8>(), 1..130)), 3), any::<bool>()), 1..4),
    ) {
        let services = declared.iter().enumerate();
        let services: Vec<_> = services.map(|(index, (own, names))| restricted(index, own, names)).collect();
        let snapshot = snapshot(&services);
        let mut planes = planes();
        let mut had_rule = false;
        for (numbers, has_rule) in versions {
            let named = NAMES.into_iter().zip(&numbers);
            let lists: AllowLists = named
                .clone()
                .filter_map(|(name, numbers)| Some((name.to_owned(), list(numbers.clone()?))))
                .collect();
            planes.set_allow_lists(lists);
            if std::mem::replace(&mut had_rule, has_rule) != has_rule {
                let rules: &[&str] = if has_rule { &["-s 10.0.128.0/17 -j DROP"] } else { &[] };
                planes.set_firewall(firewall(rules), BTreeSet::new());
            }
            planes.update(&snapshot);

            for plane in [planes.relay(), planes.fast_path().unwrap()] {
                let served = plane.dump().unwrap();
                prop_assert_eq!(served.len(), declared.len());
                for (spec, (own, names)) in served.values().zip(&declared) {
                    let used = named.clone().filter(|(name, _)| names.contains(name));
                    let listed: BTreeSet<u8> = used.flat_map(|(_, numbers)| numbers.iter().flatten()).chain(own).copied().collect();
                    for number in 0..=255 {
                        let expected = listed.contains(&number) && !(has_rule && number >= 128);
                        prop_assert_eq!(spec.policy.allows(client(number)), expected, "{}", number);
                    }
                }
            }
        }
    }
}
