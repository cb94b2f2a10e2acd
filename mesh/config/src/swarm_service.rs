//! The names and paths on which the agents' service in a Swarm and its installer agree.

use std::path::Path;

use portolan_model::Deployment;

/// The name of the agents' service.
pub const SERVICE: &str = "portolan_agent";
/// The path of the node's `/usr` in a helper container or a job.
pub const NODE_USR: &str = "/host/usr";
/// The systemd unit that loads the node's restrictions before Docker starts.
pub const BOOT_UNIT: &str = "portolan-boot.service";
/// The link below the node's `/usr` by which Docker's unit wants that one.
pub const BOOT_UNIT_LINK: &str =
    "local/lib/systemd/system/docker.service.wants/portolan-boot.service";
/// The label of the helper containers.
pub const HELPER_LABEL: &str = "org.portolan.errand";
/// The value of that label on the container that cleans a node after it has left its Swarm.
pub const CLEANUP_STEP: &str = "cleanup";
/// The label of a service that `portolan swarm install` has deployed, with the version of its agents.
pub const VERSION_LABEL: &str = "org.portolan.version";
/// The path at which the container of a Swarm's agent has the node's files. The image has no shell, so `address_command` runs there.
pub const NODE_ROOT: &str = "/host/node";

/// Paths that exist together only in a container of `deploy/portolan-stack.yml`.
const CONTAINER_PATHS: [&str; 3] = ["/.dockerenv", "/etc/portolan.key", "/host/bpf"];

/// Finds the deployment to which this process belongs.
pub fn detect_deployment() -> Deployment {
    if CONTAINER_PATHS.iter().all(|path| Path::new(path).exists()) {
        Deployment::Service
    } else {
        Deployment::Process
    }
}

/// Returns true if this machine belongs to a Swarm, or has run the agents' service. Needs no agent and no engine.
pub fn is_on_swarm() -> bool {
    let traces = ["/run/docker/swarm", "/var/lib/docker/volumes/portolan_state"];
    Deployment::current() == Deployment::Service
        || traces.iter().any(|path| Path::new(path).exists())
}
