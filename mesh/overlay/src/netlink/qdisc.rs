//! The queueing disciplines of links.

use netlink_packet_core::Parseable;
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcMessage},
};

use super::{Netlink, NetlinkError};

impl Netlink {
    /// Returns the indexes of the links that have the qdisc `ingress`.
    pub(crate) fn ingress_qdiscs(&mut self) -> Result<Vec<u32>, NetlinkError> {
        self.dump(&RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default()), |_, payload| {
            let qdisc = TcMessage::parse(payload).ok()?;
            qdisc
                .attributes
                .contains(&TcAttribute::Kind("ingress".to_owned()))
                .then_some(qdisc.header.index.cast_unsigned())
        })
    }
}
