//! The clients that a service allows, in a form that many services can share.
//!
//! A named list may have 300,000 entries. Merging it with a service's own entries or other lists would copy it for each
//! service, in the agent and in the kernel. So each long list stays a set of its own, and equal sets are one
//! allocation.

use std::{
    net::IpAddr,
    sync::{Arc, Weak},
};

use portolan_firewall::Clients;
use portolan_model::Service;

use crate::AllowLists;

/// The most ranges in a list that is copied like a service's own entries. A label has room for about as many, and
/// each shared list costs the fast path a lookup.
pub(crate) const MAX_COPIED_RANGES: usize = 64;

/// The clients that a service's `allow` option lets in, before the firewall. A client needs to be in only one of the sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    /// The service's own entries and its short lists.
    pub own: Clients,
    /// Its long lists.
    pub shared: Vec<Arc<Clients>>,
}

/// Computes the shared sets, each only once. A set lives as long as something else uses it.
#[derive(Debug, Default)]
pub(crate) struct SharedSets {
    lists: AllowLists,
    /// All sets that have been returned. No two are equal.
    live: Vec<Weak<Clients>>,
    intersections: Vec<Intersection>,
}

#[derive(Debug)]
struct Intersection {
    set: Weak<Clients>,
    mask: Clients,
    result: Weak<Clients>,
}

impl Allowed {
    /// Returns true if the client may connect.
    pub fn contains(&self, client: IpAddr) -> bool {
        self.sets().any(|set| set.contains(client))
    }

    /// Returns all sets.
    pub fn sets(&self) -> impl Iterator<Item = &Clients> {
        [&self.own].into_iter().chain(self.shared.iter().map(Arc::as_ref))
    }
}

impl SharedSets {
    pub(crate) const fn lists(&self) -> &AllowLists {
        &self.lists
    }

    pub(crate) fn set_lists(&mut self, lists: AllowLists) {
        self.lists = lists;
    }

    /// Returns the clients that a service allows, or `None` if it allows everybody.
    pub(crate) fn allowed(&mut self, service: &Service) -> Option<Allowed> {
        if service.allow.is_empty() {
            return None;
        }

        let mut own: Clients = service.allow.iter().copied().collect();
        let mut shared = Vec::new();
        for list in self.lists.clone().named(&service.allow_lists) {
            if list.ranges().nth(MAX_COPIED_RANGES).is_some() {
                shared.push(self.intern(Arc::clone(list)));
            } else {
                own = own.or(list);
            }
        }
        Some(Allowed { own, shared })
    }

    /// Returns the clients of a shared set that are also in `mask`.
    pub(crate) fn intersection(&mut self, set: &Arc<Clients>, mask: &Clients) -> Arc<Clients> {
        self.intersections
            .retain(|known| known.set.strong_count() > 0 && known.result.strong_count() > 0);
        let is_same =
            |known: &&Intersection| known.set.as_ptr() == Arc::as_ptr(set) && known.mask == *mask;
        let known = self.intersections.iter().find(is_same);
        if let Some(result) = known.and_then(|known| known.result.upgrade()) {
            return result;
        }

        let result = self.intern(Arc::new(set.and(mask)));
        self.intersections.push(Intersection {
            set: Arc::downgrade(set),
            mask: mask.clone(),
            result: Arc::downgrade(&result),
        });
        result
    }

    /// Forgets the masks, which may be long, when the firewall changes.
    pub(crate) fn forget_intersections(&mut self) {
        self.intersections.clear();
    }

    fn intern(&mut self, set: Arc<Clients>) -> Arc<Clients> {
        self.live.retain(|known| known.strong_count() > 0);
        if let Some(known) = self.live.iter().filter_map(Weak::upgrade).find(|known| *known == set)
        {
            return known;
        }
        self.live.push(Arc::downgrade(&set));
        set
    }
}
