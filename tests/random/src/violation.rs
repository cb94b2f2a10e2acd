//! A difference between a cluster and the model.

use std::{error::Error, fmt};

use crate::model::{Name, Route};

macro_rules! checks {
    ($($(#[$doc:meta])* $name:ident,)+) => {
        /// A promise that the test checks.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Check {
            $($(#[$doc])* $name,)+
        }

        impl Check {
            pub(crate) const ALL: &[Self] = &[$(Self::$name),+];
        }
    };
}

checks! {
    /// A client that is kept out before and after a step reaches no server during it.
    StaysClosed,
    /// With `client_address: required`, no server ever gets a client under another address.
    StaysVisible,
    /// A client that is served before and after a step is also served during it.
    StaysOpen,
    /// Such a client, or a held one, gets a task that it may get before or after the step.
    RightTask,
    /// The server of such a client, or of a held one, sees the address that it sees before or after the step.
    KeepsAddress,
    /// A held client is served once there is a task.
    Held,
    /// After a step, each client gets an allowed outcome.
    Outcome,
    /// Each task gets its share of the clients.
    Shares,
    /// With `source-hash`, a client gets the same task on every node.
    SourceHash,
    /// With `least-connections`, the task with the fewest connections gets the next one.
    LeastConnections,
    /// The PROXY header has the chosen version, and names both ends.
    Header,
    /// An idle flow ends after its timeout.
    Idle,
    /// A busy connection outlasts that timeout.
    Busy,
    /// A client gets as many connections as its limit allows.
    Limit,
    /// A client gets no more by opening them at the same moment.
    Burst,
    /// An open flow survives the step.
    FlowSurvives,
    /// A draining task keeps its flows for the time of `drain`.
    DrainWaits,
    /// An open flow ends because of the step.
    FlowEnds,
    /// One fit node has the floating address, which moves only for a reason.
    Holder,
    /// DNS leads to the tasks that take connections.
    Names,
    /// `problems` has no error without a cause.
    NoFalseError,
    /// `problems` names each dead port.
    DeadPortReported,
    /// `problems` folds the errors about one failed node or one dead service into one entry.
    OneEntry,
    /// A restricted worker refuses the commands that need a signer.
    NeedsSigner,
    ExplainClient,
    ExplainCall,
    /// `explain` knows every service, and that published ports use the overlay.
    ExplainService,
    Verify,
    VerifyPorts,
    Top,
    Bans,
    /// `events` lists the step.
    Events,
    /// `events` counts the clients of an outage as they were served.
    OutageCounts,
    /// `events --outages` has a row for each outage, which ends when the service is back.
    OutageRow,
    /// `events --outages` shows no ongoing outage of a service that works.
    NoFalseOutage,
    /// `events` counts no failure if all clients were served.
    NoFalseFailure,
    /// `events` has a restored table only if another program has changed one.
    Restorations,
    /// The metrics behind the critical alerts agree with the clients.
    Alerts,
    /// Portolan's tables load from a saved ruleset after a boot.
    SavedRuleset,
    /// With encryption, no request passes between two nodes in clear text.
    NoClearText,
    /// After a removal, each node is as it was before.
    Removal,
}

/// The thing that a violation is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    Route(Route),
    /// An open flow that the server has seen under another address than its client's.
    RelayedFlow(Route),
    Service(Name),
    /// A problem with this code.
    Problem(String),
    Cluster,
}

/// A check that has failed.
#[derive(Debug, Clone)]
pub(crate) struct Violation {
    pub check: Check,
    pub subject: Subject,
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: ", self.check)?;
        match &self.subject {
            Subject::Route(route) | Subject::RelayedFlow(route) => write!(f, "{route} "),
            Subject::Service(name) => write!(f, "{name} "),
            Subject::Problem(code) => write!(f, "{code} "),
            Subject::Cluster => Ok(()),
        }?;
        f.write_str(&self.text)
    }
}

impl Error for Violation {}
