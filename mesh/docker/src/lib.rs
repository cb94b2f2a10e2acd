//! Finds the services, networks and tasks of a Docker engine and its Swarm, and converts them to
//! the types of [`portolan_model`].
//!
//! There are three layers. Each can be used on its own:
//! - [`observed`] has the engine's objects as small structs, which are parsed one by one.
//! - [`translate()`] is a pure function that converts them to [`DesiredState`] services, networks and
//!   tasks.
//! - [`watch()`] follows an engine's events, and publishes both whenever they change.
//!
//! No layer changes anything. The agent attaches containers and publishes records. [`Control`] sends
//! the requests by which `portolan swarm` deploys and removes the agents.
//!
//! A small client of its own reads the engine's API. The generated models of bollard parse a list
//! of objects as a whole: a single unknown value in one service makes all services unreadable.

mod compose;
mod engine;
mod images;
pub mod observed;
mod signal;
mod stopped;
mod traefik;
mod translate;
mod watch;

pub use engine::{
    Control, EngineError, ListedNode, NodeLookup, OverlayEndpoints, OverlayUse, SwarmTask,
    dns_clients, dns_setting, overlay_endpoints, overlay_use, own_swarm, running_containers,
    swarm_tasks, task_errors,
};
pub use images::KnownImages;
pub use observed::Observed;
pub use translate::{
    ConfiguredContainer, DesiredDriverNetwork, DesiredService, DesiredState, DesiredTask, Finding,
    LabelPolicy, LabelSource, NamedContainer, NetnsLocation, ONLY_ALL, ONLY_LABEL,
    ONLY_SINCE_LABEL, Origin, is_of_swarm, is_same_state, next_state, translate,
};
pub use watch::{EngineLink, EngineState, EngineView, Watcher, watch};

/// The prefix of the labels that the Swarm sets.
const SWARM_PREFIX: &str = "com.docker.swarm.";
/// The label with the id of the Swarm task that a container belongs to.
const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// The prefix of the labels that Compose sets.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
/// The label that names the service of a container outside a Swarm.
const NAME_LABEL: &str = "portolan.service";
/// The label that Nomad sets on every container.
const NOMAD_LABEL: &str = "com.hashicorp.nomad.alloc_id";

/// Returns true if a label makes its container relevant.
fn concerns_us(label: &str) -> bool {
    label.starts_with(SWARM_PREFIX) || label.starts_with(portolan_provider::LABEL_PREFIX)
}
