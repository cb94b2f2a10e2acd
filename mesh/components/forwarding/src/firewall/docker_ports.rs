//! Restricts the clients of ports that Docker itself serves. Docker does not know the services'
//! lists of clients, so a table of nftables drops the packets of all others before Docker sees
//! them.

use std::{collections::BTreeMap, fmt::Write as _};

use portolan_firewall::Clients;
use portolan_netfilter::Table;

use super::Port;

const TABLE: &str = "inet portolan_docker";

/// The lists of clients for Docker's ports.
#[derive(Debug)]
pub(super) struct DockerPorts {
    pub(super) table: Table,
    /// The last lists, and their table's definition. A list of bans can be long.
    lists: (BTreeMap<Port, Clients>, String),
    pub(super) problem: Option<String>,
}

impl DockerPorts {
    pub(super) const fn new() -> Self {
        Self { table: Table::new(&[TABLE]), lists: (BTreeMap::new(), String::new()), problem: None }
    }

    /// Restricts these ports to the given clients. All other ports stay open.
    pub(super) fn limit(&mut self, lists: &BTreeMap<Port, Clients>) {
        if self.lists.0 != *lists {
            self.lists = (lists.clone(), script(lists));
        }
        self.problem = self.table.replace(&self.lists.1).err().map(|error| {
            format!("cannot apply the `allow` lists of services to the ports that Docker serves, so these are open to all clients: {error}")
        });
    }
}

fn script(lists: &BTreeMap<Port, Clients>) -> String {
    let mut script = String::new();
    if lists.is_empty() {
        return script;
    }
    // The chain comes after connection tracking, and before Docker replaces the destination.
    let _ = writeln!(
        script,
        "table {TABLE} {{\nchain lists {{\ntype filter hook prerouting priority mangle; policy accept;\n\
         iif lo accept\nct state established,related accept\nfib daddr type != local accept"
    );
    for ((protocol, port), clients) in lists {
        let others = Clients::all().less(clients).prefixes();
        for (header, v4) in [("ip", true), ("ip6", false)] {
            let others = others.iter().filter(|network| network.is_ipv4() == v4);
            let others: Vec<String> = others.map(ToString::to_string).collect();
            if !others.is_empty() {
                // Writing to a string does not fail.
                let _ = writeln!(
                    script,
                    "{header} saddr {{ {} }} {protocol} dport {port} counter drop",
                    others.join(", ")
                );
            }
        }
    }
    script + "}\n}\n"
}

#[cfg(test)]
mod tests {
    use portolan_model::Protocol;

    use super::*;

    #[test]
    fn others_than_those_listed_are_dropped_in_either_family() {
        let list = |list: &[&str]| -> Clients {
            let list = list.iter();
            list.map(|network| network.parse::<Clients>().unwrap()).collect()
        };
        let script = script(&BTreeMap::from([
            ((Protocol::Tcp, 80), list(&["192.0.0.1/3"])),
            ((Protocol::Udp, 53), list(&["::/0"])),
        ]));
        for rule in [
            "ip saddr { 0.0.0.0/1, 128.0.0.0/2, 224.0.0.0/3 } tcp dport 80 counter drop",
            "ip6 saddr { ::/0 } tcp dport 80 counter drop",
            "ip saddr { 0.0.0.0/0 } udp dport 53 counter drop",
        ] {
            assert!(script.contains(rule), "{script}");
        }
        assert!(!script.contains("ip6 saddr { ::/0 } udp"), "{script}");
    }
}
