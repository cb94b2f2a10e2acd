//! The combinations, and what the manual says of each.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use anyhow::{Context, Result};
use portolan_e2e::manual;

/// The number of parts into which the cells are drawn.
pub(super) const SHARES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Restriction {
    Allow,
    NamedList,
    Ban,
    BlockList,
    Limit,
    From,
    To,
}

/// Where a service's options are written. Bans and block lists are commands, so for them only its ports are there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Declaration {
    StackFile,
    SwarmLabel,
    ContainerLabel,
    ImageLabel,
}

/// What carries a client. For `from` and `to`, the two planes carry calls to a virtual address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Way {
    FastPath,
    Gate,
    Relay,
    DockerPort,
    TaskAddress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Cell {
    pub restriction: Restriction,
    pub declaration: Declaration,
    pub way: Way,
}

impl Cell {
    /// Returns one of the [`SHARES`] of a draw.
    pub(super) fn share(seed: u64, share: usize) -> Vec<Self> {
        let mut all = Self::all();
        all.sort_by_key(|cell| BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, cell)));
        all.into_iter().skip(share).step_by(SHARES).collect()
    }

    fn all() -> Vec<Self> {
        use {Declaration as D, Restriction as R};

        let mut all = Vec::new();
        for restriction in [R::Allow, R::NamedList, R::Ban, R::BlockList, R::Limit, R::From, R::To]
        {
            for declaration in [D::StackFile, D::SwarmLabel, D::ContainerLabel, D::ImageLabel] {
                let ways =
                    [Way::FastPath, Way::Gate, Way::Relay, Way::DockerPort, Way::TaskAddress];
                all.extend(ways.map(|way| Self { restriction, declaration, way }));
            }
        }
        all.retain(|cell| cell.exists());
        all
    }

    fn exists(self) -> bool {
        let is_plain =
            matches!(self.declaration, Declaration::ContainerLabel | Declaration::ImageLabel);
        match self.way {
            // `from` does not apply at published ports.
            Way::Gate | Way::DockerPort if self.is_of_calls() => false,
            Way::FastPath | Way::Relay | Way::Gate => true,
            Way::DockerPort => self.declaration != Declaration::StackFile,
            // Outside clients have a route only to a container on a bridge.
            Way::TaskAddress => self.is_of_calls() || is_plain,
        }
    }

    /// Returns true if it restricts calls between services, and not outside clients.
    pub(super) const fn is_of_calls(self) -> bool {
        matches!(self.restriction, Restriction::From | Restriction::To)
    }

    /// Returns true if the manual's table says "yes", and false if it says "reported".
    pub(super) fn is_enforced(self, is_ipv6: bool) -> Result<bool> {
        let row = match self.way {
            Way::FastPath | Way::Gate => "| Fast path |",
            Way::Relay => "| Relay |",
            Way::DockerPort if is_ipv6 => "| Swarm's mesh, docker-proxy |",
            Way::DockerPort | Way::TaskAddress => "| Docker's NAT rule,",
        };
        let column = match self.restriction {
            Restriction::Allow | Restriction::NamedList => 2,
            Restriction::Ban | Restriction::BlockList => 3,
            Restriction::Limit => 4,
            Restriction::From | Restriction::To => return Ok(true),
        };
        let page = manual::page("limits.md")?;
        let line = page.lines().find(|line| line.starts_with(row)).context(row)?;
        match line.split('|').nth(column).map(str::trim) {
            Some("yes") => Ok(true),
            Some("reported") => Ok(false),
            other => anyhow::bail!("limits.md has {other:?} for {self:?}"),
        }
    }
}
