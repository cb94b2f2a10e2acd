//! The ids that a network namespace has for other namespaces (ip-netns(8)).

use std::{
    collections::BTreeSet,
    os::fd::{AsRawFd, BorrowedFd},
};

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{LinkAttribute, LinkExtentMask, LinkMessage},
    nsid::{NsidAttribute, NsidMessage},
};

use super::{Netlink, NetlinkError};

impl Netlink {
    /// Lists the ids of the namespaces to which links lead, such as the other ends of veth pairs.
    pub(crate) fn peer_namespaces(&mut self) -> Result<BTreeSet<i32>, NetlinkError> {
        let mut brief = LinkMessage::default();
        brief.attributes = vec![LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])];
        let request = RouteNetlinkMessage::GetLink(brief);
        let peers = self.dump(&request, |_, payload| {
            let link = super::link::parse_briefly(payload)?;
            link.attributes.iter().find_map(|attribute| match attribute {
                LinkAttribute::LinkNetNsId(number) => Some(*number),
                _ => None,
            })
        })?;
        Ok(peers.into_iter().collect())
    }

    /// Returns the id of a namespace, or `None` if no link leads there.
    pub(crate) fn namespace_number(
        &mut self,
        netns: BorrowedFd<'_>,
    ) -> Result<Option<i32>, NetlinkError> {
        let mut message = NsidMessage::default();
        let fd = netns.as_raw_fd().cast_unsigned();
        message.attributes = vec![NsidAttribute::Fd(fd)];
        let request = RouteNetlinkMessage::GetNsId(message);
        self.send(request, NLM_F_REQUEST | NLM_F_ACK)?;
        let mut number = None;
        self.receive(|_, payload| {
            let answer = NsidMessage::parse(payload).ok();
            let attributes = answer.iter().flat_map(|answer| &answer.attributes);
            number = attributes.into_iter().find_map(|attribute| match attribute {
                NsidAttribute::Id(number) if *number >= 0 => Some(*number),
                _ => None,
            });
        })?;
        Ok(number)
    }
}
