//! The evidence from gossip's failed connections, on which remedies for other members rest.

use std::{net::IpAddr, time::SystemTime};

use peers::diagnose;

use super::Facts;

impl Facts {
    /// Returns the diagnosis of gossip's last connection to an address, unless that failed before `since`. A refusal
    /// never gets old, because gossip forgets it when the node answers again.
    pub(super) fn diagnosis(
        &self,
        ip: IpAddr,
        since: SystemTime,
    ) -> Option<(&'static str, &'static str)> {
        let (_, failure) = self.failures.iter().find(|(at, _)| at.ip() == ip)?;
        diagnose(failure.kind).filter(|_| failure.at >= since || failure.kind.is_refusal())
    }
}

#[cfg(test)]
mod tests;
