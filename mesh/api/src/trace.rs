//! The request and the answer of a trace. The answer has one JSON object on each line, and begins
//! with a [`TraceStart`].

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    num::NonZeroU16,
    str::FromStr,
};

use portolan_model::Protocol;
use serde::{Deserialize, Serialize};

/// A client to trace: `10.77.0.100` or `2001:db8::7`, or one port of it: `10.77.0.100:40000` or
/// `[2001:db8::7]:40000`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceClient {
    /// The address.
    pub ip: IpAddr,
    /// The port. `None` stands for any port.
    pub port: Option<NonZeroU16>,
}

/// A frontend to trace: `10.77.0.11:8080/tcp`, `[fd77::11]:8080/tcp` or `:8080/tcp`. The protocol
/// is optional.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceFrontend {
    /// The address. `None` stands for any address of the node.
    pub ip: Option<IpAddr>,
    /// The port.
    pub port: NonZeroU16,
    /// The protocol. `None` stands for both.
    pub protocol: Option<Protocol>,
}

/// A parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TraceSyntax {
    /// The text is not a client.
    #[error(
        "a client is an IP address, with or without a port: 10.0.0.5, 10.0.0.5:40000, [2001:db8::7]:40000"
    )]
    Client,
    /// The text is not a frontend.
    #[error(
        "give a port, with or without an IP address and a protocol: :8080, 10.0.0.11:8080/tcp, [2001:db8::1]:8080/tcp"
    )]
    Frontend,
}

impl FromStr for TraceClient {
    type Err = TraceSyntax;

    fn from_str(text: &str) -> Result<Self, TraceSyntax> {
        if let Ok(ip) = text.parse() {
            return Ok(Self { ip, port: None });
        }
        let (ip, port) = text.rsplit_once(':').ok_or(TraceSyntax::Client)?;
        Ok(Self {
            ip: beside_a_port(ip).ok_or(TraceSyntax::Client)?,
            port: Some(port.parse().map_err(|_| TraceSyntax::Client)?),
        })
    }
}

/// Parses the address before a port. IPv6 addresses must be in brackets.
fn beside_a_port(text: &str) -> Option<IpAddr> {
    match text.strip_prefix('[') {
        Some(rest) => Some(rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.into()),
        None => text.parse().ok().filter(IpAddr::is_ipv4),
    }
}

/// Formats an address for use before a port.
fn before_a_port(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    }
}

impl fmt::Display for TraceClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}", before_a_port(self.ip)),
            None => write!(f, "{}", self.ip),
        }
    }
}

impl FromStr for TraceFrontend {
    type Err = TraceSyntax;

    fn from_str(text: &str) -> Result<Self, TraceSyntax> {
        let (address, protocol) = match text.split_once('/') {
            Some((address, protocol)) => {
                let protocol = match protocol {
                    "tcp" => Protocol::Tcp,
                    "udp" => Protocol::Udp,
                    _ => return Err(TraceSyntax::Frontend),
                };
                (address, Some(protocol))
            }
            None => (text, None),
        };
        let (ip, port) = address.rsplit_once(':').unwrap_or(("", address));
        let ip = match ip {
            // `portolan status` shows `*` for any address.
            "" | "*" => None,
            ip => Some(beside_a_port(ip).ok_or(TraceSyntax::Frontend)?),
        };
        let port = port.parse().map_err(|_| TraceSyntax::Frontend)?;
        Ok(Self { ip, port, protocol })
    }
}

impl fmt::Display for TraceFrontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(ip) = self.ip {
            f.write_str(&before_a_port(ip))?;
        }
        write!(f, ":{}", self.port)?;
        match self.protocol {
            Some(protocol) => write!(f, "/{protocol}"),
            None => Ok(()),
        }
    }
}

/// One line of a trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum TraceLine {
    /// The first line. The trace reports packets from now on.
    Start(TraceStart),
    /// A packet that a program of the fast path handled.
    Hop(Box<TraceHop>),
    /// Packets that are missing because the buffer was full.
    Lost {
        /// The number of packets since the last line of this kind.
        packets: u64,
    },
}

/// The node that runs the trace, and the requested frontends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceStart {
    /// The node's name.
    pub node: String,
    /// The node's frontends that match the request. Empty if the request names no frontend.
    pub frontends: Vec<TracedFrontend>,
}

/// A frontend, and the plane that serves it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedFrontend {
    /// The frontend, such as `*:8080/tcp`.
    pub frontend: String,
    /// The service behind it.
    pub service: String,
    /// The reason why the relay serves it. `None` if the fast path does.
    pub relay_reason: Option<String>,
}

/// One packet, as one program of the fast path handled it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceHop {
    /// The time in UTC by the node's clock, such as `2026-11-21T12:00:01.123456789Z`.
    pub time: String,
    /// The node's name.
    pub node: String,
    /// The number of the CPU.
    pub cpu: u32,
    /// The link on which the packet arrived.
    pub link: String,
    /// The kind of sender behind that link.
    pub side: TraceSide,
    /// `tcp` or `udp`.
    pub protocol: Option<Protocol>,
    /// The packet's source on arrival. Later fragments have no port.
    pub from: String,
    /// The packet's destination on arrival.
    pub to: String,
    /// The source after the program has rewritten it.
    pub from_after: String,
    /// The destination after the program has rewritten it.
    pub to_after: String,
    /// The length in bytes, including the IP header. The kernel may have merged several packets
    /// into one.
    pub length: u32,
    /// The TCP flags, in this order: `SYN`, `ACK`, `FIN`, `RST`, `PSH`, `URG`.
    pub flags: Vec<String>,
    /// True for an ICMP error. The addresses are then those of the flow that the error is about, in
    /// the direction of the error.
    pub icmp_error: bool,
    /// True for the first packet of its flow in this direction.
    pub first: bool,
    /// The program's decision.
    pub verdict: TraceVerdict,
    /// The reason why the packet was left to the kernel or dropped, as a code that the metrics use
    /// too.
    pub reason: Option<String>,
    /// The reason in plain words.
    pub meaning: Option<String>,
    /// The task's name.
    pub task: Option<String>,
    /// The name of the node at the other end of the tunnel, or its address.
    pub peer: Option<String>,
}

/// The kind of sender of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceSide {
    /// A client outside the cluster.
    Outside,
    /// Another node.
    Tunnel,
    /// A task of this node.
    Task,
}

/// A decision of the fast path about a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceVerdict {
    /// A client's packet was sent to a task: through the tunnel if the hop has a `peer`, otherwise
    /// on this node.
    Forwarded,
    /// A packet from the tunnel was delivered to a task of this node.
    Delivered,
    /// A task's reply was sent through the tunnel to the node that the client is connected to.
    SentBack,
    /// A task's reply was sent to the client.
    GivenBack,
    /// The packet was left to the kernel. The relay may listen for it there.
    Left,
    /// The packet was dropped.
    Dropped,
    /// The packet was forwarded, but its flow was removed before the trace could read it.
    Redirected,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(text: &str) -> Result<String, TraceSyntax> {
        Ok(text.parse::<TraceClient>()?.to_string())
    }

    fn frontend(text: &str) -> Result<String, TraceSyntax> {
        Ok(text.parse::<TraceFrontend>()?.to_string())
    }

    #[test]
    fn clients_and_frontends_are_read_as_they_are_shown() {
        for text in ["10.0.0.5", "10.0.0.5:40000", "fd00::1", "[fd00::1]:40000"] {
            assert_eq!(client(text).unwrap(), text);
        }
        for text in ["10.0.0.11:8080/tcp", ":53/udp", "10.0.0.11:80", ":80", "[fd00::11]:8080/udp"]
        {
            assert_eq!(frontend(text).unwrap(), text);
        }
        assert_eq!(frontend("*:8080/tcp").unwrap(), ":8080/tcp");
        assert_eq!(frontend("8080").unwrap(), ":8080");
    }

    #[test]
    fn errors_name_the_kind_of_mistake() {
        for text in [
            "",
            "web",
            "10.0.0",
            "10.0.0.5:0",
            "10.0.0.5:",
            "10.0.0.5:99999",
            "10.0.0.5/8",
            "[fd00::1]",
            "[10.0.0.5]:80",
            "[fd00::1]:0",
        ] {
            assert_eq!(client(text), Err(TraceSyntax::Client), "{text}");
        }
        for text in [
            "",
            ":",
            ":0",
            "10.0.0.11",
            "web:80",
            ":80/sctp",
            ":80/",
            "10.0.0.11:x",
            "fd00::11:80",
            "[fd00::11]",
        ] {
            assert_eq!(frontend(text), Err(TraceSyntax::Frontend), "{text}");
        }
    }
}
