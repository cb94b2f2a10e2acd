//! The filter for frames that tasks send. A task can send only from its own address, in IP packets and in ARP
//! replies. So a task can neither impersonate another task nor receive its packets, and other filters can rely on the
//! source address.
//!
//! Each task's link has a chain of its own in a table of the family `netdev`, so the filter costs other traffic nothing.
//! A chain exists before its link goes up. It drops IPv6, which the overlay does not carry, and everything that is
//! neither IP nor ARP. The fast path's program runs before this filter, and checks the packets that it takes itself.

use std::{collections::BTreeMap, io, net::Ipv4Addr, path::Path};

use super::FORGED_SOURCE;
use super::nft;
use crate::{netlink::Link, tasks::alias::Alias};

const TABLE: &str = "netdev portolan_overlay";

/// The address of each task, by the name of the node's end of its veth pair.
pub(crate) type Senders = BTreeMap<String, Ipv4Addr>;

/// Returns the tasks that are attached.
pub(crate) fn attached(links: &[Link]) -> Senders {
    let ends = links.iter().filter_map(|link| {
        let end = Alias::of(link)?.end?;
        Some((link.name.clone(), end.address))
    });
    ends.collect()
}

/// The filter, as it was last programmed.
#[derive(Debug, Default)]
pub(super) struct SenderFilter {
    senders: Senders,
    /// True if the table has the chains of `senders` and no others.
    is_complete: bool,
    in_force: bool,
    refused: Option<String>,
}

impl SenderFilter {
    /// Programs the filter for exactly these tasks.
    pub(super) fn update(&mut self, program: &str, senders: Senders) {
        if !self.is_complete {
            // One transaction replaces what an earlier agent has left, so the tasks are never without a filter.
            let replace = format!("add table {TABLE}\ndelete table {TABLE}\n");
            self.program(program, &replace, &senders);
            self.is_complete = self.in_force;
        } else if self.senders != senders {
            for link in self.senders.keys().filter(|link| !senders.contains_key(*link)) {
                // Linux before 6.16 removes the chain together with its link.
                drop(nft::run(program, &["-f", "-"], &format!("delete chain {TABLE} {link}\n")));
            }
            let mut new = senders.clone();
            new.retain(|link, address| self.senders.get(link) != Some(address));
            self.program(program, "", &new);
        }
        self.senders = senders;
    }

    /// Programs the filter for one task. Call this for a new link before it goes up.
    pub(super) fn allow(&mut self, program: &str, link: &str, address: Ipv4Addr) {
        self.program(program, "", &Senders::from([(link.to_owned(), address)]));
        self.senders.insert(link.to_owned(), address);
    }

    /// Programs the filter again after another program has removed it.
    pub(super) fn renew(&mut self, program: &str) {
        self.is_complete = false;
        let senders = std::mem::take(&mut self.senders);
        self.update(program, senders);
    }

    /// Creates the chains of these tasks, after the commands in `before`.
    fn program(&mut self, program: &str, before: &str, senders: &Senders) {
        let run = |senders: &Senders| nft::run(program, &["-f", "-"], &script(senders)).map(drop);
        let all = format!("{before}{}", script(senders));
        let done = nft::run(program, &["-f", "-"], &all).map(drop).or_else(|_| {
            // A link may have disappeared meanwhile. The others still need their chains.
            let one = |(link, address): (&String, &Ipv4Addr)| {
                let exists = Path::new("/proc/sys/net/ipv4/conf").join(link).exists();
                if exists { run(&Senders::from([(link.clone(), *address)])) } else { Ok(()) }
            };
            senders.iter().map(one).fold(run(&Senders::new()), io::Result::and)
        });
        self.in_force = done.is_ok();
        self.is_complete &= self.in_force;
        // The overlay's other filter reports that `nft` is not installed.
        let refused = done.err().filter(|error| error.kind() != io::ErrorKind::NotFound);
        self.refused = refused.map(|error| error.to_string());
    }

    pub(super) fn remove(&mut self, program: &str) {
        *self = Self::default();
        // `nft` refuses this if the kernel has no tables of this family. Then there is nothing to remove.
        drop(nft::run(
            program,
            &["-f", "-"],
            &format!("add table {TABLE}\ndelete table {TABLE}\n"),
        ));
    }

    /// Returns the filter's table, or `None` if the filter is not in force.
    pub(super) fn table(&self) -> Option<&'static str> {
        self.in_force.then_some(TABLE)
    }

    /// Returns the reason why the filter is not in force, worded for the user.
    pub(super) fn problem(&self) -> Option<String> {
        let error = self.refused.as_ref()?;
        Some(format!(
            "tasks of this node can send packets with other tasks' addresses, because nft cannot filter single links: {error}"
        ))
    }
}

/// Returns the transaction that creates or replaces the chains of these tasks.
fn script(senders: &Senders) -> String {
    let chains = senders.iter().map(|(link, address)| {
        format!(
            r#"add chain {TABLE} {link} {{ type filter hook ingress device "{link}" priority -300; }}
flush chain {TABLE} {link}
add rule {TABLE} {link} ip saddr {address} accept
add rule {TABLE} {link} arp saddr ip {address} accept
add rule {TABLE} {link} meta protocol {{ ip, arp }} counter name {FORGED_SOURCE}
add rule {TABLE} {link} drop
"#
        )
    });
    format!("add table {TABLE}\nadd counter {TABLE} {FORGED_SOURCE}\n")
        + &chains.collect::<String>()
}
