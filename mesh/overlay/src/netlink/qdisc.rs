//! The queueing disciplines of links.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcHandle, TcMessage},
};

use super::{Netlink, NetlinkError};

const CLSACT: &str = "clsact";

impl Netlink {
    /// Returns the indexes of the links that have the qdisc `ingress`.
    pub(crate) fn ingress_qdiscs(&mut self) -> Result<Vec<u32>, NetlinkError> {
        self.links_with_qdisc("ingress")
    }

    /// Returns the indexes of the links that have the qdisc `clsact`, which takes filters for both directions.
    pub(crate) fn clsact_qdiscs(&mut self) -> Result<Vec<u32>, NetlinkError> {
        self.links_with_qdisc(CLSACT)
    }

    /// Returns the number of packets that the filters of each `clsact` have dropped, by the index of its link.
    pub(crate) fn clsact_drops(&mut self) -> Result<Vec<(u32, u32)>, NetlinkError> {
        self.dump(&RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default()), |_, payload| {
            let qdisc = TcMessage::parse(payload).ok()?;
            let drops = qdisc.attributes.iter().find_map(|attribute| match attribute {
                TcAttribute::Stats(stats) => Some(stats.drops),
                _ => None,
            })?;
            let is_clsact = qdisc.attributes.contains(&TcAttribute::Kind(CLSACT.to_owned()));
            is_clsact.then_some((qdisc.header.index.cast_unsigned(), drops))
        })
    }

    /// Gives a link the qdisc `clsact`.
    pub(crate) fn add_clsact(&mut self, link: u32) -> Result<(), NetlinkError> {
        let has_no_queue = self.queue_length(link)? == Some(0);
        let request = RouteNetlinkMessage::NewQueueDiscipline(clsact(link));
        self.change(request, NLM_F_CREATE | NLM_F_EXCL)?;
        // The kernel gives such a link a queue length with any qdisc, and would keep it after the removal.
        if has_no_queue { self.set_queue_length(link, 0) } else { Ok(()) }
    }

    /// Removes a link's qdisc `clsact` with all its filters.
    pub(crate) fn remove_clsact(&mut self, link: u32) -> Result<(), NetlinkError> {
        self.change(RouteNetlinkMessage::DelQueueDiscipline(clsact(link)), 0)
    }

    fn links_with_qdisc(&mut self, kind: &str) -> Result<Vec<u32>, NetlinkError> {
        self.dump(&RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default()), |_, payload| {
            let qdisc = TcMessage::parse(payload).ok()?;
            qdisc
                .attributes
                .contains(&TcAttribute::Kind(kind.to_owned()))
                .then_some(qdisc.header.index.cast_unsigned())
        })
    }
}

fn clsact(link: u32) -> TcMessage {
    let mut message = TcMessage::default();
    message.header.index = link.cast_signed();
    message.header.parent = TcHandle::CLSACT;
    message.header.handle = TcHandle { minor: 0, ..TcHandle::CLSACT };
    message.attributes = vec![TcAttribute::Kind(CLSACT.to_owned())];
    message
}
