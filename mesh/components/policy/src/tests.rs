mod histories;
mod world;

use std::time::Duration;

use portolan_api::Code;
use portolan_model::{DockerAddress, Protocol, PublishedPort, Service, Side, Target};
use sandboxes::NetnsError;

use crate::{
    early::{LISTING_DELAY, NAMING_TIMEOUT},
    enforcer::{CHECK_INTERVAL, ROUTER_INTERVAL},
    findings::{DECLARATION_TIMEOUT, START_TIMEOUT, STOP_TIMEOUT},
};
use world::{CALLERS, World, no_memory, only_from};

fn add_vip(service: &mut Service) {
    service
        .docker_vips
        .push(DockerAddress { network: "back".into(), ip: [172, 17, 0, 200].into() });
}

#[test]
fn a_change_that_fails_is_reported_and_tried_until_it_works() {
    for (from, words, allowed) in [
        (Some("admin"), "its rules are not enforced", &["admin"][..]),
        (None, "it keeps its previous rules", &CALLERS),
    ] {
        let mut world = World::new();
        world.kernel.write_fault = Some(no_memory());
        world.declare("db", from);
        world.wait(3 * CHECK_INTERVAL);
        assert_eq!(world.allowed("db"), ["api"]);
        assert!(world.problems().starts_with(&format!("task db: {words}: no memory")));
        world.kernel.write_fault = None;
        world.wait(CHECK_INTERVAL);
        assert_eq!((&world.allowed("db")[..], &*world.problems()), (allowed, ""));
        assert_eq!(
            world.enforcer.next_check().is_some(),
            from.is_some(),
            "a node without rules is idle"
        );
    }
}

#[test]
fn a_container_that_has_ended_is_no_problem() {
    let mut world = World::new();
    world.kernel.write_fault = Some(NetnsError::Ended);
    world.declare("db", Some("admin"));
    assert_eq!(world.problems(), "");
}

#[test]
fn a_new_container_loses_the_early_connections_of_callers_that_are_known_to_be_forbidden() {
    for (delay, left) in [(Duration::ZERO, &["api"][..]), (NAMING_TIMEOUT, &CALLERS)] {
        let mut world = World::new();
        world.connect_callers();
        let callers = std::mem::take(&mut world.callers);
        world.start("db");
        world.wait(LISTING_DELAY);
        assert_eq!(world.connected(), CALLERS, "gossip has named neither");
        world.wait(delay);
        world.callers = callers;
        world.step();
        assert_eq!(world.connected(), left);
    }
}

#[test]
fn rules_that_come_to_a_running_container_leave_its_connections_open() {
    let mut world = World::new();
    world.declare("db", None);
    world.start("db");
    world.connect_callers();
    for caller in CALLERS {
        world.declare("db", Some(caller));
        world.wait(LISTING_DELAY);
        world.restart(true);
        world.wait(LISTING_DELAY);
        assert_eq!((world.allowed("db"), world.connected()), (vec![caller], CALLERS.into()));
    }
}

#[test]
fn a_lost_filter_of_an_earlier_agent_is_explained_and_returns_at_the_next_check() {
    let mut world = World::new();
    world.is_synced = false;
    world.restart(true);
    world.kernel.filters.lock().unwrap().clear();
    world.step();
    assert!(world.explain("admin", "db").allowed);
    world.wait(CHECK_INTERVAL);
    assert_eq!(world.allowed("db"), ["api"]);
}

#[test]
fn a_lost_filter_that_cannot_be_restored_is_a_problem_of_its_task() {
    let mut world = World::new();
    world.kernel.filters.lock().unwrap().clear();
    world.kernel.write_fault = Some(no_memory());
    world.wait(CHECK_INTERVAL);
    assert!(world.reports("db", Code::RulesNotEnforced));
}

#[test]
fn a_container_that_cannot_have_a_filter_is_reported() {
    let mut world = World::new();
    world.tasks.get_mut("db").unwrap().record.as_mut().unwrap().has_own_kernel = true;
    world.step();
    assert!(world.problems().ends_with("its own kernel"));
    for error in [NetnsError::HostNetwork, no_memory()] {
        world.tasks.get_mut("db").unwrap().netns = Err(error.clone());
        world.step();
        assert!(world.problems().ends_with(&error.to_string()));
    }
}

#[test]
fn a_removed_service_keeps_its_rules() {
    let mut world = World::new();
    world.remove("db");
    world.move_caller("api");
    assert_eq!((world.allowed("db"), &*world.problems()), (vec!["api"], ""));
    world.wait(STOP_TIMEOUT);
    assert!(world.reports("db", Code::RulesOutdated));
    world.restart(true);
    assert_eq!(world.allowed("db"), ["api"]);
}

#[test]
fn without_a_manager_known_services_get_their_rules_and_others_are_reported() {
    let mut world = World::new();
    world.declare("nightly", Some("api"));
    world.declare("plain", None);
    world.has_manager = false;
    world.restart(true);
    for name in ["nightly", "plain", "fresh"] {
        world.start(name);
    }
    assert_eq!(world.allowed("nightly"), ["api"]);
    world.wait(DECLARATION_TIMEOUT);
    assert!(world.reports("fresh", Code::RulesUnknown) && world.status.problems.len() == 1);
    for name in ["fresh", "plain"] {
        world.tasks.get_mut(name).unwrap().swarm_rules = Some(only_from("admin"));
    }
    world.step();
    assert_eq!([world.allowed("fresh"), world.allowed("plain")], [["admin"]; 2]);
}

#[test]
fn an_unknown_service_is_no_problem_in_a_cluster_without_rules() {
    let mut world = World::new();
    world.declare("db", None);
    world.has_manager = false;
    world.start("fresh");
    world.wait(STOP_TIMEOUT);
    assert_eq!(world.problems(), "");
}

#[test]
fn an_agent_without_state_takes_the_rules_from_the_filter() {
    let mut world = World::new();
    (world.has_manager, world.has_peers) = (false, false);
    world.restart(false);
    world.wait(START_TIMEOUT);
    assert!(world.allowed("db") == ["api"] && world.reports("db", Code::RulesOutdated));
    assert_eq!(world.status.problems.len(), 1);
    world.has_peers = true;
    world.move_caller("api");
    assert_eq!(world.allowed("db"), ["api"]);
}

#[test]
fn a_filter_of_0_3_stays_until_its_service_is_known() {
    let mut world = World::new();
    world.kernel.filters.lock().unwrap().values_mut().for_each(|it| it.1.clear());
    world.has_manager = false;
    world.restart(false);
    world.wait(START_TIMEOUT);
    assert!(world.allowed("db") == ["api"] && world.reports("db", Code::RulesOutdated));
    assert!(world.explain("admin", "db").unknown);
    world.has_manager = true;
    world.declare("db", None);
    assert_eq!(world.allowed("db"), CALLERS);
}

#[test]
fn to_allows_the_virtual_address_of_an_unserved_service_also_without_a_manager() {
    let mut world = World::new();
    world.declare("plain", None);
    world.change("plain", add_vip);
    world.change("db", |it| it.rules.as_mut().unwrap().to = Some(vec!["plain".into()]));
    for has_manager in [true, false] {
        world.has_manager = has_manager;
        world.step();
        let filters = world.kernel.filters.lock().unwrap();
        assert!(filters.values().next().unwrap().0.allows(
            Side::To,
            [172, 17, 0, 200].into(),
            Target::Protocol(47)
        ));
    }
}

#[test]
fn a_name_is_reported_only_if_it_has_never_matched() {
    let mut world = World::new();
    world.callers.remove("api");
    world.restart(true);
    world.wait(START_TIMEOUT);
    assert_eq!(world.problems(), "");
    world.declare("db", Some("amdin"));
    world.wait(START_TIMEOUT);
    assert!(world.problems().ends_with("with that name; did you mean admin?"));
}

#[test]
fn allowed_callers_that_cannot_be_served_are_named() {
    let mut world = World::new();
    world.callers.get_mut("api").unwrap().addresses.clear();
    world.step();
    world.wait(START_TIMEOUT);
    assert!(world.problems().contains("cannot match api") && !world.explain("api", "db").allowed);

    world.declare("db", Some("admin"));
    world.callers.get_mut("admin").unwrap().has_own_kernel = true;
    world.change("db", add_vip);
    assert!(
        world.problems().contains("admin on n3 with its own kernel")
            && !world.explain("admin", "db").allowed
    );

    world.declare("db", Some("vpn"));
    world.change("db", add_vip);
    world.start("vpn");
    world.kernel.forwards = true;
    world.wait(ROUTER_INTERVAL);
    assert!(world.problems().contains("the clients whose packets vpn on n1 forwards"));
}

#[test]
fn explain_names_the_published_port_that_leads_past_from() {
    let mut world = World::new();
    world.change("db", |it| it.ports.push(PublishedPort::new(5432, 80, Protocol::Tcp)));
    let verdict = world.explain("admin", "db");
    assert!(!verdict.allowed && verdict.reasons.concat().contains("published port 5432/tcp"));
    assert!(world.explain("internet", "db").allowed);
}

#[test]
fn a_manager_that_lags_behind_opens_nothing() {
    let mut world = World::new();
    world.change("db", |it| it.rules = Some(only_from("*")));
    let stale = world.records.clone();
    world.declare("db", Some("api"));
    world.records = stale;
    for keeps_state in [true, false] {
        world.restart(keeps_state);
        assert_eq!(world.allowed("db"), ["api"]);
    }
}

#[test]
fn remembered_rules_that_refuse_calls_by_name_are_reported() {
    let mut world = World::new();
    world.change("db", add_vip);
    world.has_manager = false;
    world.start("db");
    world.wait(START_TIMEOUT);
    assert!(world.reports("db", Code::RulesMissCallers) && !world.explain("api", "db").allowed);
}
