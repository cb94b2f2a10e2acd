//! Attachments that outlived the node's state. They stay as they are until a task takes them over: their processes live,
//! and only the knowledge of their services is lost.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use portolan_api::TaskLocator;
use portolan_model::{Endpoint, Slice, TaskId, claims};
use portolan_overlay::LeftLink;

use super::{AttachState, Node, state::LocalTask};

impl Node {
    /// Turns the links that the kernel still has into attachments.
    pub fn recover(&mut self, links: Vec<LeftLink>) {
        for LeftLink { task: id, endpoint, netns } in links {
            self.attach.insert(id.clone(), AttachState::Attached);
            let place = TaskLocator::Netns(netns.unwrap_or_default());
            let new = || LocalTask { recovered: true, ..LocalTask::new(id.clone(), place) };
            let task = self.state.tasks.entry(id.clone()).or_insert_with(new);
            task.networks.extend(endpoint.iter().map(|endpoint| endpoint.network.clone()));
            task.endpoints.extend(endpoint);
        }
    }

    /// Returns the recovered attachment of a place. `processes` is the directory of the host's processes.
    pub fn recovered_at(&self, place: &TaskLocator, processes: &Path) -> Option<TaskId> {
        let path: PathBuf = match place {
            TaskLocator::Netns(path) => path.clone(),
            TaskLocator::Pid(pid) => processes.join(format!("{pid}/ns/net")),
            TaskLocator::Address(_) => return None,
        };
        let place = TaskLocator::Netns(path);
        let mut tasks = self.state.tasks.values();
        tasks.find(|task| task.recovered && task.place == place).map(|task| task.id.clone())
    }

    /// Returns a notice while there are recovered attachments.
    pub fn recovery_notice(&self) -> Option<String> {
        let count = self.state.tasks.values().filter(|task| task.recovered).count();
        (count > 0).then(|| format!(
            "this node lost its state and does not know the services of {count} tasks that are still attached; add them again with `portolan task add` or their stack file, or remove them with `portolan detach`"
        ))
    }

    /// Claims the slices that contain the addresses of recovered attachments, if no other node has them.
    pub(crate) fn claim_recovered(&mut self, now_ms: u64) {
        let recovered = self.state.tasks.values().filter(|task| task.recovered);
        let endpoints: Vec<Endpoint> = recovered.flat_map(|task| task.endpoints.clone()).collect();
        for Endpoint { network, ip, .. } in endpoints {
            if let IpAddr::V4(ip) = ip
                && let Some(prefix) = claims::free_block_around(&self.snapshot, &network, ip)
            {
                let slice = Slice { prefix, claimed_ms: now_ms };
                self.state.slices.entry(network).or_default().slices.push(slice);
                self.rebuild(now_ms);
            }
        }
    }
}
