//! Docker and Swarm, with real engines and the `docker` command line as its users type it.
//!
//! The clusters have the fast path. Each check also sends requests over IPv6, which the relay serves.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

mod allow_list;
mod answered;
mod assumptions;
mod bans;
mod behind_proxy;
mod delivery;
mod dns;
mod gateway_modes;
mod global_service;
mod held_calls;
mod identity;
mod isolation;
mod labels;
mod lapses;
mod names;
mod names_without_agent;
mod next_swarm;
mod one_replica;
mod outages;
mod own_mesh;
mod plain;
mod plugin;
mod podman;
mod removal;
mod reports;
mod restrictions;
mod rules;
mod stacks;
mod tasks_end;
mod timing;
mod tutorials;
mod updates;
mod user_namespace;
mod verbs;
mod web;

use anyhow::Result;
use portolan_e2e::{Cluster, Machines, Options, Plane, Shared};
use portolan_testbed::Engine;

#[test]
fn a_swarm_is_followed() -> Result<()> {
    Shared::new(|| start("swarm", 3, Machines::Swarm, Plane::Ebpf))
        .check(web::a_published_service_answers_on_every_node)
        .check(verbs::ports_are_added_and_removed)
        .check(verbs::a_port_moves_to_the_label_and_keeps_its_virtual_address)
        .check(verbs::all_kinds_of_services_are_served)
        .check(stacks::a_stack_counts_its_hits)
        .check(isolation::the_stacks_of_a_swarm_stay_apart)
        .check(timing::dockers_changes_appear_on_every_node_at_once)
        .check(reports::ordinary_events_log_no_warning)
        .check(reports::faults_of_the_swarm_are_reported)
        .end()
}

#[test]
fn a_swarm_changes_under_load() -> Result<()> {
    Shared::new(|| start("load", 3, Machines::Swarm, Plane::Ebpf))
        .check(updates::an_update_and_its_rollback_lose_no_request)
        .check(portolan_e2e::stopping_tasks::finish_their_requests)
        .check(tasks_end::a_killed_task_is_missed_for_a_moment_only)
        .check(tasks_end::an_ill_task_gets_no_request)
        .check(tasks_end::a_drained_node_loses_no_request)
        .check(tasks_end::a_manager_reports_the_ends_that_no_agent_sees)
        .check(outages::a_worker_is_cut_off_under_load)
        .check(outages::an_engine_is_started_again_under_load)
        .check(outages::a_worker_leaves_and_joins_again)
        .end()
}

/// Runs the checks of DNS names on Docker's own overlay networks.
#[test]
fn names_lead_to_services() -> Result<()> {
    // Docker's balancer gives a canary no share.
    let args: &[&str] = if Engine::has_balancer() { &["--docker-vips", "always"] } else { &[] };
    let options = || Options::nodes(3).on(Machines::Swarm).plane(Plane::Ebpf).args(args);
    Shared::new(|| start_with("names", options()))
        .check(names::the_hit_counter_counts)
        .check(names::a_new_container_reaches_services)
        .check(names::a_name_follows_its_tasks)
        .check(updates::a_canary_gets_its_share_at_the_port_and_by_name)
        .check(tutorials::haproxy_finds_a_service_by_name)
        .check(tutorials::wordpress_finds_its_database)
        .check(tutorials::a_registry_serves_all_nodes)
        .end()
}

/// Runs the checks of engines without a Swarm, where the labels of containers describe the services.
#[test]
fn engines_without_a_swarm() -> Result<()> {
    Shared::new(|| start("plain", 2, Machines::Engines, Plane::Ebpf))
        .check(plain::the_manual_shows_real_output)
        .check(plain::labels_publish_on_every_node)
        .check(plain::containers_of_two_engines_find_each_other_by_name)
        .check(isolation::internal_networks_and_loopback_ports_stay_closed)
        .check(plain::containers_come_and_go_under_load)
        .check(plain::a_container_joins_and_leaves_networks_under_load)
        .end()
}

/// `make test-kernels KERNELS=trial` also checks what the page shows of Swarm's own mesh.
#[test]
fn the_trial_prints_what_its_page_shows() -> Result<()> {
    portolan_e2e::trial::follow(&portolan_e2e::installation::swarm("dt-trial")?, false)
}

#[test]
fn each_restriction_holds_at_each_entrance_or_is_reported() -> Result<()> {
    portolan_e2e::entrances::try_all(&mut start("entrances", 1, Machines::Swarm, Plane::Ebpf)?)
}

/// Starts nodes with a Docker engine, the images of the tests, and an agent.
fn start(prefix: &str, nodes: usize, machines: Machines, plane: Plane) -> Result<Cluster> {
    start_with(prefix, Options::nodes(nodes).on(machines).plane(plane))
}

fn start_with(prefix: &str, options: Options) -> Result<Cluster> {
    let cluster = Cluster::start(&format!("dt-{prefix}"), options)?;
    cluster.load_images()?;
    Ok(cluster)
}
