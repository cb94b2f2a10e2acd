//! The place of Docker's network namespaces.

use std::path::{Path, PathBuf};

use portolan_docker::EngineState;
use portolan_overlay::DOCKER_SANDBOXES;

/// Returns the directory of the containers' namespaces. It depends on Docker's configuration, for example in Ubuntu's snap.
pub(super) fn directory(known: Option<&EngineState>) -> PathBuf {
    let mut containers = known.iter().flat_map(|known| &known.observed.containers);
    let parent = containers.find_map(|container| container.sandbox.as_ref()?.parent());
    parent.unwrap_or(Path::new(DOCKER_SANDBOXES)).to_owned()
}
