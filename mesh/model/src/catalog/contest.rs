//! Decides between claims of the same addresses while workers are restricted.
//!
//! A claimant dates its own claim, so the date proves nothing. The claim that this node knew first stays. Honest nodes may have
//! seen two claims in different orders, so a signer publishes which one has lost in its view, and that counts everywhere.

use std::collections::BTreeSet;

use ipnetwork::Ipv4Network;

use crate::{NodeId, Roles, Slice};

/// Some claims, each with its node.
pub(super) type Claims = BTreeSet<(NodeId, Ipv4Network)>;

/// The contests of one merge.
pub(super) struct Contests<'a> {
    pub roles: &'a Roles,
    /// The claims that were valid at the last merge.
    pub incumbents: &'a Claims,
    /// The claims against which a signer has ruled.
    pub overruled: Claims,
    pub valid: Claims,
    pub lost: Claims,
}

impl Contests<'_> {
    /// Sorts claims of one kind into the valid and the lost ones.
    pub(super) fn decide(&mut self, mut claims: Vec<(NodeId, Slice)>) {
        let key = |(node, slice): &(NodeId, Slice)| (*node, slice.prefix);
        let rank = |claim: &(NodeId, Slice)| {
            let is_new = !self.incumbents.contains(&key(claim));
            (is_new, !self.roles.is_signer(claim.0), claim.1.claimed_ms, claim.0)
        };
        // In this order, the prefixes that overlap with one and come after it follow it directly.
        claims.sort_by_key(|(_, slice)| (slice.prefix.network(), slice.prefix.prefix()));
        let mut rest = claims.as_slice();
        while let [first, later @ ..] = rest {
            let rivals = later.iter().take_while(|(_, it)| first.1.prefix.overlaps(it.prefix));
            for other in rivals.filter(|(node, _)| *node != first.0) {
                let ruled = [first, other].map(key).into_iter();
                let mut losers: Vec<_> = ruled.filter(|it| self.overruled.contains(it)).collect();
                if losers.is_empty() {
                    losers.push(key(if rank(first) < rank(other) { other } else { first }));
                }
                self.lost.extend(losers);
            }
            rest = later;
        }
        self.valid.extend(claims.iter().map(key).filter(|it| !self.lost.contains(it)));
    }
}
