//! The scenario without a Swarm: the same projects with the engine's own ports, and then with `portolan.publish`.
//!
//! `prod` runs on n1 and `staging` on n2, both from one file. Each has a server and a sidecar in one network namespace.
//! `neighbour` runs on n2, never gets a label, and has the same ports as `prod`.

mod compose;
mod nomad;
mod outcome;
mod podman;
mod traffic;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use portolan_e2e::Cluster;

use crate::{load, netns::Netns, report::Report};
use outcome::{Finding, Outcome, Tolerance};
use traffic::Call;

pub use compose::compare_with_compose;
pub use nomad::compare_with_nomad;
pub use podman::compare_with_podman;

/// The server of all containers, see `images/app.rs`.
const APP: &str = concat!(env!("OUT_DIR"), "/app");
/// The hold that the installers set.
const AGENT_ARGS: &[&str] = &["--hold", "30s"];

const PROD: Project = Project::new("prod", 0, 8080);
const STAGING: Project = Project::new("staging", 1, 8081);
const NEIGHBOUR: Project = Project::new("neighbour", 1, 8080);

/// Compose, Podman or Nomad on two nodes.
trait Engine {
    /// True if a project has a database, which its server calls as `db`.
    const HAS_DATABASE: bool = false;

    fn cluster(&self) -> &Cluster;

    /// Starts the agents, and waits until they are ready.
    fn start_agents(&mut self) -> Result<()>;

    /// Creates a project, or replaces its server and its sidecar. Returns when the new ones have started.
    fn deploy(&self, project: Project) -> Result<()>;

    /// Repairs what the engine leaves broken after a server's crash.
    fn recover(&self, _project: Project) -> Result<()> {
        Ok(())
    }
}

/// One deployment of the engine's file.
#[derive(Debug, Clone, Copy)]
struct Project {
    name: &'static str,
    node: usize,
    /// The server's published port.
    port: u16,
    has_label: bool,
    /// Goes into the containers' environment, so that the engine replaces them.
    version: u32,
}

impl Project {
    const fn new(name: &'static str, node: usize, port: u16) -> Self {
        Self { name, node, port, has_label: false, version: 0 }
    }

    fn sidecar_port(self) -> u16 {
        self.port + 10
    }

    /// Fills the placeholders of an engine's file.
    fn fill(self, template: &str) -> String {
        template
            .replace("PROJECT", self.name)
            .replace("NODE", &format!("n{}", self.node + 1))
            .replace("SERVER_PORT", &self.port.to_string())
            .replace("SIDECAR_PORT", &self.sidecar_port().to_string())
            .replace("REVISION", &self.version.to_string())
    }
}

/// Something that happens under load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Redeployment,
    NeighbourRedeployment,
    SidecarCrash,
    ServerCrash,
}

impl Change {
    const ALL: [Self; 4] =
        [Self::Redeployment, Self::NeighbourRedeployment, Self::SidecarCrash, Self::ServerCrash];

    fn name(self) -> &'static str {
        match self {
            Self::Redeployment => "redeployment",
            Self::NeighbourRedeployment => "the neighbour's redeployment",
            Self::SidecarCrash => "the sidecar's crash",
            Self::ServerCrash => "the server's crash",
        }
    }
}

/// An engine with the three projects.
struct Scenario<E> {
    engine: E,
    calls: Vec<Call>,
    /// True while `prod` and `staging` use the label.
    has_labels: bool,
    version: u32,
    /// The longer outages so far.
    suspicions: BTreeSet<String>,
}

impl<E: Engine> Scenario<E> {
    fn client(&self) -> Netns {
        Netns(self.engine.cluster().client.path())
    }

    fn deploy(&mut self, project: Project, has_label: bool) -> Result<()> {
        self.version += 1;
        let project = Project { has_label, version: self.version, ..project };
        self.engine.deploy(project).with_context(|| format!("cannot deploy {project:?}"))
    }

    /// Deploys `prod` and `staging`.
    fn deploy_both(&mut self, has_labels: bool) -> Result<()> {
        self.has_labels = has_labels;
        [PROD, STAGING].into_iter().try_for_each(|project| self.deploy(project, has_labels))
    }

    fn apply(&mut self, change: Change) -> Result<()> {
        let node = self.engine.cluster().node(PROD.node);
        match change {
            Change::Redeployment => self.deploy_both(self.has_labels),
            Change::NeighbourRedeployment => self.deploy(NEIGHBOUR, false),
            Change::SidecarCrash => traffic::crash(&self.client(), node.at(PROD.sidecar_port())),
            Change::ServerCrash => {
                traffic::crash(&self.client(), node.at(PROD.port))?;
                self.engine.recover(PROD)
            }
        }
    }

    /// Makes a change under load, and returns the outcome of each call.
    fn observe(
        &mut self,
        report: &Report,
        title: &str,
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Vec<Outcome>> {
        let (client, calls) = (self.client(), self.calls.clone());
        let replies = load::during(&client, &calls, || change(self));
        let replies = replies.with_context(|| format!("{title}\n{}", self.status()))?;
        let outcomes: Vec<Outcome> = replies.iter().map(|replies| Outcome::new(replies)).collect();

        let lines =
            calls.iter().zip(&outcomes).map(|(call, got)| format!("\n        {call}: {got}"));
        report.progress(&format!("{title}{}", lines.collect::<String>()));
        Ok(outcomes)
    }

    /// Like [`Scenario::observe`], and reports each call that is worse than with the engine alone. A longer outage
    /// counts only the second time.
    fn compare(
        &mut self,
        report: &mut Report,
        title: &str,
        (reference, tolerance): (&[Outcome], Tolerance),
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let outcomes = self.observe(report, title, change)?;

        let mut is_worse = false;
        for ((call, engine), outcome) in self.calls.iter().zip(reference).zip(&outcomes) {
            let Some(finding) = outcome.worse_than(engine, &call.owner, tolerance) else {
                continue;
            };
            is_worse = true;
            let line = format!("{title}: {call}: {finding}");
            if finding != Finding::LongerOutage || !self.suspicions.insert(line.clone()) {
                report.fail(format!("{line}: {outcome} (the engine alone: {engine})"));
            }
        }
        if is_worse {
            report.progress(&self.status());
        }
        Ok(())
    }

    /// Moves to the label, makes each change, and moves back. `references` has the engine's outcomes of each change.
    fn compare_with_labels(
        &mut self,
        report: &mut Report,
        references: &[Vec<Outcome>],
    ) -> Result<()> {
        // A move replaces the same containers as a redeployment.
        let moves = (references.first().context("no change")?.as_slice(), Tolerance::AsEngine);

        self.compare(report, "the move to the label", moves, |it| it.deploy_both(true))?;
        let conflict = format!("port {}/tcp belongs to container", NEIGHBOUR.port);
        self.engine.cluster().wait_problem(NEIGHBOUR.node, &conflict)?;
        traffic::wait_on_all_nodes(&self.client(), &self.calls)?;

        for (change, reference) in Change::ALL.into_iter().zip(references) {
            let title = format!("with the label, {}", change.name());
            let tolerance = if change == Change::Redeployment {
                Tolerance::NoLoss
            } else {
                Tolerance::AsEngine
            };
            self.compare(report, &title, (reference, tolerance), |it| it.apply(change))?;
        }

        self.compare(report, "the way back", moves, |it| it.deploy_both(false))
    }

    /// Returns what the agents report, for the message of a failure.
    fn status(&self) -> String {
        let output = |args: &[&str]| {
            let output = self.engine.cluster().try_cli(0, args);
            output.map_or_else(|error| format!("{error:#}\n"), |output| output.stdout)
        };
        [&["events", "--since", "1m"][..], &["tasks"], &["problems"]].map(output).concat()
    }
}

fn compare<E: Engine>(engine: E) -> Result<()> {
    let mut report = Report::new();
    let calls = traffic::calls(engine.cluster(), E::HAS_DATABASE);
    let mut scenario =
        Scenario { engine, calls, has_labels: false, version: 0, suspicions: BTreeSet::new() };
    scenario.deploy(NEIGHBOUR, false)?;
    scenario.deploy_both(false)?;

    let mut references = Vec::new();
    for change in Change::ALL {
        let title = format!("the engine alone, {}", change.name());
        references.push(scenario.observe(&report, &title, |scenario| scenario.apply(change))?);
    }

    scenario.engine.start_agents()?;
    scenario.compare_with_labels(&mut report, &references)?;
    if !scenario.suspicions.is_empty() {
        report.progress(&format!("repeating, because of {:#?}", scenario.suspicions));
        scenario.compare_with_labels(&mut report, &references)?;
    }
    report.finish()
}
