//! Opens the fast path: creates or takes over its maps, and loads its programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use aya::maps::Array;
use portolan_plane::{Frontends, OpError};

use super::{
    EbpfPlane, Free, Holds, Replays, allow::Lists, proof::Proofs, sweep::Sweep, totals::Totals,
    verdicts::Rechecks,
};
use crate::{
    ABI, DEFAULT_PINS, EbpfError, NodeConfig,
    error::Doing,
    flow_table::FlowTable,
    inherit,
    layout::{HANDOVER_DONE, HANDOVER_PREPARED, HANDOVER_RUNNING, Host, Pace},
    maps::{self, Maps},
    pins,
    reset::Resets,
    sizes,
    sockets::Sockets,
    syscall,
};

/// The options of the fast path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenOptions {
    /// The directory of the pins, on a BPF file system. Each network namespace needs its own.
    pub pins: PathBuf,
    /// The maximum number of entries of established flows. A flow between two nodes has an entry at both, and a flow
    /// within a node has two there. Each entry takes some 200 bytes, which are allocated only when the flow begins.
    pub flows: u32,
}

/// A build with other map layouts, whose programs were running when this one started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Predecessor {
    /// There is no predecessor.
    None,
    /// The predecessor's flows and frontends go on. This is the directory of its maps.
    Inherited(PathBuf),
    /// The predecessor's flows end with it, because its maps mean something else or could not be read. This is the
    /// reason.
    TooDifferent(String),
}

impl Predecessor {
    /// Returns the directory of the predecessor's maps, if they were inherited.
    pub(super) fn pins(&self) -> Option<&Path> {
        match self {
            Self::Inherited(pins) => Some(pins),
            Self::None | Self::TooDifferent(_) => None,
        }
    }
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self { pins: DEFAULT_PINS.into(), flows: 262_144 }
    }
}

impl EbpfPlane {
    /// Opens the fast path of the calling thread's network namespace. Adopts what an earlier agent left at the pins:
    /// its maps, its frontends, and its links with the first [`Self::configure`]. If that agent was a build with other
    /// map layouts, copies the state that means the same ([`Self::predecessor`]).
    ///
    /// # Errors
    /// The programs cannot be loaded, or the pins belong to another namespace or have another size. No program is
    /// attached then, and the pinned ones keep working.
    pub fn open(options: &OpenOptions) -> Result<Self, EbpfError> {
        let flows = ("flows", options.flows);
        let others = SIZES.map(|(name, size)| (name, sizes::scaled(size)));
        Self::open_with(
            &options.pins,
            &[&[flows, ("clients", sizes::of_sockets())], &others[..]].concat(),
        )
    }

    /// Has the kernel verify the programs, with small maps that are pinned in `dir`. Attaches nothing. The caller removes `dir`.
    ///
    /// # Errors
    /// The programs cannot be loaded.
    pub fn verify_programs(dir: &Path) -> Result<(), EbpfError> {
        const ENTRIES: u32 = 1024;
        let names = SIZES.iter().map(|(name, _)| *name).chain(["flows", "clients"]);
        let sizes: Vec<(&str, u32)> = names.map(|name| (name, ENTRIES)).collect();

        let [object, _] = maps::objects();
        let loaded = maps::load(object, dir, &sizes);
        loaded.map(drop).map_err(|error| error.explained(Path::new("/sys/kernel")))
    }

    /// Opens the fast path with the given sizes of some maps.
    pub(super) fn open_with(pins: &Path, sizes: &[(&'static str, u32)]) -> Result<Self, EbpfError> {
        let pins = pins.join(ABI);
        let netns = syscall::netns_cookie().doing("read the network namespace's cookie")?;
        let mut host = Host::default();
        if pins.join("host").exists() {
            host = pins::map::<Array<_, _>>(&pins.join("host"))?
                .get(&0, 0)
                .doing("read the settings")?;
        }
        if host.netns != 0 && host.netns != netns {
            return Err(EbpfError::Foreign { path: pins });
        }
        // An agent that ended before the handover left no flows in these maps.
        let new = host.netns == 0 || host.handover == HANDOVER_PREPARED;
        // The user chose the size of this map. The other sizes follow from the machine, which may have changed.
        if let Some((name, wanted)) = sizes.iter().find(|(name, _)| *name == "flows") {
            let path = pins.join(name);
            if let Some(present) = pins::map_size(&path)?.filter(|present| present != wanted) {
                return Err(EbpfError::Size { path, present, wanted: *wanted });
            }
        }
        let [object, _] = maps::objects();
        let mut object = maps::load(object, &pins, sizes)
            .map_err(|error| error.explained(Path::new("/sys/kernel")))?;
        let mut predecessor = Predecessor::None;
        for from in others(&pins)?.filter(|dir| new && dir.join("flows").exists()) {
            match inherit::all(&from, &pins) {
                Ok(()) => {
                    predecessor = Predecessor::Inherited(from);
                    break;
                }
                Err(error) => predecessor = Predecessor::TooDifferent(error.to_string()),
            }
        }
        let mut maps = Maps::take(&mut object)?;
        let handover = if predecessor.pins().is_some() { HANDOVER_PREPARED } else { HANDOVER_DONE };
        // The programs of an earlier agent read these settings too, for example to encrypt. Their lease stays as it is,
        // because their backends are old until this agent serves.
        let host = Host { netns, handover, ..host };
        maps.host.set(0, host, 0).doing("write the network namespace")?;
        // With this limit, `opening` has room for the flows that begin and end in 2 s.
        let calm = Pace {
            calm: pins::map_size(&pins.join("opening"))?.unwrap_or(0) / 16,
            ..Pace::default()
        };
        maps.pace.set(0, calm, 0).doing("write the flood threshold")?;
        let table = FlowTable::open(&pins).doing("open the flows")?;
        let resets = Resets::open().doing("open a raw socket")?;
        let mut plane = Self {
            pins,
            object,
            maps,
            sockets: Sockets::default(),
            node_config: NodeConfig::default(),
            written: super::Written::default(),
            served: BTreeMap::new(),
            specs: Frontends::new(),
            lists: Lists::default(),
            places: BTreeMap::new(),
            ranges: BTreeSet::new(),
            free_frontends: Free::default(),
            free_backends: Free::default(),
            table,
            sweep: Sweep::default(),
            rechecks: Rechecks::default(),
            bans: None,
            names: None,
            onward_ports: BTreeSet::new(),
            outdated: BTreeMap::new(),
            ports: BTreeMap::new(),
            shared_ports: None,
            totals: Totals::default(),
            holds: Holds::default(),
            replays: Replays::new(calm.calm),
            resets,
            proofs: Proofs::default(),
            predecessor,
            detached: Vec::new(),
        };
        plane.adopt()?;
        Ok(plane)
    }

    /// Returns the build with other map layouts that was running when this plane was opened.
    pub const fn predecessor(&self) -> &Predecessor {
        &self.predecessor
    }

    /// Takes over the flows of the predecessor, and removes the programs and maps of all other builds. Call this once, when
    /// the maps are filled and the programs are attached. No packet is lost: connections now begin in the maps of this build,
    /// and the predecessor's programs serve each older flow until its entry is copied.
    ///
    /// # Errors
    /// Returns the first step that failed. The other steps are done, so flows that were not copied end.
    pub fn take_over(&mut self) -> Result<(), EbpfError> {
        let mut done = Ok(());
        if let Some(from) = self.predecessor.pins().map(Path::to_owned) {
            let what = format_args!("copy the flows from {}", from.display());
            done = self
                .write_handover(HANDOVER_RUNNING)
                .and(inherit::flows(&from, &self.pins).doing(what))
                .and(self.write_handover(HANDOVER_DONE))
                .and(inherit::sockets(&from, &self.pins).doing(what))
                .and(pins::remove(&from, pins::is_link))
                // The old programs may have served more sockets until they were detached.
                .and(inherit::sockets(&from, &self.pins).doing(what));
        }
        Ok(others(&self.pins)?.map(|dir| pins::remove_dir(&dir)).fold(done, Result::and)?)
    }

    /// Writes the present step of the handover (`HANDOVER_*`).
    pub(super) fn write_handover(&mut self, handover: u32) -> Result<(), OpError> {
        let doing = "set the handover step";
        let host = self.maps.host.get(&0, 0).doing(doing)?;
        self.maps.host.set(0, Host { handover, ..host }, 0).doing(doing)
    }
}

/// The maps that allocate memory at the start, at least for their buckets, and their sizes on a machine with 16 GiB.
const SIZES: [(&str, u32); 12] = [
    ("flood_ring", 32_768),
    ("opening", 65_536),
    ("backends", 131_072),
    ("backend_stats", 131_072),
    ("backend_labels", 131_072),
    ("load", 131_072),
    ("slots", 262_144),
    ("frontends", 65_536),
    ("frontend_labels", 65_536),
    ("answers", 65_536),
    ("tickets", 65_536),
    ("chunks", 262_144),
];

/// Returns the directories of other builds' layouts, which are beside that of this build.
fn others(own: &Path) -> Result<impl Iterator<Item = PathBuf> + use<>, OpError> {
    Ok(pins::layouts(own.parent().unwrap_or(own))?.filter(|dir| !dir.ends_with(ABI)))
}
