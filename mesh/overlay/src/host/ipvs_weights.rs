//! Follows the weights of some tasks in one of Docker's balancers. Reading only their services keeps an idle agent cheap.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::Ipv4Addr,
    os::unix::fs::MetadataExt,
    path::Path,
};

use crate::{
    NetnsRef,
    netlink::ipvs::{Ipvs, IpvsService},
    netns::Netns,
    visible_netns,
};

/// The most readings between two searches for a task that the balancer does not have.
const MAX_SEARCH_INTERVAL: u32 = 32;

/// The reader of one balancer. It keeps the balancer's namespace alive.
#[derive(Debug, Default)]
pub struct IpvsWeights {
    /// The socket, and the inode of its namespace.
    socket: Option<(Ipvs, u64)>,
    /// For each task, the services in which it has had a weight above 0. Docker can leave entries behind, so a weight of 0
    /// in any other service may belong to an earlier task with the same address.
    services: BTreeMap<Ipv4Addr, BTreeSet<IpvsService>>,
    /// The number of readings since a task was added.
    readings: u32,
}

impl IpvsWeights {
    /// Returns those of some tasks whose weight Docker has set to 0. A task that the balancer lacks is not among them.
    ///
    /// # Errors
    /// The namespace or its table cannot be read.
    pub fn withdrawn(
        &mut self,
        balancer: &Path,
        tasks: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<BTreeSet<Ipv4Addr>> {
        let ipvs = self.open(balancer)?;
        self.services.retain(|address, _| tasks.contains(address));
        if self.services.len() < tasks.len() {
            self.readings = 0;
        }
        for address in tasks {
            self.services.entry(*address).or_default();
        }

        self.readings = self.readings.wrapping_add(1);
        let is_due =
            self.readings.is_power_of_two() || self.readings.is_multiple_of(MAX_SEARCH_INTERVAL);
        let services = if is_due && self.services.values().any(BTreeSet::is_empty) {
            ipvs.0.services()?.into_iter().collect()
        } else {
            self.services.values().flatten().cloned().collect::<BTreeSet<_>>()
        };

        let mut active = BTreeSet::new();
        let mut withdrawn = BTreeSet::new();
        for service in services {
            for backend in ipvs.0.destinations(&service)? {
                let Some(own) = self.services.get_mut(&backend.address) else { continue };
                if backend.is_active {
                    own.insert(service.clone());
                    active.insert(backend.address);
                } else if own.contains(&service) {
                    withdrawn.insert(backend.address);
                }
            }
        }
        // Search again for a task that has left its services.
        for (address, own) in &mut self.services {
            if !active.contains(address) && !withdrawn.contains(address) {
                own.clear();
            }
        }

        // After an error, the socket may have unread messages, so it is kept only here.
        self.socket = Some(ipvs);
        Ok(&withdrawn - &active)
    }

    /// Takes the socket, or opens one if Docker has replaced the namespace.
    fn open(&mut self, balancer: &Path) -> io::Result<(Ipvs, u64)> {
        let last = self.socket.take();
        let inode = fs::metadata(visible_netns(balancer))?.ino();
        if let Some(last) = last.filter(|(_, known)| *known == inode) {
            return Ok(last);
        }
        let netns = Netns::open(&NetnsRef::Path(balancer.to_owned()))?;
        Ok((netns.run(Ipvs::open)?, inode))
    }
}
