//! Keeps the programs attached that refuse plain VXLAN packets while encryption is on. The overlay's packet filter
//! refuses these packets too, but the reload of a firewall may remove it.

use std::{
    collections::BTreeSet,
    net::SocketAddrV4,
    path::PathBuf,
    time::{Duration, Instant},
};

use base::bpf_fs;
use portolan_ebpf::Stamps;
use portolan_model::{DockerPhase, Snapshot, Stage, with_causes};
use portolan_overlay::{Overlay, TUNNEL_LINK, VXLAN_LINK};

/// The wait before another attempt to load the programs.
const LOAD_RETRY_DELAY: Duration = Duration::from_mins(5);

/// The programs of this node.
pub(super) struct StampPrograms {
    pins: PathBuf,
    /// The programs, or the reason why they cannot be loaded with the time of the next attempt.
    loaded: Option<Result<Stamps, (String, Instant)>>,
    /// True while the packets of the WireGuard link get their stamp.
    pub(super) is_stamping: bool,
}

impl StampPrograms {
    pub(super) const fn new(pins: PathBuf) -> Self {
        Self { pins, loaded: None, is_stamping: false }
    }

    /// Attaches or removes the programs as a snapshot needs them.
    /// `interfaces` are the links at which Docker's plain packets may arrive or leave.
    ///
    /// # Errors
    /// Returns the reason why only the packet filter refuses plain packets.
    pub(super) fn follow(
        &mut self,
        snapshot: &Snapshot,
        overlay: &mut Overlay,
        interfaces: &BTreeSet<String>,
    ) -> Result<(), String> {
        let (stage, has_link) = (snapshot.encryption().stage, overlay.tunnel_key().is_some());
        self.is_stamping = false;
        if !stage.has_tunnel() {
            self.loaded = None;
            return Stamps::clean(&self.pins).map_err(|error| with_causes(&error));
        }
        if !has_link && stage != Stage::On {
            return Ok(());
        }
        self.loaded.take_if(|loaded| loaded.as_ref().is_err_and(|(_, at)| *at <= Instant::now()));
        let loaded = self.loaded.get_or_insert_with(|| {
            let prepared = bpf_fs::prepare(&self.pins).map_err(|error| format!("{error:#}"));
            let opened =
                prepared.and_then(|()| Stamps::open(&self.pins).map_err(|e| with_causes(&e)));
            opened.map_err(|reason| (reason, Instant::now() + LOAD_RETRY_DELAY))
        });
        let stamps = loaded.as_mut().map_err(|(reason, _)| reason.clone())?;
        let (wireguard, vxlan) =
            (has_link.then_some(TUNNEL_LINK), (stage == Stage::On).then_some(VXLAN_LINK));
        let ways = snapshot.docker_ways();
        let sealed = ways.iter().flat_map(|ways| {
            ways.at_least(DockerPhase::Sealed).map(|ip| SocketAddrV4::new(ip, ways.own.port))
        });
        // If the qdiscs are unknown, no link gets a filter for outgoing packets, but the peers are still brought up to date.
        let listed = ways.as_ref().map(|_| overlay.links_without_egress_filters()).transpose();
        let shaped = match &listed {
            Ok(links) => links.clone().unwrap_or_default(),
            Err(_) => interfaces.clone(),
        };
        stamps
            .attach(wireguard, vxlan, (interfaces, &sealed.collect()), &shaped)
            .map_err(|error| with_causes(&error))?;
        self.is_stamping = has_link;
        listed.map(drop).map_err(|error| with_causes(&error))
    }
}
