//! Determines which clients the node's own firewall lets reach a published port.
//!
//! The packets that Portolan forwards bypass some or all of the node's firewall rules. So Portolan reads the rules. A
//! client gets in if Docker alone would let it in, and if no rule that names the port drops its packets.
//!
//! The evaluation is exact for the first packet of a usual client, or it leaves the decision to the kernel. A
//! [`Verdict`] tells which clients certainly get in, and by which way the others meet the kernel's rules.
//!
//! [`Rules`] holds the parsed output of `iptables-save` and `nft`, and [`Firewall`] evaluates it.
//! [`Rules::exceptions`] plans the rules that let Portolan's own packets pass. This crate does no I/O.

mod clients;
mod docker;
mod exceptions;
mod iptables;
mod nft;
mod rule;
mod translation;
mod verdict;
mod walk;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

pub use clients::Clients;
pub use exceptions::{Edit, Traffic};
pub use translation::{DockerRules, Translation};
pub use verdict::{Block, Firewall, Link, Node, Verdict};

use rule::{Base, Hook, Rule, Table};

/// The name of the link that leads to the gate.
pub const GATE: &str = "ptg0";

/// The firewall rules of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    tables: Vec<Table>,
}

/// The IP version of the packets that a table filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4 packets.
    V4,
    /// IPv6 packets.
    V6,
}

/// The program that has listed a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackEnd {
    Legacy,
    IptablesNft,
    Nft,
}

impl Rules {
    /// Adds the output of `iptables-legacy-save` or `ip6tables-legacy-save`.
    pub fn add_legacy(&mut self, family: Family, output: &str) {
        self.tables.extend(iptables::tables(BackEnd::Legacy, family, output));
    }

    /// Adds the output of `iptables-nft-save` or `ip6tables-nft-save`.
    pub fn add_iptables_nft(&mut self, family: Family, output: &str) {
        self.tables.extend(iptables::tables(BackEnd::IptablesNft, family, output));
    }

    /// Adds the output of `nft -j list ruleset`. Skips tables that were added before, because `iptables-nft-save`
    /// describes them in more detail.
    ///
    /// # Errors
    /// Fails if the output is not valid JSON.
    pub fn add_nft(&mut self, output: &str) -> Result<(), serde_json::Error> {
        nft::tables(output, false).map(|tables| self.add_unknown(tables))
    }

    /// Does the same as [`Self::add_nft`] for `nft -j -t list ruleset`, which omits the elements of named sets.
    pub fn add_terse_nft(&mut self, output: &str) -> Result<(), serde_json::Error> {
        nft::tables(output, true).map(|tables| self.add_unknown(tables))
    }

    /// Returns the family and the name of each table in a terse output that may filter clients, or `None` for wrong JSON.
    pub fn nft_table_names(output: &str) -> Option<Vec<(String, String)>> {
        let tables = nft::tables(output, true).ok()?;
        Some(tables.into_iter().map(|table| (table.family, table.name)).collect())
    }

    /// Returns true if a table has a named set or map. Without any, the terse output of `nft` is complete.
    pub fn has_named_sets(&self) -> bool {
        self.tables.iter().any(|table| table.has_sets)
    }

    /// Returns the chains that all forwarded packets pass before Docker's own, such as `DOCKER-USER`, in the tables
    /// of one program, such as `ip6tables-legacy`.
    pub fn chains_before_docker(&self, program: &str) -> Vec<String> {
        let tables = self.tables.iter().filter(|table| table.program() == program);
        let jumps = tables
            .flat_map(|table| table.bases.iter().flat_map(|base| table.jumps_before_docker(base)));
        jumps.filter_map(Rule::target).map(str::to_owned).collect()
    }

    fn add_unknown(&mut self, mut tables: Vec<Table>) {
        for known in self.tables.iter().filter(|known| known.back_end != BackEnd::Legacy) {
            tables.retain(|table| (&table.family, &table.name) != (&known.family, &known.name));
        }
        self.tables.extend(tables);
    }

    /// Returns the base chains that packets of an IP version pass at these hooks.
    fn bases(
        &self,
        family: Option<Family>,
        hooks: &[Hook],
    ) -> impl Iterator<Item = (&Table, &Base)> {
        let tables =
            self.tables.iter().filter(move |table| family.is_none_or(|one| table.filters(one)));
        let bases = tables.flat_map(|table| table.bases.iter().map(move |base| (table, base)));
        bases.filter(|(_, base)| hooks.contains(&base.hook))
    }
}

impl Table {
    fn new(back_end: BackEnd, family: &str, name: &str) -> Self {
        let (family, name) = (family.to_owned(), name.to_owned());
        Self { back_end, family, name, chains: BTreeMap::new(), bases: Vec::new(), has_sets: false }
    }

    /// Returns the program that changes the table.
    fn program(&self) -> String {
        match self.back_end {
            BackEnd::Legacy => format!("{}tables-legacy", self.family),
            BackEnd::IptablesNft => format!("{}tables-nft", self.family),
            BackEnd::Nft => "nft".to_owned(),
        }
    }
}

impl Family {
    /// Both IP versions.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the IP version of an address.
    pub const fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns all addresses of the IP version.
    pub fn clients(self) -> Clients {
        match self {
            Self::V4 => Clients::range(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::BROADCAST.into()),
            Self::V6 => {
                Clients::range(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::from_bits(u128::MAX).into())
            }
        }
    }

    const fn word(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }
}
