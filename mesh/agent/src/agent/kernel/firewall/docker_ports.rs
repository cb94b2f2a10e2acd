//! Restricts the clients of ports that Docker itself serves. Docker does not know the services'
//! lists of clients, so a table of nftables drops the packets of all others before Docker sees
//! them.

use std::{collections::BTreeMap, fmt::Write as _};

use portolan_firewall::Clients;
use portolan_overlay::run_filter_program;

use super::{
    Port,
    reading::{PORTS_TABLE, Reading},
};
use crate::agent::kernel::nft::removal;

/// The lists of clients for Docker's ports.
#[derive(Debug, Default)]
pub(super) struct DockerPorts {
    lists: BTreeMap<Port, Clients>,
    pub(super) problem: Option<String>,
}

impl DockerPorts {
    /// Restricts these ports to the given clients. All other ports stay open.
    pub(super) fn limit(&mut self, lists: BTreeMap<Port, Clients>, reading: &Reading) {
        // If another program has removed the table, the reading does not contain it.
        if self.lists == lists && reading.lists != lists.is_empty() {
            return;
        }
        let done = run_filter_program("nft", &["-f", "-"], &script(&lists));
        self.problem = done.as_ref().err().map(|error| {
            format!("cannot apply the `allow` lists of services to the ports that Docker serves, so these are open to all clients: nft: {error}")
        });
        if done.is_ok() {
            self.lists = lists;
        }
    }
}

fn script(lists: &BTreeMap<Port, Clients>) -> String {
    let mut script = removal(&["inet"], PORTS_TABLE);
    if lists.is_empty() {
        return script;
    }
    // The chain comes after connection tracking, and before Docker replaces the destination.
    let _ = writeln!(
        script,
        "table inet {PORTS_TABLE} {{\nchain lists {{\ntype filter hook prerouting priority mangle; policy accept;\n\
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
