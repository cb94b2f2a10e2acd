//! The tables of IPVS in Docker's balancers. Each overlay network has one such namespace on each of its nodes.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    net::Ipv4Addr,
    os::fd::AsFd,
    path::Path,
    thread,
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The addresses to which IPVS sends new connections, for each of its services.
pub type IpvsTable = Vec<BTreeSet<Ipv4Addr>>;

/// Returns true if one of Docker's namespaces belongs to a balancer.
pub fn is_docker_balancer(netns: &Path) -> bool {
    let name = netns.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with("lb_") || name == "ingress_sbox")
}

/// Reads the tables of some namespaces, each with a key. Leaves out those that cannot be read.
pub fn ipvs_tables<K: Send>(balancers: Vec<(K, &Path)>) -> Vec<(K, IpvsTable)> {
    let read = |(key, path): (K, &Path)| {
        let netns = File::open(crate::visible_netns(path)).ok()?;
        move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network)).ok()?;
        Some((key, parse(&fs::read_to_string("/proc/thread-self/net/ip_vs").ok()?)))
    };
    if balancers.is_empty() {
        return Vec::new();
    }
    // Entering a namespace changes the thread for good.
    let all = || balancers.into_iter().filter_map(read).collect();
    thread::scope(|scope| scope.spawn(all).join()).unwrap_or_default()
}

/// Docker sets a task's weight to 0 two seconds before it stops the task.
fn parse(text: &str) -> IpvsTable {
    let mut table = IpvsTable::new();
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["FWM", ..] => table.push(BTreeSet::new()),
            ["->", address, _, weight, ..] if weight != "0" => {
                let ip =
                    address.split_once(':').and_then(|(ip, _)| u32::from_str_radix(ip, 16).ok());
                if let Some((service, ip)) = table.last_mut().zip(ip) {
                    service.insert(ip.into());
                }
            }
            _ => {}
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tasks_with_a_weight_are_listed() {
        let text = "IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
  -> RemoteAddress:Port Forward Weight ActiveConn InActConn
FWM  00000101 rr
  -> 0A000103:0000      Masq    1      0          0
  -> 0A000104:0000      Masq    0      2          0
FWM  00000102 rr
";
        assert_eq!(parse(text), [[Ipv4Addr::new(10, 0, 1, 3)].into(), BTreeSet::new()]);
    }
}
