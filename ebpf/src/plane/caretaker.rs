//! Keeps the programs of an earlier agent away from tasks that take no more flows.
//!
//! The kernel may need seconds to verify the programs of a new agent, and a drain may be shorter. Until then the old
//! programs choose among the old backends. The caretaker only ejects backends, as the programs do with one that is silent.
//! So a packet still goes to such a backend if the programs find no other. The relay would hide its client, or refuse it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use aya::maps::{Array, MapData};
use portolan_plane::{Frontend, Frontends, OpError};

use super::{adopt::frontend, choice::takes_flows, sweep::now};
use crate::{
    ABI,
    error::Doing,
    layout::{
        BackendLabel, BackendValue, FrontendKey, FrontendLabel, FrontendValue, Host, read_text,
    },
    maps::read,
    pins, syscall,
};

/// The time after which an ejection ends if it is not renewed, in nanoseconds.
const EJECTION_NS: u64 = 10_000_000_000;

/// The backends that an earlier agent has left in the maps.
pub struct Caretaker {
    backends: Array<MapData, BackendValue>,
    /// The index and the task of each frontend's backends.
    inherited: BTreeMap<Frontend, Vec<(u32, String)>>,
    ejected: BTreeSet<u32>,
}

impl Caretaker {
    /// Reads the maps below `root`. Returns `None` if the calling thread's network namespace has none with this build's layout.
    ///
    /// # Errors
    /// The maps cannot be read.
    pub fn open(root: &Path) -> Result<Option<Self>, OpError> {
        let pin = |name: &str| root.join(ABI).join(name);
        if !pin("host").exists() {
            return Ok(None);
        }
        let hosts: Array<MapData, Host> = pins::map(&pin("host"))?;
        let netns = syscall::netns_cookie().doing("read the network namespace's cookie")?;
        if hosts.get(&0, 0).doing("read the settings")?.netns != netns {
            return Ok(None);
        }
        let frontends: BTreeMap<FrontendKey, FrontendValue> =
            read(&pins::map(&pin("frontends"))?, "the frontends")?;
        let frontend_labels: BTreeMap<u32, FrontendLabel> =
            read(&pins::map(&pin("frontend_labels"))?, "the frontends' labels")?;
        let backend_labels: BTreeMap<u32, BackendLabel> =
            read(&pins::map(&pin("backend_labels"))?, "the backends' labels")?;
        let mut by_frontend: BTreeMap<u32, Vec<(u32, String)>> = BTreeMap::new();
        for (index, label) in backend_labels {
            by_frontend.entry(label.frontend).or_default().push((index, read_text(&label.task)));
        }
        let inherited = frontends.into_iter().filter_map(|(key, value)| {
            let label = frontend_labels.get(&value.id)?;
            Some((frontend(key, label), by_frontend.remove(&value.id)?))
        });
        Ok(Some(Self {
            backends: pins::map(&pin("backends"))?,
            inherited: inherited.collect(),
            ejected: BTreeSet::new(),
        }))
    }

    /// Ejects the backends that take no flows in the desired state, and ends its own ejections of others. The state has to
    /// be complete.
    ///
    /// # Errors
    /// A backend cannot be written.
    pub fn follow(&mut self, desired: &Frontends) -> Result<(), OpError> {
        let mut unwanted = BTreeSet::new();
        for (frontend, inherited) in &self.inherited {
            let backends = desired.get(frontend).into_iter().flat_map(|spec| &spec.backends);
            let active = backends.filter(|backend| takes_flows(backend));
            let active: BTreeSet<&str> = active.map(|backend| backend.task.as_str()).collect();
            let others = inherited.iter().filter(|(_, task)| !active.contains(task.as_str()));
            unwanted.extend(others.map(|(index, _)| *index));
        }
        eject_until(&mut self.backends, &(&self.ejected - &unwanted), 0)?;
        self.ejected = unwanted;
        self.renew()
    }

    /// Repeats the ejections. Call this often, because the programs end one when the backend answers a new flow.
    ///
    /// # Errors
    /// A backend cannot be written.
    pub fn renew(&mut self) -> Result<(), OpError> {
        eject_until(&mut self.backends, &self.ejected, now() + EJECTION_NS)
    }

    /// Ends all ejections. Call this once the plane has written its frontends.
    ///
    /// # Errors
    /// A backend cannot be written.
    pub fn end(mut self) -> Result<(), OpError> {
        eject_until(&mut self.backends, &self.ejected, 0)
    }
}

fn eject_until(
    backends: &mut Array<MapData, BackendValue>,
    indexes: &BTreeSet<u32>,
    ejected: u64,
) -> Result<(), OpError> {
    for index in indexes {
        let value = backends.get(index, 0).doing("read a backend")?;
        backends.set(*index, BackendValue { ejected, ..value }, 0).doing("write a backend")?;
    }
    Ok(())
}
