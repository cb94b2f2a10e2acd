//! The lists of clients that may begin flows. The prefixes of all lists are in one trie of the kernel. A client
//! that is not on the list is left to the relay, which refuses and counts it. The list is checked only when a flow
//! begins; `verdicts.rs` deals with open flows.
//!
//! The longest prefix that contains a client decides. A list of all clients but some therefore has one entry for
//! everyone, and one for each exception.
//!
//! A frontend may also have named lists, which it shares with other services. A client needs to be on only one list.
//! Each is in the trie once, and a chain of *pairs* leads to those of one frontend (`is_listed` in `bpf/choose.h`).
//!
//! A list never changes: its replacement is written in full before one update of the frontend switches to it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    ops::Range,
    sync::Arc,
};

use aya::maps::lpm_trie::Key;
use ipnetwork::IpNetwork;
use portolan_plane::{Clients, OpError, Policy};

use super::EbpfPlane;
use crate::{
    error::{Doing, full},
    layout::{
        FRONTEND_LISTED, FRONTEND_SHARED_SHIFT, FrontendValue, Listed, PAIR_SHIFT, SHARED_LISTS,
        address, read_address,
    },
};

/// The number of bits before the client's address in a key, and before an IPv4 address within that.
const LIST: u32 = 32;
const MAPPED: u32 = 96;
/// The value of an exception. The value of other entries is the IP version of their clients.
const REFUSED: u32 = 0;

/// Prefixes with their values.
type Entries = BTreeMap<IpNetwork, u32>;

/// The lists in the kernel. Frontends with equal lists share one, because a firewall may ban many thousand clients from
/// all ports.
#[derive(Debug, Default)]
pub(super) struct Lists(BTreeMap<u32, List>);

#[derive(Debug)]
struct List {
    content: Content,
    /// The number of frontends that use the list, also through pairs.
    users: usize,
}

#[derive(Debug, PartialEq, Eq)]
enum Content {
    Clients(Arc<Clients>),
    /// The numbers of a shared list, and of the list or pair with the rest.
    Pair {
        first: u32,
        rest: u32,
    },
}

impl Content {
    /// Returns what some entries in the kernel mean.
    fn read(found: &Entries) -> Self {
        if let Some(value) = found.values().find(|value| **value >> PAIR_SHIFT != 0) {
            let (first, rest) = (value >> PAIR_SHIFT, value % (1 << PAIR_SHIFT));
            return Self::Pair { first: SHARED_LISTS + first, rest: SHARED_LISTS + rest };
        }

        let those = |refused: bool| -> Clients {
            let entries = found.iter().filter(|(_, value)| (**value == REFUSED) == refused);
            entries.map(|(network, _)| *network).collect()
        };
        Self::Clients(Arc::new(those(false).less(&those(true))))
    }

    fn entries(&self) -> Entries {
        match self {
            Self::Clients(clients) => entries(clients),
            Self::Pair { first, rest } => {
                let value = (first - SHARED_LISTS) << PAIR_SHIFT | (rest - SHARED_LISTS);
                Entries::from([(IpAddr::V6(Ipv6Addr::UNSPECIFIED).into(), value)])
            }
        }
    }
}

impl Lists {
    /// Returns the numbers of all pairs and lists that a number leads to, including itself.
    fn reached_from(&self, id: Option<u32>) -> Vec<u32> {
        let (mut all, mut next) = (Vec::new(), id);
        // The limit ends a loop in a damaged map.
        for _ in 0..=self.0.len() {
            let Some(id) = next.take() else { break };
            all.push(id);
            if let Some(List { content: Content::Pair { first, rest }, .. }) = self.0.get(&id) {
                all.push(*first);
                next = Some(*rest);
            }
        }
        all
    }
}

/// The numbers of a frontend's lists.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ListIds {
    /// `None` if all clients are allowed.
    pub own: Option<u32>,
    /// A shared list, or a pair.
    pub shared: Option<u32>,
}

/// The numbers for each kind of list. Earlier builds numbered each list like its frontend.
const OWN_IDS: Range<u32> = 1 << 31..SHARED_LISTS;
const SHARED_IDS: Range<u32> = SHARED_LISTS + 1..SHARED_LISTS + (1 << (32 - FRONTEND_SHARED_SHIFT));

impl ListIds {
    /// Returns the lists that an entry of the map refers to.
    pub(super) fn of(value: &FrontendValue) -> Self {
        let own = if value.list == 0 { value.id } else { value.list };
        let shared = SHARED_LISTS + (value.flags >> FRONTEND_SHARED_SHIFT);
        Self {
            own: Some(own).filter(|_| value.flags & FRONTEND_LISTED != 0),
            shared: Some(shared).filter(|id| SHARED_IDS.contains(id)),
        }
    }

    /// Returns the part of a frontend's flags that refers to the lists.
    pub(super) fn flags(self) -> u32 {
        let listed = self.own.map_or(0, |_| FRONTEND_LISTED);
        listed | self.shared.map_or(0, |id| (id - SHARED_LISTS) << FRONTEND_SHARED_SHIFT)
    }
}

impl EbpfPlane {
    /// Finds or writes the lists of a policy, for one more frontend. Even after a failure, the caller must release the lists in `ids`.
    pub(super) fn use_lists(&mut self, policy: &Policy, ids: &mut ListIds) -> Result<(), OpError> {
        if policy.allow != Clients::all() {
            let own = Content::Clients(Arc::new(policy.allow.clone()));
            ids.own = Some(self.use_list(own, OWN_IDS)?);
        }
        for clients in policy.allow_shared.iter().rev() {
            let first = self.use_list(Content::Clients(Arc::clone(clients)), SHARED_IDS)?;
            let head = match ids.shared {
                Some(rest) => self.use_list(Content::Pair { first, rest }, SHARED_IDS),
                None => Ok(first),
            };
            ids.shared = Some(head.inspect_err(|_| drop(self.leave_list(first)))?);
        }
        Ok(())
    }

    /// Ends the use of its lists by one frontend.
    pub(super) fn leave_lists(&mut self, ids: ListIds) -> Result<(), OpError> {
        let all = ids.own.into_iter().chain(self.lists.reached_from(ids.shared));
        all.map(|id| self.leave_list(id)).fold(Ok(()), Result::and)
    }

    fn use_list(&mut self, content: Content, mut ids: Range<u32>) -> Result<u32, OpError> {
        let mut known = self.lists.0.range_mut(ids.clone());
        if let Some((id, list)) = known.find(|(_, list)| list.content == content) {
            // This frees the copy that was read from the kernel, and makes the next comparison cheap.
            list.content = content;
            list.users += 1;
            return Ok(*id);
        }

        let free = ids.find(|id| !self.lists.0.contains_key(id));
        let id = free.ok_or_else(|| full("allow lists"))?;
        let new = content.entries();
        if let Err(error) = self.add(id, &Entries::new(), &new) {
            let _ = self.remove_entries(id, &new, &Entries::new());
            return Err(error);
        }
        self.lists.0.insert(id, List { content, users: 1 });
        Ok(id)
    }

    /// Ends the use of a list or pair by one frontend. Removes it if no frontend uses it.
    fn leave_list(&mut self, id: u32) -> Result<(), OpError> {
        let Some(list) = self.lists.0.get_mut(&id) else { return Ok(()) };
        list.users = list.users.saturating_sub(1);
        if list.users > 0 {
            return Ok(());
        }
        let old = list.content.entries();
        self.lists.0.remove(&id);
        self.remove_entries(id, &old, &Entries::new())
    }

    /// Returns the clients of all lists that a number leads to, for one more frontend.
    pub(super) fn adopt_lists(&mut self, id: Option<u32>) -> Vec<Arc<Clients>> {
        let mut all = Vec::new();
        for id in self.lists.reached_from(id) {
            // An empty list has no entries in the kernel. Its number is taken nevertheless.
            let empty = || List { content: Content::Clients(Arc::default()), users: 0 };
            let list = self.lists.0.entry(id).or_insert_with(empty);
            list.users += 1;
            if let Content::Clients(clients) = &list.content {
                all.push(Arc::clone(clients));
            }
        }
        all
    }

    /// Removes all lists that no frontend uses.
    pub(super) fn drop_unused_lists(&mut self) -> Result<(), OpError> {
        let unused = self.lists.0.iter().filter(|(_, list)| list.users == 0);
        let unused: Vec<u32> = unused.map(|(id, _)| *id).collect();
        unused.into_iter().try_for_each(|id| self.leave_list(id))
    }

    /// Reads the lists in the kernel. Rewrites a list that an earlier agent wrote in another way.
    pub(super) fn read_lists(&mut self) -> Result<(), OpError> {
        let mut found: BTreeMap<u32, Entries> = BTreeMap::new();
        for entry in &self.maps.allowed {
            let (key, value) = entry.doing("read the allow lists")?;
            let entries = found.entry(key.data().frontend).or_default();
            entries.extend(network_of(&key).map(|network| (network, value)));
        }
        self.lists = Lists::default();
        for (id, found) in found {
            let content = Content::read(&found);
            let own = content.entries();
            self.add(id, &found, &own)?;
            self.remove_entries(id, &found, &own)?;
            self.lists.0.insert(id, List { content, users: 0 });
        }
        Ok(())
    }

    /// Returns the number of lists in the kernel.
    #[cfg(test)]
    pub(super) fn count_lists(&mut self) -> usize {
        self.read_lists().expect("the lists can be read");
        self.lists.0.len()
    }

    fn add(&mut self, id: u32, old: &Entries, new: &Entries) -> Result<(), OpError> {
        let news = new.iter().filter(|(network, value)| old.get(network) != Some(value));
        let (refused, others): (Vec<_>, Vec<_>) = news.partition(|(_, value)| **value == REFUSED);
        // Add exceptions before the entry that they belong to.
        for (network, value) in refused.into_iter().chain(others) {
            self.maps
                .allowed
                .insert(&key(id, *network), value, 0)
                .doing(format_args!("add {network} to an allow list"))?;
        }
        Ok(())
    }

    fn remove_entries(&mut self, id: u32, old: &Entries, new: &Entries) -> Result<(), OpError> {
        let gone = old.iter().filter(|(network, _)| !new.contains_key(network));
        let (refused, others): (Vec<_>, Vec<_>) = gone.partition(|(_, value)| **value == REFUSED);
        for (network, _) in others.into_iter().chain(refused) {
            match self.maps.allowed.remove(&key(id, *network)) {
                Err(aya::maps::MapError::KeyNotFound) => {}
                done => done.doing(format_args!("remove {network} from an allow list"))?,
            }
        }
        Ok(())
    }
}

/// Returns a list as it is in the map. Even a list of everyone has entries: one that excludes only mapped addresses is read
/// back as that, and its frontends still look it up.
fn entries(clients: &Clients) -> Entries {
    let mut entries = Entries::new();
    let (listed, others) = (clients.prefixes(), Clients::all().less(clients).prefixes());
    for whole in Clients::all().prefixes() {
        let version = if whole.is_ipv4() { 4 } else { 6 };
        let of = |list: &[IpNetwork]| -> Vec<IpNetwork> {
            let list = list.iter().copied();
            list.filter(|network| network.is_ipv4() == whole.is_ipv4() && !is_mapped(*network))
                .collect()
        };
        let (listed, others) = (of(&listed), of(&others));
        if others.len() + 1 < listed.len() {
            entries.insert(whole, version);
            entries.extend(others.into_iter().map(|network| (network, REFUSED)));
        } else {
            entries.extend(listed.into_iter().map(|network| (network, version)));
        }
    }
    entries
}

/// Returns true for prefixes of mapped IPv4 addresses, which no IPv6 client has.
fn is_mapped(network: IpNetwork) -> bool {
    network.is_ipv6() && network.ip().to_canonical().is_ipv4()
}

pub(super) fn key(id: u32, network: IpNetwork) -> Key<Listed> {
    let before = LIST + if network.is_ipv4() { MAPPED } else { 0 };
    let client = Listed { frontend: id, ip: address(network.ip()) };
    Key::new(before + u32::from(network.prefix()), client)
}

/// Returns the prefix in a result of [`key`].
pub(super) fn network_of(key: &Key<Listed>) -> Option<IpNetwork> {
    let ip = read_address(key.data().ip);
    let before = LIST + if ip.is_ipv4() { MAPPED } else { 0 };
    IpNetwork::new(ip, u8::try_from(key.prefix_len().saturating_sub(before)).ok()?).ok()
}
