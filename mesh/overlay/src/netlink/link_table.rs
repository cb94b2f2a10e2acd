//! One table of the node's links, which all parts of the agent share. Listing the links of a hundred containers takes
//! milliseconds, so the table rereads only those that the kernel has reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};

use super::{Address, HEADER, Link, Netlink, NetlinkError};

/// `RTMGRP_LINK` of rtnetlink(7).
const LINK_GROUP: u32 = 0x1;
/// The place of `ifi_index` in a notification, whose payload is a `struct ifinfomsg`.
const INDEX_OFFSET: usize = HEADER + 4;
/// The number of links from which one listing is cheaper than a request for each.
const MANY_LINKS: usize = 64;
/// How often all links are listed again, in case the kernel has not reported a change.
const MAX_AGE: Duration = Duration::from_mins(1);

/// The links of one network namespace. Clones share the table, and work in any thread.
#[derive(Debug, Clone)]
pub struct LinkTable(Arc<Mutex<Table>>);

#[derive(Debug)]
struct Table {
    netlink: Netlink,
    notifications: Socket,
    links: BTreeMap<u32, Link>,
    /// The time of the last listing, or `None` if the table may have missed a change since.
    listed_at: Option<Instant>,
}

impl LinkTable {
    /// Follows the namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel refuses a socket.
    pub fn open() -> io::Result<Self> {
        let mut notifications = Socket::new(NETLINK_ROUTE)?;
        notifications.bind(&SocketAddr::new(0, LINK_GROUP))?;
        notifications.set_non_blocking(true)?;

        let netlink = Netlink::open()?;
        let table = Table { netlink, notifications, links: BTreeMap::new(), listed_at: None };
        Ok(Self(Arc::new(Mutex::new(table))))
    }

    /// Returns the links as they are now, including the caller's own changes. Only a link's carrier may be a second
    /// late.
    pub(crate) fn links(&self) -> Result<Vec<Link>, NetlinkError> {
        let mut table = self.lock();
        table.update()?;
        Ok(table.links.values().cloned().collect())
    }

    /// Lists the addresses of all links.
    pub(crate) fn addresses(&self) -> Result<Vec<Address>, NetlinkError> {
        self.lock().netlink.addresses()
    }

    /// Returns the names of the links that differ from a new listing. It is for tests, in which nothing changes
    /// meanwhile.
    ///
    /// # Errors
    /// Fails if the kernel does not list its links.
    pub fn outdated(&self) -> Result<BTreeSet<String>, NetlinkError> {
        let known = self.links()?;
        let listed = self.lock().netlink.links()?;

        let missing = listed.iter().filter(|link| !known.contains(link));
        let surplus = known.iter().filter(|link| !listed.contains(link));
        Ok(missing.chain(surplus).map(|link| link.name.clone()).collect())
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn update(&mut self) -> Result<(), NetlinkError> {
        // After an error, the next call lists everything.
        let listed_at = self.listed_at.take().filter(|at| at.elapsed() < MAX_AGE);

        let changed = self.take_notifications().map(|mut changed| {
            // The kernel does not report all changes of a link that is down, such as a new alias.
            changed.extend(self.links.values().filter(|link| !link.up).map(|link| link.index));
            changed
        });
        let few = changed.filter(|changed| listed_at.is_some() && changed.len() < MANY_LINKS);
        let Some(changed) = few else {
            let (links, is_whole) = self.netlink.dump_links()?;
            self.links = links.into_iter().map(|link| (link.index, link)).collect();
            self.listed_at = is_whole.then(Instant::now);
            return Ok(());
        };

        for index in changed {
            match self.netlink.link_at(index)? {
                Some(link) => self.links.insert(index, link),
                None => self.links.remove(&index),
            };
        }
        self.listed_at = listed_at;
        Ok(())
    }

    /// Returns the indexes of the links that have changed, or `None` if notifications were lost.
    ///
    /// Their content is not used, because a bridge reports its ports in messages of the same type that mean something
    /// else.
    fn take_notifications(&self) -> Option<BTreeSet<u32>> {
        let mut changed = BTreeSet::new();
        let mut is_complete = true;
        let mut start = [0; INDEX_OFFSET + 4];
        loop {
            match self.notifications.recv(&mut &mut start[..], 0) {
                Ok(_) => changed.extend(start.last_chunk().copied().map(u32::from_ne_bytes)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return is_complete.then_some(changed);
                }
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => is_complete = false,
                Err(_) => return None,
            }
        }
    }
}
