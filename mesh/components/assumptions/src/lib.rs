//! Checks what Portolan reads behind Docker's API against that API, and reports `engine_not_understood`.
//!
//! `README.md` has the table of all assumptions. This crate changes nothing. The agent runs the checks on a timer
//! ([`Assumptions`]), and the installer runs them once ([`examine`]).

mod disagreement;
mod evidence;
mod findings;
mod node;
mod overlays;
#[cfg(test)]
mod tests;

use std::{path::Path, sync::Arc, time::Duration};

use base::{Inputs, Tasks, publish};
use forwarding::{Forwarding, planes::PlaneHandle};
use portolan_api::{EngineReport, Problem};
use portolan_docker::{EngineLink, EngineState, EngineView};
use portolan_model::{DockerGoal, Snapshot, with_causes};
use portolan_netfilter::{Reader, Watch};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{sleep, timeout},
};

use evidence::Evidence;
pub use findings::Findings;

/// The interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while a disagreement awaits its confirmation, or while the engine does not answer.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same for the installer, whose user waits.
const INSTALLER_INTERVAL: Duration = Duration::from_secs(2);
/// How long a check waits for the node's firewall rules. It judges the rest without them.
const RULES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the installer waits for the engine's state.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(20);

/// The handle to this component.
#[derive(Debug, Clone)]
pub struct Assumptions {
    /// The results of the latest checks.
    pub findings: watch::Receiver<Findings>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Assumptions {
    /// Adds the component's task.
    pub fn new(inputs: &Inputs, forwarding: &Forwarding, tasks: &mut Tasks) -> Self {
        let (sender, findings) = watch::channel(Findings::default());
        let task = follow(inputs.clone(), forwarding.plane.clone(), sender);
        tasks.add_endless("the checks of the engine", task);
        Self { findings, snapshots: inputs.snapshots.clone() }
    }

    /// Returns an error for each assumption that has failed for some time.
    pub fn problems(&self) -> Vec<Problem> {
        let is_encrypted = self.snapshots.borrow().docker_setting().goal == DockerGoal::On;
        self.findings.borrow().problems(is_encrypted)
    }
}

async fn follow(inputs: Inputs, plane: PlaneHandle, published: watch::Sender<Findings>) {
    let Some((mut engine, socket)) = inputs.docker.clone().zip(inputs.config.docker.socket())
    else {
        return;
    };
    let mut findings = Findings::default();
    loop {
        let Some(known) = current_state(&mut engine).await else { return };
        let rules = timeout(RULES_TIMEOUT, plane.rules()).await.ok().flatten();
        let snapshot = inputs.snapshot();

        let is_settled = match Evidence::gather(socket, &known, rules.as_deref(), Some(&snapshot))
            .await
        {
            Ok(evidence) => {
                findings.record(&known.observed.engine.version, evidence.judge(&known.observed));
                findings.has_peers = evidence.has_peers();
                findings.is_certain()
            }
            // The engine's own problems report this. The last findings stay.
            Err(error) => {
                tracing::debug!(error = with_causes(&error), "cannot check the engine");
                findings.interrupt();
                false
            }
        };
        publish(&published, findings.clone());

        drop((known, snapshot));
        sleep(if is_settled { CHECK_INTERVAL } else { RECHECK_INTERVAL }).await;
    }
}

/// Waits until the engine answers and has listed its containers. Returns `None` if its watcher has ended.
async fn current_state(engine: &mut watch::Receiver<EngineView>) -> Option<Arc<EngineState>> {
    let is_current = |view: &EngineView| {
        matches!(view.link, EngineLink::Up | EngineLink::Troubled(_))
            && view.known.as_ref().is_some_and(|known| !known.observed.awaits_containers)
    };
    engine.wait_for(is_current).await.ok()?.known.clone()
}

/// Checks the engine at a socket without an agent. Needs a runtime with several threads.
pub async fn examine(socket: &Path) -> EngineReport {
    let (watcher, mut engine) = portolan_docker::watch(socket);
    let report = tokio::select! {
        () = watcher.run() => None,
        report = examine_until_sure(socket, &mut engine) => report,
    };
    report.unwrap_or_default()
}

async fn examine_until_sure(
    socket: &Path,
    engine: &mut watch::Receiver<EngineView>,
) -> Option<EngineReport> {
    let rules = block_in_place(|| Reader::start(Watch::default()));
    let mut findings = Findings::default();
    for _ in 0..findings::MAX_CHECKS {
        let known = timeout(ENGINE_TIMEOUT, current_state(engine)).await.ok()??;
        // The report says that the check has failed, and the installer's own requests show the engine's error.
        let evidence = Evidence::gather(socket, &known, Some(rules.reading()), None);
        let evidence = evidence.await.ok()?;
        findings.record(&known.observed.engine.version, evidence.judge(&known.observed));
        if findings.is_certain() {
            let peers = evidence.data_path_peers();
            return Some(EngineReport {
                problems: findings.problems(false),
                data_path_peers: peers,
            });
        }
        sleep(INSTALLER_INTERVAL).await;
    }
    Some(EngineReport { problems: findings.problems(false), data_path_peers: None })
}
