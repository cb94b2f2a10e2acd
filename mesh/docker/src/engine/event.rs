//! The engine's events. They arrive as lines of JSON on a connection that stays open.

use std::path::Path;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    EngineError,
    http::{self, Connection},
};

/// The maximum length of an event. Real events have a few KiB of labels.
const MAX_LINE: usize = 1 << 20;

/// The types of events to subscribe to. Without this filter, each probe of a HEALTHCHECK would
/// cause three events (`exec_*`).
const TYPES: [&str; 5] = ["container", "daemon", "network", "node", "service"];
const ACTIONS: [&str; 18] = [
    "connect",
    "create",
    "destroy",
    "die",
    // Podman filters by this name, and reports the event as `die`.
    "died",
    "disconnect",
    "health_status",
    "kill",
    "oom",
    "pause",
    "reload",
    "remove",
    "rename",
    "restart",
    "start",
    "stop",
    "unpause",
    "update",
];

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// The time of the event, in Unix nanoseconds by the engine's clock.
    pub(crate) at_ns: u64,
    pub(crate) change: Change,
}

/// The change that an event reports, as far as it has consequences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// A container received a signal.
    Signal { container: String, signal: i32 },
    /// A container ended.
    Died { container: String, code: Option<i32> },
    /// The kernel killed a process of a container for lack of memory.
    OutOfMemory { container: String },
    /// A container started.
    Started { container: String },
    /// Something else about a container changed. `labelled` is true if its labels make it relevant.
    Container { container: String, labelled: bool },
    /// A service changed.
    Service,
    /// A node changed.
    Node,
    /// A network was added, removed or changed.
    Network,
    /// The engine changed.
    Daemon,
    /// The event has no consequences.
    Nothing,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Wire {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(rename = "Action")]
    action: String,
    #[serde(rename = "Actor")]
    actor: Actor,
    #[serde(rename = "timeNano")]
    time_nano: u64,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes")]
    attributes: serde_json::Map<String, Value>,
}

impl Event {
    /// Parses the event in a line. Returns `None` if the line is invalid.
    pub(crate) fn of_line(line: &[u8]) -> Option<Self> {
        let wire: Wire = serde_json::from_slice(line).ok()?;
        let Wire { actor, action, .. } = wire;
        let attribute = |name: &str| actor.attributes.get(name).and_then(Value::as_str);
        let container = actor.id.clone();
        let change = match (wire.kind.as_str(), action.as_str()) {
            ("container", "kill") => {
                Change::Signal { container, signal: attribute("signal")?.parse().ok()? }
            }
            ("container", "die" | "destroy") => Change::Died {
                container,
                code: attribute("exitCode").and_then(|it| it.parse().ok()),
            },
            ("container", "oom") => Change::OutOfMemory { container },
            ("container", "start") => Change::Started { container },
            ("container", action) if is_of_interest(action) => Change::Container {
                container,
                labelled: actor.attributes.keys().any(|name| crate::concerns_us(name)),
            },
            ("network", "connect" | "disconnect") => {
                Change::Container { container: attribute("container")?.to_owned(), labelled: false }
            }
            ("service", _) => Change::Service,
            ("node", _) => Change::Node,
            ("network", _) => Change::Network,
            ("daemon", _) => Change::Daemon,
            _ => Change::Nothing,
        };
        Some(Self { at_ns: wire.time_nano, change })
    }
}

/// Returns true if the container must be inspected after this action. The other actions are
/// `create`, after which nothing runs yet, and those that only follow another event.
fn is_of_interest(action: &str) -> bool {
    matches!(action, "pause" | "unpause" | "rename" | "update")
        || action.starts_with("health_status")
}

/// A stream of events.
pub(crate) struct Events {
    body: Incoming,
    connection: Option<Connection>,
    buffer: BytesMut,
    /// The length of the part of the buffer that has no line break.
    searched: usize,
}

impl Events {
    pub(super) async fn open(
        socket: &Path,
        prefix: &str,
        since_ns: Option<u64>,
    ) -> Result<Self, EngineError> {
        let filters = json!({ "type": TYPES, "event": ACTIONS }).to_string();
        let mut path = format!("{prefix}/events?filters={}", http::escape(&filters));
        if let Some(ns) = since_ns {
            use std::fmt::Write;
            // Writing to a string does not fail.
            let _ = write!(path, "&since={}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000);
        }
        let (answer, connection) = http::open(socket, &path).await?;
        Ok(Self {
            body: answer.into_body(),
            connection: Some(connection),
            buffer: BytesMut::new(),
            searched: 0,
        })
    }

    /// Returns the next event, and skips invalid lines. Dropping the future loses no events.
    ///
    /// # Errors
    /// The stream has ended or broken.
    pub(crate) async fn next(&mut self) -> Result<Event, EngineError> {
        loop {
            while let Some(line) = self.line()? {
                if let Some(event) = Event::of_line(&line) {
                    return Ok(event);
                }
            }
            let frame = match &mut self.connection {
                None => self.body.frame().await,
                Some(connection) => tokio::select! {
                    biased;
                    frame = self.body.frame() => frame,
                    _ended = connection => {
                        // The body still has the received data, and the error if there was one.
                        self.connection = None;
                        continue;
                    }
                },
            };
            let frame = frame.ok_or(EngineError::Ended)?;
            let frame = frame.map_err(|_| EngineError::Ended)?;
            if let Some(bytes) = frame.data_ref() {
                self.buffer.extend_from_slice(bytes);
            }
        }
    }

    fn line(&mut self) -> Result<Option<BytesMut>, EngineError> {
        let unsearched = self.buffer.get(self.searched..).unwrap_or_default();
        if let Some(at) = unsearched.iter().position(|byte| *byte == b'\n') {
            let line = self.buffer.split_to(self.searched + at + 1);
            self.searched = 0;
            return Ok(Some(line));
        }
        self.searched = self.buffer.len();
        if self.searched > MAX_LINE {
            return Err(EngineError::Broken {
                path: "/events".into(),
                source: format!("an event of more than {MAX_LINE} bytes").into(),
            });
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(recording: &str) -> Vec<Change> {
        let lines = recording.lines().map(str::as_bytes);
        let events = lines.map(|line| Event::of_line(line).unwrap());
        events.map(|event| event.change).collect()
    }

    #[test]
    fn the_events_of_a_worker() {
        let changes = changes(include_str!("../../tests/data/worker-events.jsonl"));
        let of = |change: &Change| match change {
            Change::Signal { container, signal } => format!("{} {signal}", &container[..4]),
            Change::Died { container, .. } => format!("{} died", &container[..4]),
            Change::Started { container } => format!("{} started", &container[..4]),
            Change::Container { container, labelled } => {
                format!("{} changed{}", &container[..4], if *labelled { "!" } else { "" })
            }
            other => format!("{other:?}"),
        };
        let seen: Vec<String> = changes.iter().map(of).filter(|c| c != "Nothing").collect();
        // `docker restart` of a task, the end of the task that replaced it, pause, unpause, a
        // signal that does not end the container, `docker stop`, a new name, and the end of the
        // orphan.
        assert_eq!(
            seen.join(", "),
            "2757 15, 2757 9, 2757 died, 2757 changed, 2757 changed, 2757 changed, 2757 changed, \
             2757 started, 2757 15, 82f7 died, 01a4 changed!, 01a4 changed!, 4aaa 1, 92f1 15, 92f1 9, \
             92f1 died, 92f1 changed, 01a4 changed!, \
             2757 9, 2757 died, 2757 changed, 2757 changed, Network, 2757 died"
        );
    }

    #[test]
    fn the_events_of_a_manager() {
        let changes = changes(include_str!("../../tests/data/manager-events.jsonl"));
        let services = changes.iter().filter(|c| **c == Change::Service).count();
        assert!(services >= 5, "{changes:?}");
        assert!(changes.contains(&Change::Node) && changes.contains(&Change::Network));
    }

    #[test]
    fn a_line_that_makes_no_sense_is_no_event() {
        for line in
            ["", "{}x", "7", "null", r#"{"Type":1}"#, r#"{"Type":"container","Action":"kill"}"#]
        {
            assert_eq!(Event::of_line(line.as_bytes()), None, "{line}");
        }
        let unknown = Event::of_line(br#"{"Type":"image","Action":"pull"}"#).unwrap();
        assert_eq!(unknown.change, Change::Nothing);
    }

    proptest::proptest! {
        #[test]
        fn no_line_makes_it_panic(
            line in "\\PC{0,60}",
            event in 0..29_usize,
            cut in 0..400_usize,
            put in "[\\[\\]{}:,\"0-9a-z]{0,6}",
        ) {
            let _ = Event::of_line(line.as_bytes());
            let recorded = include_str!("../../tests/data/worker-events.jsonl").lines().nth(event);
            let mut changed = recorded.unwrap().to_owned();
            let cut = cut.min(changed.len());
            changed.replace_range(cut..(cut + 3).min(changed.len()), &put);
            let _ = Event::of_line(changed.as_bytes());
        }
    }
}
