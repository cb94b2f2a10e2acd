//! A blocking rtnetlink socket, and the kernel's objects as the overlay uses them.
//!
//! A socket belongs to the network namespace of the thread that opened it. Requests are few and the kernel answers at
//! once, so this module is not asynchronous. An asynchronous client would only add a runtime to the thread.

mod address;
mod classic_bpf;
pub(crate) mod conntrack;
pub(crate) mod docker;
mod generic;
pub(crate) mod ipvs;
mod lease;
mod link;
mod link_table;
mod namespace;
mod neighbour;
mod port;
mod qdisc;
mod raw;
mod redirect;
mod route;
mod rule;
pub(crate) mod sock_diag;
pub(crate) mod wireguard;

use std::{fmt, io, net::IpAddr};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable, NlasIterator,
};
use netlink_packet_route::AddressFamily;
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use rustix::io::Errno;

pub(crate) use address::Address;
pub(crate) use classic_bpf::Instruction;
pub(crate) use lease::is_renewal;
pub(crate) use link::{Framing, Kind, Link, NewLink, Peer};
pub use link_table::LinkTable;
pub(crate) use neighbour::Neighbour;
pub(crate) use raw::{ACK, DUMP, exchange};
pub(crate) use redirect::{Direction, Filter};
pub(crate) use route::{ANYWHERE, ANYWHERE_V6, Hop, LOCAL_TABLE, MAIN_TABLE, Route};
pub(crate) use rule::{Rule, Selector};

/// The protocol number that marks the overlay's routes and rules (`RTPROT_*` of rtnetlink(7)). iproute2's `rt_protos`
/// does not use it.
pub(crate) const PROTOCOL: u8 = 112;
/// The same for the rules of a delivery at the engine's address. Running containers have rules with this number, so it must not change.
const DELIVERY_PROTOCOL: u8 = 113;

/// A version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) fn of(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    fn number(self) -> AddressFamily {
        match self {
            Self::V4 => AddressFamily::Inet,
            Self::V6 => AddressFamily::Inet6,
        }
    }

    /// Returns the name that `nft` has for the family.
    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// Returns the prefix length of a single address.
    pub(crate) fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }
}

/// An error of a netlink request.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The kernel refused the request. Nothing has changed.
    #[error("{}{}", io::Error::from(*errno), Detail(detail.as_deref()))]
    Refused {
        /// The error number.
        errno: Errno,
        /// The kernel's message, if it sent one.
        detail: Option<String>,
    },
    /// The socket failed. The kernel may have carried out the request.
    #[error("the netlink socket failed")]
    Socket(#[from] io::Error),
    /// The answer is invalid. The kernel may have carried out the request.
    #[error("cannot parse the kernel's reply: {0}")]
    Answer(String),
}

impl NetlinkError {
    /// Returns the error number if the kernel refused.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { errno, .. } => Some(*errno),
            Self::Socket(_) | Self::Answer(_) => None,
        }
    }
}

/// Accepts errors that say that an object does not exist. It may have disappeared with another one, for example a route
/// with its link.
pub(crate) fn ignore_gone(done: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    const GONE: [Errno; 4] = [Errno::NODEV, Errno::NOENT, Errno::SRCH, Errno::ADDRNOTAVAIL];
    match done {
        Err(error) if error.errno().is_some_and(|errno| GONE.contains(&errno)) => Ok(()),
        done => done,
    }
}

struct Detail<'a>(Option<&'a str>);

impl fmt::Display for Detail<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |detail| write!(f, ": {detail}"))
    }
}

/// A netlink socket in one network namespace.
#[derive(Debug)]
pub(crate) struct Netlink {
    socket: Socket,
    sequence: u32,
    /// The table that answers [`Self::links`], if the socket is in the node's own namespace.
    table: Option<LinkTable>,
}

/// `NLMSG_*` of netlink(7).
const NOOP: u16 = 1;
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// `NLMSGERR_ATTR_MSG` of netlink(7).
const ATTR_MESSAGE: u16 = 1;
const HEADER: usize = 16;
/// The kernel fills dumps into buffers of at most 32 KiB.
const RECEIVE_BYTES: usize = 64 * 1024;

impl Netlink {
    /// Opens a socket in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        Self::open_for(NETLINK_ROUTE)
    }

    /// Does the same, and takes the links from a table of that namespace.
    pub(crate) fn with_table(table: LinkTable) -> io::Result<Self> {
        Ok(Self { table: Some(table), ..Self::open()? })
    }

    fn open_for(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        socket.set_ext_ack(true)?;
        // With this option the kernel applies the request's filters to dumps, and refuses unknown attributes.
        socket.set_netlink_get_strict_chk(true)?;
        Ok(Self { socket, sequence: 0, table: None })
    }

    /// Sends a request for one change. `flags` are flags such as `NLM_F_CREATE`.
    fn change<M: NetlinkSerializable>(
        &mut self,
        message: M,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        self.send(message, NLM_F_REQUEST | NLM_F_ACK | flags)?;
        self.receive(|_, _| {}).map(drop)
    }

    /// Parses each message of a dump by its type and payload. Repeats a dump that a change has interrupted.
    fn dump<M: NetlinkSerializable + Clone, T>(
        &mut self,
        message: &M,
        read: impl FnMut(u16, &[u8]) -> Option<T>,
    ) -> Result<Vec<T>, NetlinkError> {
        self.checked_dump(message, read).map(|(found, _)| found)
    }

    /// Does the same, and also returns false if changes have interrupted each try, so that objects may be missing.
    fn checked_dump<M: NetlinkSerializable + Clone, T>(
        &mut self,
        message: &M,
        mut read: impl FnMut(u16, &[u8]) -> Option<T>,
    ) -> Result<(Vec<T>, bool), NetlinkError> {
        const TRIES: usize = 8;
        let mut found = Vec::new();
        for _ in 0..TRIES {
            found.clear();
            self.send(message.clone(), NLM_F_REQUEST | NLM_F_DUMP)?;
            let whole = self.receive(|kind, payload| found.extend(read(kind, payload)))?;
            if whole {
                return Ok((found, true));
            }
        }
        Ok((found, false))
    }

    fn send<M: NetlinkSerializable>(&mut self, message: M, flags: u16) -> Result<(), NetlinkError> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut message = NetlinkMessage::new(
            netlink_packet_core::NetlinkHeader::default(),
            NetlinkPayload::InnerMessage(message),
        );
        message.header.flags = flags;
        message.header.sequence_number = self.sequence;
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;
        Ok(())
    }

    /// Reads up to the end of the answer. Returns false if a change has interrupted the dump.
    fn receive(&self, mut read: impl FnMut(u16, &[u8])) -> Result<bool, NetlinkError> {
        let mut whole = true;
        loop {
            let mut bytes = Vec::with_capacity(RECEIVE_BYTES);
            match self.socket.recv(&mut bytes, 0) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                received => received?,
            };
            let mut rest = bytes.as_slice();
            while rest.len() >= HEADER {
                let buffer = NetlinkBuffer::new_checked(rest)
                    .map_err(|error| NetlinkError::Answer(error.to_string()))?;
                let length = (buffer.length() as usize).max(HEADER);
                let payload = rest.get(HEADER..length).unwrap_or_default();
                // Ignore answers to earlier requests, which have older sequence numbers.
                if buffer.sequence_number() == self.sequence {
                    whole &= buffer.flags() & NLM_F_DUMP_INTR == 0;
                    match buffer.message_type() {
                        ERROR => return refusal(payload).map_or(Ok(whole), Err),
                        DONE => return refusal_of_dump(payload).map_or(Ok(whole), Err),
                        NOOP => {}
                        kind => read(kind, payload),
                    }
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

/// Parses an `NLMSG_ERROR`: the error code, the request's header (after an error the whole request), then attributes.
/// The code zero is an acknowledgement.
fn refusal(payload: &[u8]) -> Option<NetlinkError> {
    let errno = errno(payload)?;
    let request = payload.get(4..).unwrap_or_default();
    let length = NetlinkBuffer::new_checked(request).map_or(HEADER, |r| r.length() as usize);
    let attributes = request.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(NetlinkError::Refused { errno, detail: detail(attributes) })
}

/// Parses an `NLMSG_DONE`: the error code, then attributes.
fn refusal_of_dump(payload: &[u8]) -> Option<NetlinkError> {
    let errno = errno(payload)?;
    Some(NetlinkError::Refused { errno, detail: detail(payload.get(4..).unwrap_or_default()) })
}

fn errno(payload: &[u8]) -> Option<Errno> {
    let code = i32::from_ne_bytes(*payload.first_chunk()?);
    (code < 0).then(|| Errno::from_raw_os_error(-code))
}

fn detail(attributes: &[u8]) -> Option<String> {
    let message = NlasIterator::new(attributes)
        .filter_map(Result::ok)
        .find(|attribute| attribute.kind() == ATTR_MESSAGE)?;
    let text = message.value().split(|byte| *byte == 0).next()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests;
