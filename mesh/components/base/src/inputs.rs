//! The state of the cluster and of the engine, as components follow it and report on it.

use std::{sync::Arc, time::SystemTime};

use portolan_api::{Code, Problem, Subject};
use portolan_config::{Config, DockerChoice, Seed};
use portolan_docker::{EngineLink, EngineState, EngineView, observed::FirewallBackend};
use portolan_gossip::{Member, View};
use portolan_model::{ServiceView, Snapshot};
use tokio::sync::watch;

/// The channels that every component may follow.
///
/// The methods clone a value and release its channel at once. A second borrow would deadlock while a writer waits for the
/// end of the first.
#[derive(Debug, Clone)]
pub struct Inputs {
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// The merged records of the cluster. The channel closes when the agent ends.
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    /// Gossip's view of the members.
    pub members: watch::Receiver<Arc<View>>,
    /// The observations of the Docker engine, or `None` if the agent does not follow one.
    pub docker: Option<watch::Receiver<EngineView>>,
}

/// The values of the [`Inputs`] at one moment.
#[derive(Debug, Clone)]
pub struct Context {
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// The moment.
    pub now: SystemTime,
    /// The merged records of the cluster.
    pub snapshot: Arc<Snapshot>,
    /// Gossip's view of the members.
    pub view: Arc<View>,
    /// The observations of the Docker engine, or `None` if the agent does not follow one.
    pub docker: Option<EngineView>,
}

impl Inputs {
    /// Returns the current snapshot.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// Returns gossip's current view.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.members.borrow())
    }

    /// Returns true if the configuration or the engine suggests that there are other members.
    pub fn expects_members(&self) -> bool {
        let is_own =
            |seed: &Seed| matches!(seed, Seed::Address(at) if at.ip() == self.config.advertise);
        if !self.config.join.iter().all(is_own) {
            return true;
        }

        let Some(engine) = self.docker.as_ref().map(|engine| engine.borrow().clone()) else {
            return false;
        };
        match &engine.known {
            // Only managers list the nodes.
            Some(known) => known.observed.engine.swarm.is_some() && known.observed.nodes.len() != 1,
            None => {
                self.config.docker != DockerChoice::Auto
                    || !matches!(engine.link, EngineLink::Absent { .. })
            }
        }
    }

    /// Returns all current values.
    pub fn context(&self) -> Context {
        Context {
            config: Arc::clone(&self.config),
            now: SystemTime::now(),
            snapshot: self.snapshot(),
            view: self.view(),
            docker: self.docker.as_ref().map(|engine| engine.borrow().clone()),
        }
    }
}

impl Context {
    /// Returns the last known state of the engine.
    pub fn known(&self) -> Option<&EngineState> {
        self.docker.as_ref()?.known.as_deref()
    }

    /// Returns the engine's firewall back end, or the default while that is unknown.
    pub fn firewall_backend(&self) -> FirewallBackend {
        self.docker.as_ref().map(EngineView::firewall).unwrap_or_default()
    }
}

/// Stores a value in a channel, and wakes the receivers only if it differs from the last one.
pub fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|before| std::mem::replace(before, value) != *before);
}

/// Creates a problem whose subject is a service.
pub fn service_problem(code: Code, view: &ServiceView, observed: impl Into<String>) -> Problem {
    Problem::new(code, Subject::service(&view.service.name), observed)
}

/// Returns the member's name and address.
pub fn member_subject(member: &Member) -> Subject {
    Subject::member(&member.name, Some(member.addr.ip()))
}

/// Returns the subject of a task's problems.
pub fn task_subject(snapshot: &Snapshot, task: &portolan_model::Task) -> Subject {
    let view = task.service.as_ref().and_then(|id| snapshot.services.get(id));
    Subject::task(&snapshot.task_name(task)).of_service(view.map(|view| view.service.name.as_str()))
}
