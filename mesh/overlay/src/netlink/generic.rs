//! Generic netlink, whose families get their numbers when their modules are loaded.

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, ParseableParametrized};
use netlink_packet_generic::{
    GenlMessage,
    ctrl::{GenlCtrl, GenlCtrlCmd, nlas::GenlCtrlAttrs},
};
use netlink_sys::protocols::NETLINK_GENERIC;

use super::{Netlink, NetlinkError};

impl Netlink {
    /// Opens a socket in the namespace of the calling thread. Also returns the number of the family with this name.
    pub(super) fn open_generic(name: &str) -> Result<(Self, u16), NetlinkError> {
        let mut netlink = Self::open_for(NETLINK_GENERIC)?;
        let name = GenlCtrlAttrs::FamilyName(name.to_owned());
        let question = GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![name] };
        netlink.send(GenlMessage::from_payload(question), NLM_F_REQUEST | NLM_F_ACK)?;
        let mut family = None;
        netlink.receive(|kind, payload| {
            let answer = GenlMessage::<GenlCtrl>::parse_with_param(payload, kind);
            for attribute in answer.into_iter().flat_map(|answer| answer.payload.nlas) {
                if let GenlCtrlAttrs::FamilyId(id) = attribute {
                    family = Some(id);
                }
            }
        })?;
        let family = family.ok_or_else(|| NetlinkError::Answer("it names no family".into()))?;
        Ok((netlink, family))
    }
}
