//! `portolan trace`: shows the packets of a flow on their way through a node's fast path.

mod follow;
mod words;

use std::time::Duration;

use portolan_api::{TraceClient, TraceFrontend, TraceLine, TraceSide, TraceStart};
use portolan_command::{
    client::Client,
    connection,
    failure::Failure,
    options::Format,
    output::{complain, print},
};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use crate::args::TraceArgs;
use follow::Follow;

/// The time to wait for the last packets after a flow has ended.
const LINGER_TIMEOUT: Duration = Duration::from_millis(300);

/// Prints the packets that the agent reports, until the flow or the time ends.
pub(crate) fn trace(socket: Option<String>, args: &TraceArgs) -> Result<(), Failure> {
    let client = connection::client(socket);
    connection::runtime()?.block_on(listen(&client, args))
}

async fn listen(client: &Client, args: &TraceArgs) -> Result<(), Failure> {
    let frontend = args.frontend.map(|frontend| format!("&frontend={frontend}"));
    let path = format!("/v1/trace?client={}{}", args.client, frontend.unwrap_or_default());
    let mut lines = client.lines(&path).await?;
    let mut end = Instant::now() + args.within;
    let mut shown = Shown::new(args);
    loop {
        match timeout_at(end, lines.next::<TraceLine>()).await {
            Err(_) => return shown.judged(args),
            Ok(Ok(Some(line))) => shown.line(line)?,
            Ok(Ok(None)) if shown.follow.is_over() => return Ok(()),
            Ok(Ok(None)) => return Err(Failure::failed("the agent stopped the trace")),
            Ok(Err(error)) => return Err(error.into()),
        }
        if args.count.is_some_and(|count| shown.packets >= count.get()) {
            return Ok(());
        }
        if shown.follow.is_over() {
            end = end.min(Instant::now() + LINGER_TIMEOUT);
        }
    }
}

/// Prints the lines of a trace, and keeps its state.
struct Shown {
    format: Format,
    client: TraceClient,
    frontend: Option<TraceFrontend>,
    follow: Follow,
    node: String,
    packets: u32,
    /// True after the hint to run the trace on the other node too.
    pointed: bool,
}

impl Shown {
    fn new(args: &TraceArgs) -> Self {
        Self {
            format: args.listing.format,
            client: args.client,
            frontend: args.frontend,
            follow: Follow::new(args.client, args.all),
            node: String::new(),
            packets: 0,
            pointed: false,
        }
    }

    fn line(&mut self, line: TraceLine) -> Result<(), Failure> {
        let hop = match line {
            TraceLine::Start(start) => {
                if self.format == Format::Json {
                    json(&TraceLine::Start(start.clone()))?;
                } else {
                    self.announce(&start);
                }
                self.node = start.node;
                return Ok(());
            }
            TraceLine::Lost { packets } => {
                return match self.format {
                    Format::Json => json(&TraceLine::Lost { packets }),
                    Format::Table => print(&format!(
                        "the trace could not keep up and missed {packets} of the packets\n"
                    )),
                };
            }
            TraceLine::Hop(hop) if self.follow.takes(&hop) => hop,
            TraceLine::Hop(_) => return Ok(()),
        };
        self.packets += 1;
        if self.format == Format::Json {
            return json(&TraceLine::Hop(hop));
        }
        print(&words::line(&hop))?;
        // Packets between two tasks of a network do not pass the fast path on the other node, so a
        // trace there would show nothing.
        let points = !self.pointed && hop.side != TraceSide::Task;
        if let Some(peer) = hop.peer.filter(|_| points) {
            self.pointed = true;
            complain(&[format!(
                "(run `portolan trace {}` on {peer} too, to see what that node does)",
                self.client
            )]);
        }
        Ok(())
    }

    fn announce(&self, start: &TraceStart) {
        let from = match self.frontend {
            Some(frontend) => format!("from {} to {frontend}", self.client),
            None => format!("from {}", self.client),
        };
        let mut lines = vec![format!("({} is listening for packets {from})", start.node)];
        if let Some(frontend) = self.frontend.filter(|_| start.frontends.is_empty()) {
            lines.push(format!("(no service publishes {frontend} on {})", start.node));
        }
        lines.extend(start.frontends.iter().map(|traced| {
            let (frontend, service) = (&traced.frontend, &traced.service);
            match &traced.relay_reason {
                Some(reason) => format!("(the relay serves {frontend} of {service}: {reason})"),
                None => format!("(the fast path serves {frontend} of {service})"),
            }
        }));
        complain(&lines);
    }

    /// Fails if there was no packet before the time ended.
    fn judged(&self, args: &TraceArgs) -> Result<(), Failure> {
        if self.packets > 0 {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "{} saw no packets from {} within {:?}; run the trace on the node that the client connects to",
            self.node, self.client, args.within
        )))
    }
}

fn json(line: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(line)
        .map_err(|error| Failure::failed(format!("cannot write the answer as JSON: {error}")))?;
    print(&(text + "\n"))
}
