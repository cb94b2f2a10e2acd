//! Tasks keep answering through an upgrade and a rollback, whichever version has attached them.

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane, matrix::Running};
use portolan_testbed::{binary, http_get, wait_until};

use crate::path_in;

const SERVICES: [(&str, u16); 2] = [("old", 8080), ("new", 8081)];

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn a_task_keeps_its_delivery_through_an_upgrade_and_a_rollback() -> Result<()> {
    let previous = path_in("PORTOLAN_PREVIOUS")?;
    let options = Options::nodes(1).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::prepare("updeliver", options)?;
    cluster.install(0, &previous)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.load_images()?;

    for (name, port) in SERVICES {
        let create =
            format!("service create -d --no-resolve-image --name {name} -p {port}:80 web:blue");
        cluster.docker(0, &create)?;
        cluster.wait_served(name, 1)?;
        cluster.install(0, &binary()?)?;
        cluster.reload(0)?;
    }
    all_answer(&cluster, [true, false])?;

    cluster.install(0, &previous)?;
    cluster.reload(0)?;
    all_answer(&cluster, [true, true])?;

    cluster.install(0, &binary()?)?;
    cluster.reload(0)?;
    all_answer(&cluster, [true, false])
}

/// Waits until each task lists Portolan's address or does not, as expected. Then clients of both planes have to get in.
fn all_answer(cluster: &Cluster, lists_address: [bool; 2]) -> Result<()> {
    cluster.wait_ready()?;
    for ((name, port), expected) in SERVICES.into_iter().zip(lists_address) {
        let inside = Running::find(cluster.engine(0)?, name)?.netns;
        wait_until(PATIENCE, format!("{name} lists the address: {expected}"), || {
            let listed = inside.run(["ip", "-4", "address"])?.stdout;
            ensure!(listed.contains("pt0") == expected, "{listed}");
            Ok(Some(()))
        })?;
        cluster.wait_served(name, 1)?;
        for address in [cluster.node(0).at(port), cluster.node(0).at_v6(port)] {
            http_get(&cluster.client, &address.to_string())?;
        }
    }
    cluster.wait_no_problem(0)
}
