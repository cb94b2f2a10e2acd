//! The command that shows the traffic of published ports, and their busiest clients.

use std::{
    fmt::Write as _,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use clap::Args;
use portolan_api::Top;
use portolan_command::{
    client::Client,
    failure::Failure,
    options::{Format, Listing},
    output::{complain, print, show},
    table::{Table, bytes, count, shorten},
};

/// The pause between two refreshes. Each one also measures for a second.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// The most ports and the most clients on a screen that refreshes.
const SCREEN_ROWS: usize = 10;
/// The most clients in a table that is printed once.
const PRINTED_CLIENTS: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// The name of a service, or a published port such as 443/tcp [default: all]
    #[arg(value_name = "SERVICE|PORT")]
    pub(crate) what: Option<String>,
    /// Print once, also in a terminal
    #[arg(long)]
    no_stream: bool,
    #[command(flatten)]
    listing: Listing,
}

pub(crate) async fn run(client: &Client, path: &str, args: &TopArgs) -> Result<(), Failure> {
    let streams =
        io::stdout().is_terminal() && !args.no_stream && args.listing.format == Format::Table;
    loop {
        let top: Top = client.get(path).await?;
        let warnings: Vec<_> =
            top.missing.iter().map(|it| format!("warning: not counted: {}", it.reason)).collect();
        if !streams {
            complain(&warnings);
            return show(args.listing.format, &top, |top| screen(top, usize::MAX, PRINTED_CLIENTS));
        }
        // This clears the screen. `print` would escape it, and reports a broken terminal.
        drop(io::stdout().write_all(b"\x1b[H\x1b[J"));
        print(&screen(&top, SCREEN_ROWS, SCREEN_ROWS))?;
        complain(&warnings);
        tokio::time::sleep(REFRESH_PAUSE).await;
    }
}

fn screen(top: &Top, most_ports: usize, most_clients: usize) -> String {
    if top.ports.is_empty() {
        return "Portolan serves no such published port. `portolan services` lists the ports.\n"
            .to_owned();
    }
    let mut ports =
        Table::new(["PORT", "SERVICE", "OPEN", "NEW/S", "IN/S", "OUT/S", "FAILED/S", "REFUSED/S"]);
    for it in top.ports.iter().take(most_ports) {
        let [new, failed, refused] =
            [it.new_per_s, it.failed_per_s, it.refused_per_s].map(|rate| format!("{rate:.0}"));
        let [inward, outward] =
            [it.bytes_in_per_s, it.bytes_out_per_s].map(|rate| bytes(rate as u64));
        ports.row([
            it.port.clone(),
            it.service.clone(),
            it.open.to_string(),
            new,
            inward,
            outward,
            failed,
            refused,
        ]);
    }
    let mut text = ports.render();
    if let more @ 1.. = top.ports.len().saturating_sub(most_ports) {
        let _ = writeln!(text, "and {more} more, which --no-stream lists");
    }
    for it in top.ports.iter().take(most_ports).filter(|it| it.held > 0) {
        let _ = writeln!(
            text,
            "{} of {} has no task, and holds {}",
            it.port,
            it.service,
            count(it.held as usize, "client")
        );
    }
    if top.clients.is_empty() {
        return text + "\nNo client has connected in the last minute.\n";
    }
    let mut clients = Table::new([
        "CLIENT",
        "PORT",
        "SERVICE",
        "OPEN",
        "ATTEMPTS/MIN",
        "REFUSED/MIN",
        "ENTERS AT",
    ]);
    for it in top.clients.iter().take(most_clients) {
        let [open, attempts, refused] =
            [it.open, it.attempts, it.refused].map(|count| count.to_string());
        let name = format!("{}{}", it.client, if it.banned { " (banned)" } else { "" });
        clients.row([
            name,
            it.port.clone(),
            it.service.clone(),
            open,
            attempts,
            refused,
            shorten(&it.nodes, 2),
        ]);
    }
    text + "\n" + &clients.render()
}
