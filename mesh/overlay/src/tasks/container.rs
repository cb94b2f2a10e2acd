//! What rules and the map need from the network namespace of a container.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};

use ipnetwork::IpNetwork;
use netlink_sys::{
    Socket,
    protocols::{NETLINK_NETFILTER, NETLINK_SOCK_DIAG},
};
use portolan_model::{Protocol, Side};

use super::{
    delivery,
    policy::{self, FAMILIES, PolicyTable, Refused, TABLE},
    udp_redirects::{self, RedirectTable, UdpRedirects},
};
use crate::{
    abort::abort,
    netlink::{
        conntrack,
        sock_diag::{self, ConnectedUdp, TcpSocket},
    },
    netns::{Netns, NetnsRef},
    socket_table,
};

/// An open network namespace that is not the node's. All methods block.
#[derive(Debug)]
pub struct ContainerNetns(Netns);

impl ContainerNetns {
    /// Returns `None` for the namespace of the calling thread.
    ///
    /// # Errors
    /// There is no namespace at this place.
    pub fn open(at: &NetnsRef) -> io::Result<Option<Self>> {
        let netns = Netns::open(at)?;
        Ok((!netns.is_current()?).then_some(Self(netns)))
    }

    /// Opens a namespace whose [number](Self::number) is known. Returns `None` if something else has taken its place.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn reopen(at: &NetnsRef, number: u64) -> io::Result<Option<Self>> {
        let netns = Self(Netns::open_unchecked(at)?);
        Ok((netns.number()? == number).then_some(netns))
    }

    /// Returns a number that no other namespace has while this one exists.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn number(&self) -> io::Result<u64> {
        self.0.number()
    }

    /// Runs a closure in the namespace.
    ///
    /// # Errors
    /// Returns that of the closure.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        self.0.run(work)
    }

    /// Returns the addresses with their prefix lengths, except those of Portolan's links and those that no other link reaches.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn addresses(&self) -> io::Result<Vec<IpNetwork>> {
        let mut netlink = self.0.netlink()?;
        let mut links = netlink.links().map_err(io::Error::other)?;
        links.retain(|link| link.name != "lo" && !link.name.starts_with("pt"));
        let all = netlink.addresses().map_err(io::Error::other)?.into_iter();
        let all = all.filter(|it| links.iter().any(|link| link.index == it.link));
        let all = all.filter_map(|it| IpNetwork::new(it.ip, it.prefix).ok());
        Ok(all
            .filter(|it| !matches!(it, IpNetwork::V6(it) if it.ip().is_unicast_link_local()))
            .collect())
    }

    /// Returns the engine's addresses at which clients arrive. With `overlay` delivery there are none.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn delivery_addresses(&self) -> io::Result<Vec<IpAddr>> {
        delivery::engine_addresses(&mut self.0.netlink()?).map_err(io::Error::other)
    }

    /// Lists the open TCP connections.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn connections(&self) -> io::Result<Vec<TcpSocket>> {
        sock_diag::connections(&self.run(|| Socket::new(NETLINK_SOCK_DIAG))?)
    }

    /// Does the same as [`Self::connections`], but a connection that connection tracking has translated has the address that
    /// its client dialled. A kernel that cannot list those leaves the addresses as they are.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn connections_as_dialled(&self) -> io::Result<Vec<TcpSocket>> {
        let mut connections = self.connections()?;
        let socket = self.run(|| Socket::new(NETLINK_NETFILTER))?;
        let dialled = conntrack::dialled_addresses(&socket).unwrap_or_default();
        for connection in connections.iter_mut().filter(|connection| connection.is_incoming) {
            let original = dialled.get(&(connection.peer, connection.port));
            connection.local = original.copied().unwrap_or(connection.local);
        }
        Ok(connections)
    }

    /// Aborts the TCP connections with these cookies. Returns their number.
    ///
    /// # Errors
    /// Some of them may still be open.
    pub fn abort(&self, cookies: &[u64]) -> io::Result<usize> {
        self.run(|| abort(|connection| cookies.contains(&connection.cookie)))
    }

    /// Returns the packet filter for the container's rules, whether or not it exists.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn policy_table(&self) -> io::Result<PolicyTable> {
        self.0.table(&[TABLE]).map(PolicyTable)
    }

    /// Returns the note of that filter. It is empty if an agent of 0.3 has written the filter.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn policy_note(&self) -> io::Result<Vec<u8>> {
        self.run(|| portolan_netfilter::comments(TABLE)).map(|it| policy::note(&it))
    }

    /// Returns the calls that the filter has refused lately, each with its number of packets.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn refused(&self) -> io::Result<Vec<(Refused, u64)>> {
        self.run(|| {
            let mut all = Vec::new();
            for side in Side::ALL {
                let sets = FAMILIES.iter().flat_map(|(family, _)| policy::sets(side, family));
                let counted = portolan_netfilter::counters(TABLE, sets)?;
                all.extend(
                    counted.iter().filter_map(|(key, n)| Some((Refused::of_key(side, key)?, *n))),
                );
            }
            Ok(all)
        })
    }

    /// Returns true if the namespace has ever forwarded a packet of IPv4.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn has_forwarded(&self) -> io::Result<bool> {
        let counters = self.run(|| fs::read_to_string("/proc/thread-self/net/snmp"))?;
        let mut lines = counters.lines().map(str::split_whitespace);
        let ip = lines.next().zip(lines.next());
        Ok(ip.is_some_and(|(names, values)| {
            names.zip(values).any(|(name, value)| name == "ForwDatagrams" && value != "0")
        }))
    }

    /// Lists the UDP sockets that are connected to an IPv4 address.
    ///
    /// # Errors
    /// There are such sockets, and the kernel lacks the module `udp_diag`.
    pub fn connected_udp(&self) -> io::Result<Vec<ConnectedUdp>> {
        self.run(|| {
            sock_diag::connected_udp(&Socket::new(NETLINK_SOCK_DIAG)?).or_else(|error| {
                // These tables need no module, but lack the cookies. The state 01 means connected.
                let tables = ["udp", "udp6"]
                    .map(|it| fs::read_to_string(format!("/proc/thread-self/net/{it}")));
                if tables.iter().flatten().any(|it| it.contains(" 01 ")) {
                    Err(error)
                } else {
                    Ok(Vec::new())
                }
            })
        })
    }

    /// Lists the addresses of the sockets that wait for clients.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn listeners(&self, protocol: Protocol) -> io::Result<Vec<SocketAddr>> {
        self.run(|| {
            // Netlink is faster, but needs a module for each protocol. Raspberry Pi OS has none for UDP.
            Socket::new(NETLINK_SOCK_DIAG)
                .and_then(|socket| sock_diag::listeners(&socket, protocol))
                .or_else(|_| socket_table::listeners(protocol))
        })
    }

    /// Returns the redirects that [`RedirectTable::set`] has programmed.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn udp_redirects(&self) -> io::Result<UdpRedirects> {
        let comments = self.run(|| portolan_netfilter::comments(udp_redirects::TABLE))?;
        Ok(comments.iter().filter_map(|it| udp_redirects::parse(it)).collect())
    }

    /// Returns the table of those redirects, whether or not it exists.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn redirect_table(&self) -> io::Result<RedirectTable> {
        self.0.table(&[udp_redirects::TABLE]).map(RedirectTable)
    }

    /// Removes the packet filter for the rules, and the redirects.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn remove_tables(&self) -> io::Result<()> {
        self.0.table(&[TABLE, udp_redirects::TABLE])?.remove().map_err(io::Error::other)
    }
}
