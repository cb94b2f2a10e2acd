//! The program that counts connections, and the other sources of the map.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use base::{bpf_fs, cgroup::Cgroup};
use portolan_ebpf::{Call, CallCounts, Calls};
use portolan_model::with_causes;
use portolan_overlay::{ContainerNetns, NetnsRef, Refused, TcpSocket};
use sandboxes::{DockerNamespaces, Netns, NetnsError};

/// The sources of the map. All methods block.
pub(crate) trait Kernel {
    /// Attaches the program that counts, or returns the reason for the user.
    fn attach(&mut self) -> Result<(), String>;
    fn counters(&self) -> Result<BTreeMap<Call, CallCounts>, String>;
    fn forget(&mut self, call: &Call);
    fn connections(&self, netns: &Netns) -> Result<Vec<TcpSocket>, NetnsError>;
    /// Returns the calls that a container's filter has refused, each with its number of packets.
    fn refusals(&self, netns: &Netns) -> Result<Vec<(Refused, u64)>, NetnsError>;
}

/// The real kernel.
pub(crate) struct Ebpf {
    pins: PathBuf,
    calls: Option<Calls>,
    /// The engine's namespaces whose cookies have been read.
    seen: BTreeSet<PathBuf>,
}

impl Ebpf {
    pub(crate) const fn new(pins: PathBuf) -> Self {
        Self { pins, calls: None, seen: BTreeSet::new() }
    }

    /// Returns the cookies of the engine's new namespaces. Blocks.
    pub(crate) fn new_namespaces(&mut self, namespaces: &DockerNamespaces) -> Vec<u64> {
        let (files, mut cookies) = (namespaces.files().unwrap_or_default(), Vec::new());
        self.seen.retain(|it| files.contains(it));
        for file in &files - &self.seen {
            // The file may still be empty. The next change of a link leads here again.
            if let Ok(inside) = sandboxes::enter(&NetnsRef::Path(file.clone())) {
                cookies.extend(inside.run(portolan_ebpf::netns_cookie));
                self.seen.insert(file);
            }
        }
        cookies
    }
}

impl Kernel for Ebpf {
    fn attach(&mut self) -> Result<(), String> {
        self.calls = Some(open(&self.pins)?);
        Ok(())
    }

    fn counters(&self) -> Result<BTreeMap<Call, CallCounts>, String> {
        self.calls
            .as_ref()
            .map_or_else(|| Ok(BTreeMap::new()), Calls::read)
            .map_err(|error| with_causes(&error))
    }

    fn forget(&mut self, call: &Call) {
        if let Some(calls) = &mut self.calls {
            calls.forget(call);
        }
    }

    fn connections(&self, netns: &Netns) -> Result<Vec<TcpSocket>, NetnsError> {
        netns.with("its open connections cannot be read", ContainerNetns::connections)
    }

    fn refusals(&self, netns: &Netns) -> Result<Vec<(Refused, u64)>, NetnsError> {
        netns.with("its refusals cannot be read", ContainerNetns::refused)
    }
}

fn open(pins: &Path) -> Result<Calls, String> {
    let mut cgroup = Cgroup::default();
    let root = cgroup.root().ok_or("cgroup2 is not mounted")?;
    bpf_fs::prepare(pins).map_err(|error| format!("{error:#}"))?;
    Calls::open(pins, &root).map_err(|error| {
        tracing::info!(error = with_causes(&error), "connections are not counted for the map");
        "its kernel rejected the counting program, which needs Linux 5.15; see the agent's log for the error".to_owned()
    })
}

/// Removes the program.
///
/// # Errors
/// Returns what could not be removed.
pub fn clean(pins: &Path) -> Result<(), String> {
    Calls::clean(pins).map_err(|error| with_causes(&error))
}
