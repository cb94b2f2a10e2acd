//! The alias of the node's end of a task's veth pair. It describes the attachment, and the kernel keeps it as long as
//! the attachment itself.
//!
//! The text is `portolan:<task>:<network>`. Once the task's end is configured, the end's address, MAC address,
//! [`Answers`] and namespace path follow, separated by spaces.

use std::{
    fmt::{self, Write as _},
    net::Ipv4Addr,
    path::PathBuf,
};

use portolan_model::{MacAddress, NetworkName, TaskId};

use crate::{names, netlink::Link};

const OURS: &str = "portolan";
/// `IFALIASZ` of the kernel without the terminating zero.
const MAX_BYTES: usize = 255;

/// A task's place on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Alias {
    pub(crate) task: TaskId,
    pub(crate) network: NetworkName,
    /// `None` until the task's end is configured.
    pub(crate) end: Option<End>,
}

/// The task's end of the pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) address: Ipv4Addr,
    pub(crate) mac: MacAddress,
    pub(crate) answers: Answers,
    /// The path of the namespace; `None` if the alias has no room for it.
    pub(crate) netns: Option<PathBuf>,
}

/// The path on which a UDP server's answers leave the task if its socket is bound to no address. The kernel then
/// chooses the source address and the link by the task's routes to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answers {
    /// Through the overlay, because routes and rules lead there.
    Straight,
    /// Through the overlay, because a packet filter in the namespace redirects them.
    Turned,
    /// Through the engine's link, where the task also gets its clients ([`crate::tasks::delivery`]).
    Engine,
}

impl Answers {
    fn word(self) -> &'static str {
        match self {
            Self::Straight => "straight",
            Self::Turned => "turned",
            Self::Engine => "engine",
        }
    }
}

impl Alias {
    /// Returns the alias of a link, if the link is the node's end of a veth pair.
    pub(crate) fn of(link: &Link) -> Option<Self> {
        names::is_host_end(&link.name).then_some(())?;
        Self::parse(link.alias.as_deref()?)
    }

    /// Returns the task's end if no link of the task lists its address. Such a task may not answer ARP.
    pub(crate) fn hidden_end(&self) -> Option<&End> {
        self.end.as_ref().filter(|end| end.answers == Answers::Engine)
    }

    /// Parses an alias. Returns `None` if another program wrote it.
    fn parse(text: &str) -> Option<Self> {
        let (name, rest) = text.split_once(' ').unwrap_or((text, ""));
        let mut parts = name.split(':');
        let (OURS, task, network, None) =
            (parts.next()?, parts.next()?, parts.next()?, parts.next())
        else {
            return None;
        };
        Some(Self {
            task: task.parse().ok()?,
            network: network.parse().ok()?,
            end: End::parse(rest),
        })
    }
}

impl End {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(4, ' ');
        let (address, mac, answers) = (words.next()?, words.next()?, words.next()?);
        Some(Self {
            address: address.parse().ok()?,
            mac: mac_address(mac)?,
            // Earlier builds also wrote a third word.
            answers: [Answers::Turned, Answers::Engine]
                .into_iter()
                .find(|known| known.word() == answers)
                .unwrap_or(Answers::Straight),
            netns: words.next().map(PathBuf::from),
        })
    }
}

fn mac_address(text: &str) -> Option<MacAddress> {
    let bytes: Option<Vec<u8>> =
        text.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
    bytes?.try_into().ok().map(MacAddress)
}

impl fmt::Display for Alias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = format!("{OURS}:{}:{}", self.task, self.network);
        if let Some(end) = &self.end {
            write!(text, " {} {} {}", end.address, end.mac, end.answers.word())?;
            let netns = end.netns.as_ref().and_then(|path| path.to_str());
            if let Some(path) = netns.filter(|path| text.len() + 1 + path.len() <= MAX_BYTES) {
                text += " ";
                text += path;
            }
        }
        f.write_str(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alias(netns: Option<&str>) -> Alias {
        let address = Ipv4Addr::new(10, 208, 1, 2);
        Alias {
            task: "t1".parse().unwrap(),
            network: "ingress".parse().unwrap(),
            end: Some(End {
                address,
                mac: MacAddress::of_address(address),
                answers: Answers::Turned,
                netns: netns.map(PathBuf::from),
            }),
        }
    }

    #[test]
    fn an_alias_survives_a_round_trip() {
        let bare = Alias { end: None, ..alias(None) };
        for alias in [bare, alias(None), alias(Some("/run/net ns/t1"))] {
            assert_eq!(Alias::parse(&alias.to_string()), Some(alias));
        }
        let text = alias(Some("/run/netns/t1")).to_string();
        assert_eq!(text, "portolan:t1:ingress 10.208.1.2 02:70:0a:d0:01:02 turned /run/netns/t1");
    }

    #[test]
    fn a_path_that_is_too_long_is_left_out() {
        let long = alias(Some(&format!("/{}", "x".repeat(200)))).to_string();
        assert_eq!(Alias::parse(&long), Some(alias(None)));
        let fits = 255 - alias(None).to_string().len() - 1;
        for (length, kept) in [(fits, true), (fits + 1, false)] {
            let text = alias(Some(&"x".repeat(length))).to_string();
            assert!(text.len() <= 255 && text.ends_with('x') == kept, "{length}");
        }
    }

    #[test]
    fn aliases_of_other_programs_are_ignored() {
        for text in ["", "uplink", "uplink:t1:a", "portolan:t1", "portolan:t1:a:b"] {
            assert_eq!(Alias::parse(text), None, "{text}");
        }
        let half = Alias::parse("portolan:t1:ingress 10.208.1.2 02:70").unwrap();
        assert_eq!(half.end, None);
    }
}
