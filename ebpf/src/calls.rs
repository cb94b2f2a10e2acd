//! Counts the connections of containers, for the map (see `bpf/map.bpf.c`).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
};

use aya::{
    maps::{Array, MapData},
    programs::{CgroupAttachMode, SockOps, links::FdLink},
};

use crate::{
    CALLS, DockerVips, EbpfError,
    error::{Cause, Doing},
    layout,
    maps::{self, Hash},
    pins, sizes, syscall,
};

/// The connections between a network namespace and one port of a caller or a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call {
    /// The cookie of the namespace.
    pub netns: u64,
    /// The other end, or `None` for the internet.
    pub peer: Option<IpAddr>,
    /// The port of the destination.
    pub port: u16,
    /// True if the other end is the caller.
    pub is_incoming: bool,
}

impl From<layout::VipCall> for Call {
    fn from(call: layout::VipCall) -> Self {
        Self {
            netns: call.netns,
            peer: Some(call.ip.into()),
            port: call.port as u16,
            is_incoming: false,
        }
    }
}

/// The counters of a [`Call`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallCounts {
    /// The connections that were established.
    pub connections: u64,
    /// The outgoing ones that ended before that.
    pub failures: u64,
    /// The outgoing ones for which a container on Docker's overlay networks has dialled this address, and not a VIP.
    pub not_by_vip: u64,
    /// The bytes that closed connections have sent and received, and the segments that they have sent again.
    pub volume: [u64; 3],
    /// The sum of their round-trip times in microseconds, and their number.
    pub rtt: [u64; 2],
}

/// The program that counts. It is pinned, and keeps counting without an agent.
pub struct Calls {
    calls: Hash<layout::Call, layout::CallCounts>,
    /// The directory of all pins.
    root: PathBuf,
}

impl Calls {
    /// The name of the directory of the pins. Its number increases with every change of the maps' layouts.
    const DIR: &str = "map-v1";

    /// Attaches the program to the root cgroup in place of an earlier agent's, and takes over its counters. It leaves out the
    /// namespace of the calling thread.
    ///
    /// # Errors
    /// The kernel refuses it, or this build has none.
    pub fn open(pins: &Path, cgroup: &Path) -> Result<Self, EbpfError> {
        let (root, pins) = (pins.to_owned(), pins.join(Self::DIR));
        let own = syscall::netns_cookie().doing("read a namespace's cookie")?;
        let mut object = maps::load(CALLS, &pins, &[("calls", sizes::of_sockets())])?;
        let mut node: Array<MapData, u64> = maps::take(&mut object, "node_netns")?;
        node.set(0, own, 0).doing("write the node's namespace")?;
        let program: &mut SockOps = maps::program(&mut object, "count_calls")?;
        let mut attach = |pin: &Path| -> Result<(), Cause> {
            // Two programs would count twice.
            if pin.exists() {
                fs::remove_file(pin)?;
            }
            let id = program.attach(File::open(cgroup)?, CgroupAttachMode::Single)?;
            FdLink::try_from(program.take_link(id)?)?.pin(pin)?;
            Ok(())
        };
        attach(&pins.join("count_calls")).doing("attach program count_calls to the cgroup")?;
        Ok(Self { calls: maps::take(&mut object, "calls")?, root })
    }

    /// Reads all counters.
    ///
    /// # Errors
    /// Fails if a map cannot be read.
    pub fn read(&self) -> Result<BTreeMap<Call, CallCounts>, EbpfError> {
        let entries = maps::read_live(&self.calls, "the calls")?.into_iter();
        let entries = entries.map(|(key, it)| {
            let peer = Some(Ipv6Addr::from(key.peer)).filter(|ip| !ip.is_unspecified());
            let call = Call {
                netns: key.netns,
                peer: peer.map(|ip| ip.to_canonical()),
                port: key.port as u16,
                is_incoming: key.is_incoming != 0,
            };
            let (volume, rtt) = ([it.sent, it.received, it.retransmissions], [it.rtt_us, it.rtts]);
            (
                call,
                CallCounts {
                    connections: it.connections,
                    failures: it.failures,
                    not_by_vip: 0,
                    volume,
                    rtt,
                },
            )
        });
        let mut all: BTreeMap<Call, CallCounts> = entries.collect();
        if let Some(refused) = DockerVips::without_task(&self.root)? {
            for (key, count) in maps::read_live(&refused, "the refused calls")? {
                all.entry(Call::from(key)).or_default().failures += count;
            }
        }
        if let Some(direct) = DockerVips::not_by_vip(&self.root)? {
            for (key, count) in maps::read_live(&direct, "the calls that bypass VIPs")? {
                all.entry(Call::from(key)).and_modify(|counts| counts.not_by_vip = count);
            }
        }
        Ok(all)
    }

    /// Removes the counters of a call, if the kernel still has them.
    pub fn forget(&mut self, call: &Call) {
        if let Some(IpAddr::V4(ip)) = call.peer {
            let key =
                layout::VipCall { netns: call.netns, ip: ip.octets(), port: call.port.into() };
            let opened = [DockerVips::without_task(&self.root), DockerVips::not_by_vip(&self.root)];
            for mut counters in opened.into_iter().flatten().flatten() {
                let _ = counters.remove(&key);
            }
        }
        let _ = self.calls.remove(&layout::Call {
            netns: call.netns,
            peer: call.peer.map_or([0; 16], layout::address),
            port: call.port.into(),
            is_incoming: call.is_incoming.into(),
        });
    }

    /// Detaches the program and removes its pins below a directory.
    ///
    /// # Errors
    /// The first pin that could not be removed. All others are removed.
    pub fn clean(pins: &Path) -> Result<(), EbpfError> {
        Ok(pins::remove_dir(&pins.join(Self::DIR))?)
    }
}
