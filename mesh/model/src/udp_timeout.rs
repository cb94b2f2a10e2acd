//! How long an idle UDP flow is remembered. The planes and the packet filters have to agree on that.

use crate::Service;

/// The idle timeout of a service's UDP flows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum UdpTimeout {
    /// The timeouts that Docker gets from connection tracking: 120 s for a conversation, and 30 s for a brief flow such as a
    /// DNS query.
    #[default]
    Default,
    /// The value of `udp_idle_timeout` in milliseconds, which applies to all flows.
    Fixed(u32),
}

impl UdpTimeout {
    /// A flow is brief while all its datagrams have passed within this many milliseconds of the first one.
    pub const BRIEF_MS: u32 = 2000;
    /// The default timeout of a conversation is this many times that of a brief flow.
    pub const CONVERSATION_FACTOR: u32 = 4;

    /// Returns the timeout of a brief flow, in milliseconds.
    pub const fn brief_ms(self) -> u32 {
        match self {
            Self::Default => Service::DEFAULT_UDP_IDLE_MS,
            Self::Fixed(ms) => ms,
        }
    }

    /// Returns the timeout of any other flow, in milliseconds.
    pub const fn conversation_ms(self) -> u32 {
        match self {
            Self::Default => Service::DEFAULT_UDP_IDLE_MS * Self::CONVERSATION_FACTOR,
            Self::Fixed(ms) => ms,
        }
    }
}

impl Service {
    /// Returns the idle timeout of the service's UDP flows.
    pub const fn udp_timeout(&self) -> UdpTimeout {
        if self.udp_idle_ms == Self::DEFAULT_UDP_IDLE_MS && !self.is_udp_idle_explicit {
            UdpTimeout::Default
        } else {
            UdpTimeout::Fixed(self.udp_idle_ms)
        }
    }

    /// Sets `udp_idle_timeout`.
    pub const fn set_udp_timeout(&mut self, ms: u32) {
        self.udp_idle_ms = ms;
        self.is_udp_idle_explicit = ms == Self::DEFAULT_UDP_IDLE_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explicit_timeout_applies_to_conversations_even_if_it_equals_the_default() {
        let mut service = Service::new("sip".parse().unwrap());
        let timeouts = |timeout: UdpTimeout| (timeout.brief_ms(), timeout.conversation_ms());
        assert_eq!(timeouts(service.udp_timeout()), (30_000, 120_000));

        for ms in [30_000, 600_000] {
            service.set_udp_timeout(ms);
            assert_eq!(timeouts(service.udp_timeout()), (ms, ms));
        }
    }
}
