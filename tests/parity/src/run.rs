//! The course of a run: Docker alone, the installation on the same Swarm, and the replacement of all containers.

use anyhow::{Result, ensure};
use portolan_testbed::Engine;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::{
    answers::Answers,
    changes::{self, Change},
    names,
    report::Report,
    scenario::{Reference, Scenario},
    settings::{self, Subject},
    sockets,
    world::World,
};

/// Compares Portolan with a Swarm that has a balancer, and prints Docker's answers for storing.
pub fn compare_with_swarm() -> Result<()> {
    ensure!(Engine::has_balancer(), "Docker has no balancer: run `make test-parity`");
    let subjects = Subject::selected()?;
    let mut report = Report::new();

    compare_steady_state(&mut report, &subjects, Reference::Observed)?;
    if subjects.contains(&Subject::Sockets) {
        sockets::compare(&mut report, Reference::Observed)?;
    }
    // A drain or a restart would disturb the other subjects' containers, so the changes get their own Swarm.
    if subjects.contains(&Subject::Changes) {
        compare_changes(&mut report)?;
    }
    report.finish()
}

/// Compares Portolan with Docker's stored answers. This leaves out the changes and most servers, and needs no IPVS.
pub fn compare_with_stored_answers() -> Result<()> {
    let subjects = Subject::selected()?;
    ensure!(subjects != [Subject::Changes], "the changes need IPVS: run `make test-parity`");
    let mut report = Report::new();

    compare_steady_state(&mut report, &subjects, Reference::Stored)?;
    if subjects.contains(&Subject::Sockets) {
        sockets::compare(&mut report, Reference::Stored)?;
    }
    report.finish()
}

fn compare_steady_state(
    report: &mut Report,
    subjects: &[Subject],
    reference: Reference,
) -> Result<()> {
    let mut scenarios = Vec::new();
    for subject in subjects {
        scenarios.extend(Scenario::of(*subject, reference)?);
    }
    if scenarios.is_empty() {
        return Ok(());
    }

    raise_file_limit()?;
    let mut world = World::start(scenarios.iter().flat_map(Scenario::workloads).collect())?;
    report.progress(&format!("{} containers run", world.workloads.len()));
    let _resolvers =
        subjects.contains(&Subject::Names).then(|| names::start_resolvers(&world)).transpose()?;

    let mut references = Vec::new();
    for scenario in &scenarios {
        let docker = match reference {
            Reference::Observed => scenario.observed_reference(&world)?,
            Reference::Stored => scenario.stored_reference(&world)?,
        };
        report.answers("Docker alone", scenario.subject(), &docker);
        if reference == Reference::Observed && scenario.has_stored_answers() {
            Report::export(scenario.subject(), &docker);
        }
        references.push(docker);
    }
    if settings::is_docker_only() {
        return Ok(());
    }

    world.load_portolan()?;
    world.install()?;
    report.progress("Portolan is installed");
    for (scenario, docker) in scenarios.iter().zip(&references) {
        scenario.compare(report, "running containers", &world, docker)?;
    }

    world.replace()?;
    report.progress("the containers are replaced");
    for (scenario, docker) in scenarios.iter().zip(&references) {
        scenario.compare(report, "new containers", &world, docker)?;
    }
    Ok(())
}

fn compare_changes(report: &mut Report) -> Result<()> {
    let mut world = World::start(changes::workloads())?;
    let observe_docker = |world: &mut World, title: &str| -> Result<Answers> {
        let mut all = Answers::new();
        for change in Change::ALL {
            let mut answers = changes::observe(world, change, false)?;
            report.answers(title, Subject::Changes, &answers);
            all.append(&mut answers);
        }
        Ok(all)
    };

    let first = observe_docker(&mut world, "Docker alone")?;
    let second = observe_docker(&mut world, "Docker again")?;
    if settings::is_docker_only() {
        return Ok(());
    }

    world.load_portolan()?;
    let docker = [first, second];
    for change in Change::ALL {
        let portolan = changes::observe(&mut world, change, true)?;
        report.answers("with Portolan", Subject::Changes, &portolan);
        report.differences("under load", Subject::Changes, &changes::judge(&docker, &portolan)?);
    }
    Ok(())
}

/// The matrix has thousands of sockets open at a time.
fn raise_file_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}
