//! Ends the forbidden TCP connections that a new container has had before its first filter. An engine starts a container
//! before the agent hears of it, and the filter judges only a connection's first packet.

use std::{collections::BTreeMap, time::Duration};

use portolan_model::{CompiledPolicy, Directory, Protocol, Side, Target, TaskId};
use portolan_overlay::TcpSocket;
use sandboxes::NetnsError;
use tokio::time::Instant;

use crate::{
    filter::{Filter, Installed},
    kernel::Kernel,
    resolve::Resolved,
};

/// The age up to which a container without a filter counts as new. An older one may have got its rules while no agent ran.
const MAX_AGE_MS: u64 = 300_000;
/// The time from the first filter until the connections are listed. Handshakes end meanwhile, and gossip tells if a new
/// container has taken the address of one that has ended.
pub(crate) const LISTING_DELAY: Duration = Duration::from_secs(2);
/// The time for which a connection waits until gossip names its peer. It stays open afterwards.
pub(crate) const NAMING_TIMEOUT: Duration = Duration::from_mins(1);

/// The progress with each sandbox.
#[derive(Default)]
pub(crate) struct EarlyConnections(BTreeMap<TaskId, (u64, Progress)>);

enum Progress {
    Unfiltered,
    /// The connections are listed at this time.
    Filtered(Instant),
    /// The filter does not allow these connections, but they may be those of allowed peers that are still unknown.
    Doubtful(Vec<TcpSocket>, Instant),
    /// All further rules come to a running container, and leave its connections open.
    Done,
}

impl EarlyConnections {
    /// Returns the time at which [`Self::judge`] has work without any news.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let times = self.0.values().filter_map(|(_, progress)| match progress {
            Progress::Filtered(at) => Some(*at),
            _ => None,
        });
        times.min()
    }

    /// Notes which sandboxes are new. Call this before filters are programmed.
    pub(crate) fn follow(
        &mut self,
        all: &BTreeMap<TaskId, Resolved>,
        filters: &BTreeMap<TaskId, Filter>,
        is_synced: bool,
    ) {
        // A container keeps its id when it starts again.
        self.0.retain(|id, (started_ms, _)| {
            all.get(id).is_some_and(|now| now.workload.started_ms == *started_ms)
        });
        for (id, sandbox) in all {
            let started_ms = sandbox.workload.started_ms;
            let (_, progress) = self.0.entry(id.clone()).or_insert_with(|| {
                let is_new = base::now_ms().saturating_sub(started_ms) < MAX_AGE_MS
                    && !filters.get(id).is_some_and(Filter::exists);
                (started_ms, if is_new { Progress::Unfiltered } else { Progress::Done })
            });
            let is_open = match &sandbox.workload.rules {
                Some(rules) => rules.audit,
                None => is_synced && !sandbox.is_unknown(),
            };
            // The connections that its first rules have allowed must outlast a change of the rules.
            let has_other_rules = filters.get(id).is_some_and(|filter| {
                matches!(&filter.installed, Installed::Own(own) if Some(&own.rules) != sandbox.workload.rules.as_ref())
            });
            let is_waiting = matches!(progress, Progress::Filtered(_));
            if is_open || is_waiting && (has_other_rules || !is_synced) {
                *progress = Progress::Done;
            }
        }
    }

    /// Aborts the early connections of a sandbox that are certainly forbidden. The snapshot must be synced.
    pub(crate) fn judge<'a>(
        &mut self,
        kernel: &impl Kernel,
        sandbox: &Resolved,
        filter: Option<&Filter>,
        directory: impl Fn() -> &'a Directory,
        now: Instant,
    ) -> Result<usize, NetnsError> {
        let Some((_, progress)) = self.0.get_mut(&sandbox.sandbox.id) else { return Ok(0) };
        let Some(filter @ Filter { installed: Installed::Own(contents), failure: None, .. }) =
            filter
        else {
            if matches!(progress, Progress::Filtered(_)) {
                *progress = Progress::Unfiltered;
            }
            return Ok(0);
        };
        if matches!(progress, Progress::Unfiltered) {
            *progress = Progress::Filtered(now + LISTING_DELAY);
        }
        if matches!(progress, Progress::Filtered(at) if now < *at) {
            return Ok(0);
        }
        let (mut open, until) = match std::mem::replace(progress, Progress::Done) {
            Progress::Filtered(_) => (kernel.connections(&filter.netns)?, now + NAMING_TIMEOUT),
            Progress::Doubtful(open, until) if now < until => (open, until),
            _ => return Ok(0),
        };
        open.retain(|connection| !allows(&contents.policy, connection));
        let forbidden = open.extract_if(.., |connection| {
            sandbox.network.of_neighbour(connection.peer).is_none()
                || directory().at(&sandbox.workload, connection.peer).is_some()
        });
        let cookies: Vec<u64> = forbidden.map(|connection| connection.cookie).collect();
        if !open.is_empty() {
            *progress = Progress::Doubtful(open, until);
        }
        if cookies.is_empty() { Ok(0) } else { kernel.abort(&filter.netns, &cookies) }
    }
}

fn allows(policy: &CompiledPolicy, connection: &TcpSocket) -> bool {
    let TcpSocket { local, peer, port, is_incoming, .. } = *connection;
    let target = Target::Port(Protocol::Tcp, port);
    let mut entrances = policy.ingress.iter();
    let is_client = is_incoming
        && entrances.any(|(range, ports)| range.contains(local) && ports.allows(target));
    local == peer
        || is_client
        || policy.allows(if is_incoming { Side::From } else { Side::To }, peer, target)
}
