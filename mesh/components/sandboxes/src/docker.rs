//! The containers that the inventory cannot have: those that Docker has not reported yet, and those of a node without an agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use portolan_docker::{Control, EngineError, EngineState};
use portolan_overlay::{ContainerNetns, DOCKER_SANDBOXES, NetnsRef, on_docker_overlays};
use serde_json::Value;

/// The directory of the namespaces with Docker's snap.
const SNAP_SANDBOXES: &str = "/run/snap.docker/netns";

/// The directory in which Docker mounts the namespaces of containers and overlay networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerNamespaces(PathBuf);

impl DockerNamespaces {
    /// Takes the directory from the engine's containers, or else Docker's or its snap's default.
    pub fn of(known: Option<&EngineState>) -> Self {
        let mut containers = known.iter().flat_map(|known| &known.observed.containers);
        let parent = containers.find_map(|container| container.sandbox.as_ref()?.parent());
        let existing = || {
            [DOCKER_SANDBOXES, SNAP_SANDBOXES].map(Path::new).into_iter().find(|dir| dir.exists())
        };
        Self(parent.or_else(existing).unwrap_or(Path::new(DOCKER_SANDBOXES)).to_owned())
    }

    /// Returns the directory.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Lists the engine's files in the directory. Podman shares `/run/netns` with other programs.
    pub fn files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let is_excluded = |file: &fs::DirEntry| {
            let is_shared = self.0.ends_with("run/netns");
            file.file_type().is_ok_and(|kind| kind.is_dir())
                || is_shared && !file.file_name().as_encoded_bytes().starts_with(b"netns-")
        };
        match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            files => files?
                .filter(|it| !it.as_ref().is_ok_and(is_excluded))
                .map(|it| Ok(it?.path()))
                .collect(),
        }
    }

    /// Finds the containers on Docker's overlay networks by their links, each with the start of its networks' ids. This
    /// enters namespaces, and blocks.
    pub fn on_overlays(&self) -> io::Result<BTreeMap<PathBuf, BTreeSet<String>>> {
        on_docker_overlays(&self.0)
    }
}

/// Asks an engine once for the namespaces of its running containers.
pub async fn list_engine(socket: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let engine = Control::connect(socket).await?;
    let (containers, mut all) = (engine.get::<Vec<Value>>("/containers/json").await?, Vec::new());
    for id in containers.iter().filter_map(|container| container.get("Id")?.as_str()) {
        // The container may have ended meanwhile.
        let details: Option<Value> = engine.find(&format!("/containers/{id}/json")).await?;
        // The file of a rootless container is hidden.
        let pid =
            details.as_ref().and_then(|it| it.pointer("/State/Pid")?.as_u64()?.try_into().ok());
        let file: Option<PathBuf> = details
            .and_then(|it| Some(it.pointer("/NetworkSettings/SandboxKey")?.as_str()?.into()));
        let Some(file) = file.filter(|it| it.is_absolute()) else { continue };
        let is_hidden = ContainerNetns::open(&NetnsRef::Path(file.clone())).is_err();
        all.push(pid.filter(|_| is_hidden).map_or(file, |it| NetnsRef::Pid(it).path()));
    }
    Ok(all)
}
