//! Traces of what the fast path's programs do with a client's packets. A trace runs as long as its
//! client listens.

mod words;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use base::Inputs;
use bytes::Bytes;
use futures_util::{Stream, stream};
use portolan_api::{TraceClient, TraceFrontend, TraceLine, TraceStart, TracedFrontend};
use portolan_ebpf::{EbpfError, TraceFilter, Tracer};
use portolan_plane::{Frontend, FrontendAddress, FrontendSpec};
use tokio::{
    io::{Interest, unix::AsyncFd},
    time::{Interval, MissedTickBehavior, interval},
};

use crate::{Forwarding, fast_path};
use words::Names;

/// The interval at which the programs are told to continue and the client gets a sign of life.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of packets in one piece of an answer.
const BATCH: usize = 256;

/// A guard that exists while a trace runs.
struct Turn(Arc<Mutex<Option<TraceClient>>>);

impl Turn {
    fn begin(forwarding: &Forwarding, client: TraceClient) -> Result<Self, Untraceable> {
        let mut running = forwarding.tracing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(other) = *running {
            return Err(Untraceable::Busy(other));
        }
        *running = Some(client);
        Ok(Self(Arc::clone(&forwarding.tracing)))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// A reason why no trace can start.
#[derive(Debug, thiserror::Error)]
pub enum Untraceable {
    /// Another trace runs.
    #[error("a trace of client {0} is already running on this node; only one can run at a time")]
    Busy(TraceClient),
    /// The fast path does not serve, for this reason.
    #[error(
        "the fast path is not serving on this node: {0}; the relay serves all connections, see `portolan flows`"
    )]
    NoFastPath(String),
    /// The kernel has refused.
    #[error("cannot trace the fast path")]
    Failed(#[source] EbpfError),
    /// The runtime has refused.
    #[error("cannot wait for fast-path events")]
    Wait(#[source] io::Error),
}

/// Starts a trace. It ends when the stream is dropped or the agent ends.
///
/// # Errors
/// See [`Untraceable`].
pub fn start(
    forwarding: &Forwarding,
    inputs: Inputs,
    client: TraceClient,
    frontend: Option<TraceFrontend>,
) -> Result<impl Stream<Item = Result<Bytes, serde_json::Error>> + use<>, Untraceable> {
    let begin = begun(forwarding, &inputs, frontend)?;
    let turn = Turn::begin(forwarding, client)?;
    let filter = TraceFilter {
        client: client.ip,
        client_port: client.port.map(Into::into),
        frontend: frontend.and_then(|frontend| frontend.ip),
        frontend_port: frontend.map(|frontend| frontend.port.into()),
        protocol: frontend.and_then(|frontend| frontend.protocol),
    };
    let tracer = fast_path::trace(&inputs.config.bpf_dir, filter).map_err(Untraceable::Failed)?;
    // SAFETY: the descriptor is that of a map which the tracer owns, and closes when it is dropped.
    #[expect(unsafe_code, reason = "tokio cannot check who owns a descriptor")]
    let tracer = unsafe { AsyncFd::register_with_interest(tracer, Interest::READABLE) };
    let tracer = tracer.map_err(|error| Untraceable::Wait(error.into()))?;
    let mut beat = interval(KEEPALIVE_INTERVAL);
    beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let listener = Listener {
        begin: Some(begin),
        tracer,
        beat,
        lost: 0,
        names: Names::new(&inputs),
        inputs,
        _turn: turn,
    };
    Ok(stream::unfold(listener, |mut listener| async {
        let piece = listener.next().await?;
        Some((piece, listener))
    }))
}

struct Listener {
    begin: Option<TraceStart>,
    tracer: AsyncFd<Tracer>,
    beat: Interval,
    /// The number of lost packets that have been reported.
    lost: u64,
    names: Names,
    inputs: Inputs,
    _turn: Turn,
}

impl Listener {
    /// Returns the next piece of the answer, or `None` at its end.
    async fn next(&mut self) -> Option<Result<Bytes, serde_json::Error>> {
        if let Some(begin) = self.begin.take() {
            return Some(written(&[TraceLine::Start(begin)]));
        }
        let read = tokio::select! {
            ready = self.tracer.readable_mut() => {
                let mut ready = ready.ok()?;
                let read = events(ready.get_inner_mut());
                if read.len() < BATCH {
                    ready.clear_ready();
                }
                read
            }
            _ = self.beat.tick() => {
                // The runner drops its end of the channel when the agent ends.
                if self.inputs.snapshots.has_changed().is_err() {
                    return None;
                }
                let tracer = self.tracer.get_mut();
                if let Err(error) = tracer.keep() {
                    tracing::warn!(%error, "a trace failed");
                    return None;
                }
                events(tracer)
            }
        };
        self.names.renew(&self.inputs);
        let mut lines: Vec<TraceLine> =
            read.into_iter().map(|event| TraceLine::Hop(Box::new(self.names.hop(event)))).collect();
        // If the count cannot be read now, it may be readable later.
        let lost = self.tracer.get_ref().lost().unwrap_or(self.lost);
        if lost > self.lost {
            let packets = lost - self.lost;
            lines.push(TraceLine::Lost { packets });
            self.lost = lost;
        }
        Some(written(&lines))
    }
}

fn events(tracer: &mut Tracer) -> Vec<portolan_ebpf::TraceEvent> {
    std::iter::from_fn(|| tracer.next_event()).take(BATCH).collect()
}

/// Formats the lines as JSON. Without any lines it returns an empty line, because a closed
/// connection is only noticed when something is sent.
fn written(lines: &[TraceLine]) -> Result<Bytes, serde_json::Error> {
    let mut text = Vec::new();
    for line in lines {
        serde_json::to_writer(&mut text, line)?;
        text.push(b'\n');
    }
    if text.is_empty() {
        text.push(b'\n');
    }
    Ok(text.into())
}

/// Returns the first line of the answer. Fails if no fast path serves.
fn begun(
    forwarding: &Forwarding,
    inputs: &Inputs,
    asked: Option<TraceFrontend>,
) -> Result<TraceStart, Untraceable> {
    let planes = forwarding.plane_status().unwrap_or_default();
    if !planes.fast.serves {
        let reason = planes.fast.reason;
        return Err(Untraceable::NoFastPath(
            reason.unwrap_or_else(|| "it has not started yet".to_owned()),
        ));
    }
    let wanted = portolan_plane::frontends(&inputs.snapshot());
    let frontends =
        wanted.values().filter(|spec| asked.is_some_and(|asked| is_asked(asked, &spec.frontend)));
    let traced = |spec: &Arc<FrontendSpec>| TracedFrontend {
        frontend: spec.frontend.to_string(),
        service: spec.service_name.clone(),
        relay_reason: planes.frontends.get(&spec.frontend).and_then(|s| s.left_to_relay.clone()),
    };
    Ok(TraceStart { node: inputs.config.name.clone(), frontends: frontends.map(traced).collect() })
}

/// Returns true if a frontend is the one that the user named.
pub fn is_asked(asked: TraceFrontend, frontend: &Frontend) -> bool {
    let address = match (&frontend.address, asked.ip) {
        (_, None) | (FrontendAddress::Node, _) => true,
        (FrontendAddress::Ip(ip) | FrontendAddress::Vip(_, ip), Some(asked)) => *ip == asked,
    };
    let port = frontend.port == asked.port.get() || frontend.port == 0 && asked.ip.is_some();
    address && port && asked.protocol.is_none_or(|p| p == frontend.protocol)
}
