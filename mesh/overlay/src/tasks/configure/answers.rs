//! A packet filter for tasks that have other links besides the overlay's. It corrects the source address of UDP answers
//! if the request came through the overlay and the server is bound to no address.
//!
//! Datagrams through other links do not end a flow, because hosts on those links can forge the client's address. So
//! if one client socket sends requests through two links, all answers leave through the overlay until the filter
//! forgets the flow.

use std::{
    fmt::Write as _,
    io,
    net::{IpAddr, Ipv4Addr},
};

use portolan_model::UdpTimeout;
use portolan_netfilter::{Desired, Table, removal};

use crate::{
    netlink::Family,
    netns::Netns,
    sysctl,
    tasks::udp_flows::{self, FROM_CLIENT, TO_CLIENT},
};

/// Programs the filter for the given addresses of the task, which are on the given link. `task` is the one on the ingress
/// network. Removes the filter for address families without an address.
pub(super) fn program(
    netns: &Netns,
    link: &str,
    task: Ipv4Addr,
    addresses: &[IpAddr],
    timeout: UdpTimeout,
) -> io::Result<Table> {
    let mut script = String::new();
    for family in [Family::V4, Family::V6] {
        let address = addresses.iter().find(|ip| Family::of(**ip) == family);
        if address.is_none() && family == Family::V6 && !sysctl::has_ipv6() {
            continue;
        }
        let table = table(family, task);
        match address {
            Some(address) => add(&mut script, family, &table, link, *address, timeout),
            None => script += &removal(&table),
        }
        // Earlier builds had one table for all tasks in a namespace.
        script += &removal(&format!("{} portolan_task", family.word()));
    }
    let tables = netns.table(&[&table(Family::V4, task), &table(Family::V6, task)])?;
    tables.write(Desired::in_place(move || script.clone()), None).map_err(io::Error::other)?;
    Ok(tables)
}

/// Removes the filter. The error is worded for the user.
pub(super) fn clean_up(netns: &Netns, task: Ipv4Addr) -> Result<(), String> {
    let tables = netns.table(&[&table(Family::V4, task), &table(Family::V6, task)]);
    tables.map_err(|error| error.to_string())?.remove().map_err(|error| error.to_string())
}

fn add(
    script: &mut String,
    family: Family,
    table: &str,
    link: &str,
    address: IpAddr,
    timeout: UdpTimeout,
) {
    let ip = family.word();
    // Writing to a string does not fail.
    let _ = writeln!(script, "add table {table}");
    *script += &udp_flows::script(table, family, timeout);
    for (chain, hook) in [("came", "filter hook input"), ("leaves", "route hook output")] {
        let _ = writeln!(
            script,
            "add chain {table} {chain} {{ type {hook} priority raw; }}\nflush chain {table} {chain}"
        );
    }
    let is_reply = udp_flows::is_reply(family);
    let _ = writeln!(
        script,
        "add rule {table} came iif \"{link}\" {ip} daddr {address} meta l4proto udp goto {FROM_CLIENT}\n\
         add rule {table} leaves {is_reply} jump {TO_CLIENT}\n\
         add rule {table} leaves {ip} saddr != {address} {is_reply} {ip} saddr set {address}"
    );
}

/// Returns the name of a task's table. Several tasks can share a namespace.
fn table(family: Family, task: Ipv4Addr) -> String {
    let [_, a, b, c] = task.octets();
    format!("{} portolan_task_{a}_{b}_{c}", family.word())
}
