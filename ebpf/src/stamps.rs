//! The programs that refuse plain VXLAN packets while encryption is on (see `bpf/stamp.h`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddrV4,
    path::{Path, PathBuf},
};

use aya::Ebpf;

use crate::{
    EbpfError, STAMPS, links,
    maps::{self, Hash},
    pins,
};

/// The loaded programs. They are pinned, and keep working without an agent.
pub struct Stamps {
    object: Ebpf,
    sealed: Hash<u64, u8>,
    by_tcx: bool,
    pins: PathBuf,
}

impl Stamps {
    /// The name of the directory of the pins.
    const DIR: &str = "stamps";

    /// Loads the programs. Their pins will be below a directory.
    ///
    /// # Errors
    /// The kernel refuses them, or this build has none.
    pub fn open(pins: &Path) -> Result<Self, EbpfError> {
        let pins = pins.join(Self::DIR);
        let mut object = maps::load(STAMPS, &pins, &[])?;
        Ok(Self {
            sealed: maps::take(&mut object, "sealed")?,
            object,
            by_tcx: links::has_tcx(),
            pins,
        })
    }

    /// Stamps the packets of the WireGuard link. If a VXLAN link is given, it drops packets without the stamp. The cards
    /// drop the datagrams from the addresses in `sealed` to the ports there, and the node's own datagrams to these addresses and ports.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn attach(
        &mut self,
        wireguard: Option<&str>,
        vxlan: Option<&str>,
        (cards, sealed): (&BTreeSet<String>, &BTreeSet<SocketAddrV4>),
        without_egress_filters: &BTreeSet<String>,
    ) -> Result<(), EbpfError> {
        let key = |it: &SocketAddrV4| u64::from(it.ip().to_bits()) << 16 | u64::from(it.port());
        let keys = sealed.iter().map(|sender| (key(sender), 1)).collect();
        maps::fill(&mut self.sealed, &keys, "the addresses of Docker's nodes")?;
        let cards = if sealed.is_empty() { BTreeSet::new() } else { cards.clone() };
        let on = |link: Option<&str>| BTreeSet::from_iter(link.map(str::to_owned));
        let wanted = BTreeMap::from([
            ("add_stamp", on(wireguard)),
            ("check_stamp", on(vxlan)),
            // On those links, this filter would replace the next one.
            (
                pins::TO_OUTSIDE,
                if self.by_tcx { cards.clone() } else { &cards - without_egress_filters },
            ),
            ("refuse_plain", cards),
        ]);
        let errors =
            links::settle(&mut self.object, self.by_tcx, &self.pins, &wanted, &mut Vec::new());
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Detaches the programs and removes their pins below a directory.
    ///
    /// # Errors
    /// The first pin that could not be removed. All others are removed.
    pub fn clean(pins: &Path) -> Result<(), EbpfError> {
        Ok(pins::remove_dir(&pins.join(Self::DIR))?)
    }
}
