//! The pins, which keep maps and attached programs alive while no agent runs. Each layout of the maps has a directory, such
//! as `v1`. Other programs may have their pins beside these directories.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use aya::{
    maps::{Array, Map, MapData, MapError},
    programs::{
        TcAttachType,
        links::Link,
        tc::{SchedClassifierLink, TcHandle},
    },
};
use portolan_plane::OpError;

use crate::{ABI, error::Doing, hooks, layout::Host, netdev};

/// The name of the programs on the way out.
pub(crate) const TO_OUTSIDE: &str = "to_outside";

/// Returns the pins of this build below `root`. Those that attach programs come first.
pub fn list(root: &Path) -> Vec<PathBuf> {
    entries(&root.join(ABI))
}

/// Returns true if the programs of any build forward packets.
pub fn are_at_work(root: &Path) -> bool {
    let mut pins = layouts(root).into_iter().flatten().flat_map(|dir| entries(&dir));
    pins.any(|pin| of_pin(&pin).is_some_and(|(program, _)| program == "from_mesh"))
}

/// Ends the lease of this build's programs, if any are pinned. They keep their flows, and leave new ones to Swarm's mesh
/// and other listeners. Returns false if the programs of another build go on taking new flows.
///
/// # Errors
/// The map cannot be written.
pub fn end_lease(root: &Path) -> Result<bool, OpError> {
    let pin = root.join(ABI).join("host");
    if !pin.exists() {
        return Ok(!are_at_work(root));
    }
    let mut hosts: Array<MapData, Host> = map(&pin)?;
    let host = hosts.get(&0, 0).doing("read the lease")?;
    // A lease of 0 never ends.
    hosts.set(0, Host { lease: 1, ..host }, 0).doing("release the lease")?;
    Ok(true)
}

/// Detaches the fast path's programs of all builds, and removes their pins.
///
/// # Errors
/// Returns the first pin that cannot be removed. All others are removed.
pub fn remove_all(root: &Path) -> Result<(), OpError> {
    layouts(root)?.map(|dir| remove_dir(&dir)).fold(Ok(()), Result::and)
}

/// Returns the directories of all layouts.
pub(crate) fn layouts(root: &Path) -> Result<impl Iterator<Item = PathBuf> + use<>, OpError> {
    let entries = root.exists().then(|| fs::read_dir(root)).transpose();
    let entries = entries.doing(format_args!("read {}", root.display()))?.into_iter().flatten();
    Ok(entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|dir| dir.is_dir() && version(dir).is_some()))
}

/// Returns the number of a layout, or `None` for other directories.
fn version(dir: &Path) -> Option<u8> {
    dir.file_name()?.to_str()?.strip_prefix('v')?.parse().ok()
}

/// Returns the entries of a directory in the order in which to remove them: programs on sockets, those on links, maps.
pub(crate) fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut pins: Vec<_> =
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    pins.sort_by_cached_key(|pin| {
        (hooks::rank(pin).unwrap_or(usize::MAX), !is_link(pin), pin.clone().into_os_string())
    });
    pins
}

/// Returns true if a pin keeps a program attached.
pub(crate) fn is_link(pin: &Path) -> bool {
    of_pin(pin).is_some() || hooks::rank(pin).is_some()
}

/// Removes some pins of a directory. Goes on after an error, and returns the first one.
pub(crate) fn remove(dir: &Path, which: impl Fn(&Path) -> bool) -> Result<(), OpError> {
    let unpin =
        |pin: &PathBuf| removed(pin, remove_filter(pin).and_then(|()| fs::remove_file(pin)));
    entries(dir).iter().filter(|pin| which(pin)).map(unpin).fold(Ok(()), Result::and)
}

/// Removes a directory with all its pins, if it exists.
pub(crate) fn remove_dir(dir: &Path) -> Result<(), OpError> {
    if !dir.exists() {
        return Ok(());
    }
    remove(dir, |_| true).and(removed(dir, fs::remove_dir(dir)))
}

fn removed(path: &Path, result: std::io::Result<()>) -> Result<(), OpError> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.doing(format_args!("remove {}", path.display())),
    }
}

/// Opens a pinned map.
pub(crate) fn map<M: TryFrom<Map, Error = MapError>>(pin: &Path) -> Result<M, OpError> {
    let map = MapData::from_pin(pin).and_then(Map::from_map_data).and_then(M::try_from);
    map.doing(format_args!("open {}", pin.display()))
}

/// Returns the maximum number of entries of a pinned map, or `None` if there is no such pin.
pub(crate) fn map_size(pin: &Path) -> Result<Option<u32>, OpError> {
    let size = || MapData::from_pin(pin)?.info().map(|info| info.max_entries());
    pin.exists().then(size).transpose().doing(format_args!("read {}", pin.display()))
}

/// Returns the program that a pin keeps attached, and the index of its network link. Returns `None` for other pins.
pub(crate) fn of_pin(pin: &Path) -> Option<(&str, u32)> {
    let (program, index) = pin.file_name()?.to_str()?.split_once('-')?;
    Some((program, index.parse().ok()?))
}

/// The priority of our `clsact` filters. Filters with a greater number run later.
pub(crate) const PRIORITY: u16 = 1;

/// Returns the handle of the filters of a pin's layout. Each layout has its own, so that builds do not replace each other's
/// filters. The handle of `v4` is 0:7004.
pub(crate) fn handle(pin: &Path) -> TcHandle {
    TcHandle::new(0, 0x7000 + pin.parent().and_then(version).map_or(0, u16::from))
}

/// Returns the packets of its network link that a pin's program gets.
pub(crate) fn direction(pin: &Path) -> TcAttachType {
    match of_pin(pin) {
        Some((TO_OUTSIDE, _)) => TcAttachType::Egress,
        _ => TcAttachType::Ingress,
    }
}

pub(crate) fn filter(link: &str, pin: &Path) -> std::io::Result<SchedClassifierLink> {
    SchedClassifierLink::attached(link, direction(pin), PRIORITY, handle(pin), None)
}

/// Removes the filter that a pin records. There is none if the kernel has TCX, or if the network link is gone.
fn remove_filter(pin: &Path) -> std::io::Result<()> {
    match of_pin(pin).map(|(_, index)| netdev::name(index)) {
        None | Some(Err(rustix::io::Errno::NODEV)) => {}
        Some(link) => drop(filter(&link?, pin).map(Link::detach)),
    }
    Ok(())
}
