//! The command that shows and switches the encryption of the overlay.

use std::fmt::Write as _;

use clap::{Args, Subcommand};
use portolan_api::{EncryptionReport, SwitchEncryption};
use portolan_command::{
    client::{Client, SWITCH_TIMEOUT},
    failure::Failure,
    options::Listing,
    output::show,
    table::{Paint, Table, duration},
};

const PATH: &str = "/v1/encryption";

#[derive(Debug, Args)]
pub(crate) struct EncryptionArgs {
    #[command(subcommand)]
    command: Option<EncryptionCommand>,
    #[command(flatten)]
    listing: Listing,
}

#[derive(Debug, Subcommand)]
enum EncryptionCommand {
    /// Encrypt the overlay with WireGuard on all nodes. If any node cannot, nothing changes
    #[command(after_help = "Example: portolan encryption on --docker")]
    On {
        /// Also encrypt Docker's own overlay networks. Traffic between services is then limited to WireGuard's speed
        #[arg(long)]
        docker: bool,
        #[command(flatten)]
        listing: Listing,
    },
    /// Turn encryption off on all nodes. If unencrypted packets cannot get through, nothing changes
    #[command(after_help = "Example: portolan encryption off")]
    Off {
        /// Turn it off only for Docker's own overlay networks
        #[arg(long)]
        docker: bool,
        /// Switch even if nodes are unreachable or would lose contact with each other
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        listing: Listing,
    },
}

pub(crate) async fn run(client: &Client, args: EncryptionArgs) -> Result<(), Failure> {
    let (switch, listing) = match args.command {
        None => (None, args.listing),
        Some(EncryptionCommand::On { docker, listing }) => {
            (Some(SwitchEncryption { on: true, force: false, docker }), listing)
        }
        Some(EncryptionCommand::Off { docker, force, listing }) => {
            (Some(SwitchEncryption { on: false, force, docker }), listing)
        }
    };
    let report: EncryptionReport = match switch {
        None => client.get(PATH).await?,
        Some(switch) => client.clone().with_timeout(SWITCH_TIMEOUT).post(PATH, &switch).await?,
    };
    show(listing.format, &report, screen)
}

fn screen(report: &EncryptionReport) -> String {
    let docker = if report.docker { ", with Docker's networks" } else { "" };
    let mut text = format!("Overlay encryption: {}{docker}\n", report.state);
    let mut table = Table::new(["NODE", "STATE", "ENDPOINT", "HANDSHAKE"]);
    for row in &report.nodes {
        table.row([
            row.node.clone(),
            if row.connected { "connected" } else { "unreachable" }.to_owned(),
            row.endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
            row.handshake_age_s.map_or("never".to_owned(), |age| format!("{} ago", duration(age))),
        ]);
    }
    if !report.nodes.is_empty() {
        let _ = write!(text, "\n{}", table.sorted().render());
    }
    unencrypted(&mut text, &report.unencrypted, Paint::for_stdout());
    text
}

/// Lists the traffic that Docker carries in clear text.
pub(crate) fn unencrypted(text: &mut String, lines: &[String], paint: Paint) {
    /// The highest number of lines to show.
    const SHOWN: usize = 8;
    if !lines.is_empty() {
        let _ = writeln!(text, "\n{}", paint.title("Not encrypted between nodes"));
    }
    for line in lines.iter().take(SHOWN) {
        let _ = writeln!(text, "  {line}");
    }
    if lines.len() > SHOWN {
        let _ =
            writeln!(text, "  and {} more: portolan encryption --format json", lines.len() - SHOWN);
    }
}
