//! The wait of new TCP clients while their service has lost its last task.

use serde::{Deserialize, Serialize};

/// The treatment of a new connection that no task accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// The client is refused.
    #[default]
    Off,
    /// A task listens, as far as this node knows. A refusal may come before the news of the task's end, so the client gets a
    /// few more tries.
    Armed,
    /// The last task is lost. Clients wait until this time of the machine's monotonic clock, in milliseconds, and are refused
    /// afterwards.
    Until(u64),
}

/// The clients that a frontend has held.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Held {
    /// All of them.
    pub total: u64,
    /// Those that wait now. The fast path counts a client until it has stopped repeating its SYN.
    pub waiting: u64,
}

/// A node's settings for holds.
#[derive(Debug, Clone, Copy)]
pub struct HoldSettings {
    /// The longest wait for a service without the option `hold`, in milliseconds.
    pub default_ms: u32,
    /// Reads the clock of [`Hold::Until`].
    pub now_ms: fn() -> u64,
}

impl Default for HoldSettings {
    fn default() -> Self {
        Self { default_ms: 0, now_ms: || 0 }
    }
}

impl Hold {
    /// Returns the time for which a client may still wait, in milliseconds.
    pub const fn left_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::Until(end) => end.saturating_sub(now_ms),
            Self::Off | Self::Armed => 0,
        }
    }

    /// Corrects a state that was derived from one snapshot by the frontend's state before. The time counts from the loss of the
    /// last task, and a frontend that had none has lost none.
    pub(crate) fn after(self, before: Self) -> Self {
        match (self, before) {
            (Self::Until(new), Self::Until(old)) => Self::Until(new.min(old)),
            (Self::Until(_), Self::Off) => Self::Off,
            (now, _) => now,
        }
    }
}
