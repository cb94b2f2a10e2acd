//! The containers that dockerd starts by their restart policy. It answers no request until all of them run, which takes
//! seconds. So a node with rules remembers its containers, and finds their new processes by their cgroups.

use std::{cmp::Reverse, collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::Path};

use ipnetwork::IpNetwork;
use portolan_docker::{NamedContainer, NetnsLocation};
use portolan_model::{Container, NetworkContext, PortBindings, Restrictions, Subnet, TaskId};
use portolan_overlay::{NetnsRef, processes, visible_netns};

use crate::netns::{Netns, enter};

/// The number of containers that are remembered besides the running ones.
const MAX_ENDED: usize = 256;

/// The containers that have run lately outside a Swarm. Later versions read its JSON.
pub(crate) type Remembered = BTreeMap<TaskId, (Container, NetworkContext)>;

#[derive(Debug, Default)]
pub(crate) struct Restarts {
    pub(crate) remembered: Remembered,
    /// The containers that run again, and that the engine has not reported yet.
    pub(crate) found: BTreeMap<TaskId, NamedContainer>,
}

impl Restarts {
    /// Remembers the engine's containers.
    pub(crate) fn learn(&mut self, reported: &[NamedContainer]) {
        let running = reported.iter().filter(|it| it.swarm_rules.is_none());
        let mut all: Remembered = running
            .map(|it| (it.record.id.clone(), (it.record.clone(), it.network.clone())))
            .collect();
        // `started_ms` serves as the time of the last sighting, so that long-running containers are evicted last.
        let latest = all.values().map(|(it, _)| it.started_ms).max().unwrap_or(0);
        for (record, _) in all.values_mut() {
            record.started_ms = latest;
        }
        let mut ended: Vec<_> =
            self.remembered.extract_if(.., |id, _| !all.contains_key(id)).collect();
        ended.sort_by_key(|(_, (it, _))| Reverse(it.started_ms));
        all.extend(ended.into_iter().take(MAX_ENDED));
        let has_rules = all.values().any(|(it, _)| it.rules.is_some());
        self.remembered = if has_rules { all } else { Remembered::new() };
    }

    /// Finds the remembered containers among the node's processes. While the engine answers, it adds none. Blocks.
    pub(crate) fn search(
        &mut self,
        reported: &[NamedContainer],
        engine_answers: bool,
        now_ms: u64,
    ) {
        if self.found.is_empty() && (engine_answers || self.remembered.is_empty()) {
            return;
        }
        // The report of an engine that was killed is outdated.
        let is_alive = |it: &NamedContainer| match &it.place {
            NetnsLocation::Netns(path) => enter(&NetnsRef::Path(path.clone())).is_ok(),
            _ => true,
        };
        let found = running(processes()).into_iter().filter_map(|(id, pid)| {
            let (remembered, before) = (self.remembered.get(&id)?, self.found.get(&id));
            if engine_answers && before.is_none()
                || reported.iter().any(|it| it.record.id == id && is_alive(it))
            {
                return None;
            }
            let addresses = Netns::read(NetnsRef::Pid(pid)).ok()?.addresses;
            Some((
                id,
                restarted(
                    remembered,
                    pid,
                    &addresses,
                    before.map_or(now_ms, |it| it.record.started_ms),
                ),
            ))
        });
        self.found = found.collect();
    }
}

/// Returns a remembered container with its new process and its new addresses.
fn restarted(
    (record, network): &(Container, NetworkContext),
    pid: u32,
    addresses: &[IpNetwork],
    started_ms: u64,
) -> NamedContainer {
    let subnets = network.subnets.iter().filter_map(|subnet| {
        let address = *addresses.iter().find(|it| subnet.address.contains(it.ip()))?;
        Some(Subnet { address, ..subnet.clone() })
    });
    let network = NetworkContext { subnets: subnets.collect(), ..network.clone() };
    let addresses = network.subnets.iter().map(|it| (it.scope.clone(), it.address.ip())).collect();
    NamedContainer {
        record: Container { started_ms, addresses, ..record.clone() },
        place: NetnsLocation::Pid(pid),
        network,
        is_placeholder: false,
        swarm_rules: None,
        bindings: PortBindings::default(),
        restrictions: Restrictions::default(),
    }
}

/// Returns the first process of each of Docker's containers.
fn running(processes: &Path) -> BTreeMap<TaskId, u32> {
    let all = fs::read_dir(processes).into_iter().flatten().flatten().filter_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let read = |file| fs::read_to_string(process.path().join(file)).ok();
        let (id, status) = (container_of(&read("cgroup")?)?, read("status")?);
        // Prefer the container's PID 1, because its children may be in other namespaces.
        let mut pids = status.lines().find(|it| it.starts_with("NSpid:"))?.split('\t');
        Some((Reverse((pids.clone().count(), pids.next_back() != Some("1"), pid)), id))
    });
    all.collect::<BTreeMap<_, _>>().into_iter().map(|(Reverse((.., pid)), id)| (id, pid)).collect()
}

/// Returns whether a running container's cgroup has its id, or `None` if this process cannot see the container's.
pub fn has_own_cgroup(container: &portolan_docker::observed::Container) -> Option<bool> {
    let process = processes().join(container.pid.to_string());
    // In another PID namespace, the number belongs to another process.
    let inode = |path: &Path| fs::metadata(visible_netns(path)).ok().map(|file| file.ino());
    if inode(&process.join("ns/net"))? != inode(container.sandbox.as_ref()?)? {
        return None;
    }

    // A container may move its first process to a cgroup below its own.
    let cgroups = fs::read_to_string(process.join("cgroup")).ok()?;
    let mut ids = cgroups.split(['/', '\n']).filter_map(container_of);
    Some(ids.any(|id| container.id.starts_with(id.as_str())))
}

/// Reads the short id of a container from a cgroup such as `/docker/ID` or `/system.slice/docker-ID.scope`. The cgroups below
/// that belong to the containers of a nested engine.
fn container_of(cgroups: &str) -> Option<TaskId> {
    let names =
        cgroups.lines().filter_map(|line| line.trim_end_matches("/init.scope").rsplit('/').next());
    let mut ids = names.map(|it| it.trim_start_matches("docker-").trim_end_matches(".scope"));
    ids.find(|it| it.len() == 64)?.get(..12)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_drivers_name_the_container() {
        let id = "0123456789abcdef".repeat(4);
        for cgroup in
            [format!("0::/docker/{id}\n"), format!("0::/system.slice/docker-{id}.scope\n")]
        {
            assert_eq!(container_of(&cgroup).unwrap().as_str(), &id[..12]);
        }
        assert_eq!(container_of(&format!("0::/machine.slice/libpod-conmon-{id}.scope")), None);
    }
}
