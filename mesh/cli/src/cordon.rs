//! The commands `node cordon` and `node uncordon`.

use std::time::Duration;

use clap::Args;
use portolan_api::{NodeRow, SetCordon};
use portolan_command::{client::Client, failure::Failure, options::Listing, output::show};

/// The agent may wait a minute for the agent of a node that was drained.
const UNCORDON_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(crate) struct CordonArgs {
    #[command(flatten)]
    target: UncordonArgs,
    /// Cordon the node even if no other node is ready, or a floating address would lose a port
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UncordonArgs {
    /// A name from `portolan nodes` [default: this node]
    node: Option<String>,
    #[command(flatten)]
    listing: Listing,
}

pub(crate) async fn cordon(
    client: &Client,
    CordonArgs { target, force }: CordonArgs,
) -> Result<(), Failure> {
    let row: NodeRow =
        client.post("/v1/node/cordon", &SetCordon { node: target.node, force }).await?;
    show(target.listing.format, &row, |row| format!("{} is cordoned\n", row.name))
}

pub(crate) async fn uncordon(client: &Client, args: UncordonArgs) -> Result<(), Failure> {
    let row: NodeRow = client
        .clone()
        .with_timeout(UNCORDON_TIMEOUT)
        .post("/v1/node/uncordon", &SetCordon { node: args.node, force: false })
        .await?;
    show(args.listing.format, &row, |row| format!("{} is uncordoned\n", row.name))
}
