//! Exceptions for the overlay in the chains of other programs.
//!
//! A packet has to pass the chains of all programs, and many of these drop the overlay's packets. Docker, ufw and
//! firewalld drop what no rule accepts. Users also drop all packets from or to private addresses, because some hosting
//! companies ask for this. The overlay adds an exception for its own packets to such chains. Its own filter judges these
//! packets too, and is stricter.

use std::time::{Duration, Instant};

use portolan_firewall::{Edit, Traffic};

use crate::{
    Error, Watch, fingerprint, nft,
    run::{Limit, run},
    watch::reading::NFT,
};

/// The shortest interval between two looks at the chains, while the traffic stays the same.
const FRESH: Duration = Duration::from_secs(2);

/// The exceptions in all chains of the node.
#[derive(Debug, Default)]
pub struct Exceptions {
    watch: Watch,
    /// The traffic and the time of the last look.
    last_look: Option<(Traffic, Instant)>,
    /// The fingerprint of all rules at the last look that found nothing to do.
    fingerprint: Option<u64>,
    refusals: Vec<(String, Error)>,
}

impl Exceptions {
    /// Changes nothing yet.
    pub fn new(watch: Watch) -> Self {
        Self { watch, ..Self::default() }
    }

    /// Returns true if it is time for [`Self::replace`], because the traffic or the node's rules have changed.
    pub fn are_due(&self, traffic: &Traffic) -> bool {
        self.last_look.as_ref().is_none_or(|(last, at)| {
            let is_same = || self.fingerprint.is_some() && self.fingerprint == fingerprint().ok();
            last != traffic || (at.elapsed() >= FRESH && !is_same())
        })
    }

    /// Adds the exceptions to chains that drop this traffic, and removes them from the rest.
    ///
    /// # Errors
    /// Fails if the chains cannot be listed. [`Self::refusals`] has the chains that cannot be changed.
    pub fn replace(&mut self, traffic: Traffic) -> Result<(), Error> {
        // The kernel does not count it as a change if a table ends with the process that owns it.
        if !self.refusals.is_empty() {
            self.watch.forget();
        }
        let before = fingerprint().ok();
        let reading = self.watch.chains(Limit::Usual);
        let edits = reading.rules.exceptions(&traffic);
        (self.last_look, self.fingerprint) = (Some((traffic, Instant::now())), None);
        if let Some(error) = reading.errors.get(NFT) {
            return Err(error.clone());
        }
        // `nft` has listed the tables of the other back end.
        let unread = reading.errors.iter().filter(|(program, _)| program.ends_with("legacy"));
        let unread = unread.map(|(_, error)| ("of legacy iptables".to_owned(), error.clone()));
        let refused = edits.into_iter().filter_map(|edit| Some((apply(&edit).err()?, edit.chain)));
        self.refusals = unread.chain(refused.map(|(error, chain)| (chain, error))).collect();
        // A reload that removes new exceptions from legacy iptables would bring back the earlier fingerprint.
        self.fingerprint =
            before.filter(|_| self.refusals.is_empty() && fingerprint().ok() == before);
        Ok(())
    }

    /// Returns the chains that need a change and refuse it, with the error.
    pub fn refusals(&self) -> &[(String, Error)] {
        &self.refusals
    }
}

fn apply(edit: &Edit) -> Result<(), Error> {
    if edit.program == NFT {
        return nft::apply(&(edit.commands.join("\n") + "\n"));
    }
    edit.commands.iter().try_for_each(|command| {
        // Another program, such as Docker, may hold the lock.
        let args: Vec<&str> = ["-w", "5"].into_iter().chain(command.split(' ')).collect();
        run(&edit.program, &args, "").map(drop)
    })
}
