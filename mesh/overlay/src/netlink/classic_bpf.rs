//! Traffic control filters that run a classic BPF program (tc-bpf(8)). They need neither clang nor the fast path.

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcAttribute, TcHandle, TcOption},
};

use super::{Direction, Netlink, NetlinkError, redirect::of_hook};

const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
/// The program's result is the verdict.
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;

/// A `struct sock_filter`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Instruction {
    code: u32,
    /// The numbers of instructions to skip if a comparison is true, and if it is false.
    skips: [u8; 2],
    operand: u32,
}

impl Instruction {
    /// Loads the packet's protocol, such as `ETH_P_IP`.
    pub(crate) const LOAD_PROTOCOL: Self =
        Self::load_word((libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL).cast_unsigned());

    /// Loads four bytes. The offset counts from the start of the Ethernet header.
    pub(crate) const fn load_word(offset: u32) -> Self {
        Self { code: libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, skips: [0, 0], operand: offset }
    }

    pub(crate) const fn compare(operand: u32, skip_if_equal: u8, skip_otherwise: u8) -> Self {
        let code = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
        Self { code, skips: [skip_if_equal, skip_otherwise], operand }
    }

    pub(crate) const fn skip(count: u32) -> Self {
        Self { code: libc::BPF_JMP | libc::BPF_JA, skips: [0, 0], operand: count }
    }

    pub(crate) const fn verdict(verdict: u32) -> Self {
        Self { code: libc::BPF_RET | libc::BPF_K, skips: [0, 0], operand: verdict }
    }

    fn bytes(self) -> Vec<u8> {
        [&(self.code as u16).to_ne_bytes()[..], &self.skips, &self.operand.to_ne_bytes()].concat()
    }
}

impl Netlink {
    /// Adds or atomically replaces the filter for all frames that a link receives. The link needs the qdisc `clsact`.
    pub(crate) fn set_ingress_program(
        &mut self,
        link: u32,
        priority: u16,
        program: &[Instruction],
    ) -> Result<(), NetlinkError> {
        let all_protocols = (libc::ETH_P_ALL as u16).to_be();
        let mut message = of_hook(link, Direction::In);
        message.header.info = u32::from(priority) << 16 | u32::from(all_protocols);
        message.header.handle = TcHandle::from(1);

        let option = |kind, value| TcOption::Other(DefaultNla::new(kind, value));
        message.attributes = vec![
            TcAttribute::Kind("bpf".to_owned()),
            TcAttribute::Options(vec![
                option(TCA_BPF_OPS_LEN, (program.len() as u16).to_ne_bytes().into()),
                option(TCA_BPF_OPS, program.iter().copied().flat_map(Instruction::bytes).collect()),
                option(TCA_BPF_FLAGS, TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes().into()),
            ]),
        ];
        self.change(RouteNetlinkMessage::NewTrafficFilter(message), NLM_F_CREATE | NLM_F_REPLACE)
    }
}
