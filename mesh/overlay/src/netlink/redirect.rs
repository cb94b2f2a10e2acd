//! Traffic control filters that move IPv4 packets from one link to another (tc-u32(8), tc-mirred(8)).

use std::net::Ipv4Addr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{
        TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption,
        TcActionType, TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage, TcMirror,
        TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
    },
};

use super::{Netlink, NetlinkError, raw::value};

/// The size of `struct tcmsg`, and the offset of its field `tcm_info`.
const HEADER: usize = 20;
const INFO: usize = 16;
/// The path to a filter's first action: `TCA_OPTIONS`, `TCA_U32_ACT`, its number, `TCA_ACT_OPTIONS` and `TCA_MIRRED_PARMS`.
const MIRRED_PATH: [u16; 5] = [2, 7, 1, 2, 2];
/// The offset of the source address in an IPv4 header.
const SOURCE_OFFSET: i32 = 12;

/// The packets that a filter sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Those that the link receives. They then arrive on the other link.
    In,
    /// Those that the link sends. They then leave through the other link.
    Out,
}

/// A filter of a link that has the qdisc `clsact`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) link: u32,
    pub(crate) direction: Direction,
    pub(crate) priority: u16,
    /// The link to which it moves packets, or `None` if it does something else.
    pub(crate) target: Option<u32>,
}

impl Filter {
    fn message(&self) -> TcMessage {
        let mut message = of_hook(self.link, self.direction);
        let ipv4 = (libc::ETH_P_IP as u16).to_be();
        message.header.info = u32::from(self.priority) << 16 | u32::from(ipv4);
        message
    }
}

pub(super) fn of_hook(link: u32, direction: Direction) -> TcMessage {
    let minor = match direction {
        Direction::In => TcHandle::MIN_INGRESS,
        Direction::Out => TcHandle::MIN_EGRESS,
    };
    let mut message = TcMessage::default();
    message.header.index = link.cast_signed();
    message.header.parent = TcHandle { minor, ..TcHandle::CLSACT };
    message
}

/// Returns a selector for the packets from an address, or for all packets.
fn selector(source: Option<Ipv4Addr>) -> TcU32Selector {
    let mut key = TcU32Key::default();
    if let Some(source) = source {
        key.mask = u32::MAX;
        key.val = source.to_bits();
        key.off = SOURCE_OFFSET;
    }

    let mut selector = TcU32Selector::default();
    selector.flags = TcU32SelectorFlags::Terminal;
    selector.nkeys = 1;
    selector.keys = vec![key];
    selector
}

fn redirection(direction: Direction, target: u32) -> TcAction {
    let mut mirror = TcMirror::default();
    mirror.generic.action = TcActionType::Stolen;
    mirror.ifindex = target;
    mirror.eaction = match direction {
        Direction::In => TcMirrorActionType::IngressRedir,
        Direction::Out => TcMirrorActionType::EgressRedir,
    };

    let mut action = TcAction::default();
    action.attributes = vec![
        TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
        TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(
            mirror,
        ))]),
    ];
    action
}

impl Netlink {
    /// Lists all filters of a link. A filter may appear several times, and only once with its target.
    pub(crate) fn filters(&mut self, link: u32) -> Result<Vec<Filter>, NetlinkError> {
        let mut filters = Vec::new();
        for direction in [Direction::In, Direction::Out] {
            let request = RouteNetlinkMessage::GetTrafficFilter(of_hook(link, direction));
            // The library refuses a whole filter if one of its attributes is newer than the library.
            filters.extend(self.dump(&request, |_, payload| {
                let info = u32::from_ne_bytes(*payload.get(INFO..)?.first_chunk()?);
                let mirred = MIRRED_PATH.into_iter().try_fold(payload.get(HEADER..)?, value);
                let target = mirred.and_then(<[u8]>::last_chunk).copied().map(u32::from_ne_bytes);
                Some(Filter { link, direction, priority: (info >> 16) as u16, target })
            })?);
        }
        Ok(filters)
    }

    /// Adds a filter for the packets from `source`, or for all IPv4 packets.
    pub(crate) fn add_filter(
        &mut self,
        filter: &Filter,
        source: Option<Ipv4Addr>,
    ) -> Result<(), NetlinkError> {
        let actions = filter.target.map(|target| redirection(filter.direction, target));
        let mut message = filter.message();
        message.attributes = vec![
            TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
            TcAttribute::Options(vec![
                TcOption::U32(TcFilterU32Option::Selector(selector(source))),
                TcOption::U32(TcFilterU32Option::Action(Vec::from_iter(actions))),
            ]),
        ];
        self.change(RouteNetlinkMessage::NewTrafficFilter(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Removes the IPv4 filters with this link, direction and priority.
    pub(crate) fn remove_filter(&mut self, filter: &Filter) -> Result<(), NetlinkError> {
        self.change(RouteNetlinkMessage::DelTrafficFilter(filter.message()), 0)
    }
}
