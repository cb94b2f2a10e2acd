//! The commands that add, remove and list floating addresses.

use std::{collections::BTreeSet, fmt::Write as _, net::IpAddr, time::Duration};

use clap::{
    Subcommand,
    builder::{PossibleValuesParser, TypedValueParser},
};
use portolan_api::{AddAddress, AddressRow};
use portolan_command::{
    client::Client,
    failure::Failure,
    options::Listing,
    output::show,
    table::{Table, duration, shorten},
};
use portolan_model::{AddressMode, AddressOptions, parse_floating, parse_link};

const PATH: &str = "/v1/addresses";
/// The longest wait for all nodes of a large cluster to look at an address.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The highest number of names in a cell.
const SHOWN: usize = 4;

#[derive(Debug, Subcommand)]
pub(crate) enum AddressCommand {
    /// List the addresses, like `portolan addresses`
    #[command(alias = "list")]
    Ls(Listing),
    /// Add a floating address, or replace its settings. One ready node holds it, and it moves if that node fails
    #[command(
        after_help = "Changes nothing if another machine has the address, or if no node can take it.\n\n\
                            Example: portolan address add 192.0.2.100"
    )]
    Add {
        /// A free IPv4 or IPv6 address
        #[arg(value_parser = parse_floating)]
        address: IpAddr,
        /// How traffic reaches the address: on the nodes' subnet, through each node's `address_command`, or through
        /// a routing daemon
        #[arg(long, default_value = "arp", value_parser = mode())]
        mode: AddressMode,
        /// The nodes that may hold it [default: all]
        #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
        nodes: Vec<String>,
        /// Serve only ports that are published on this specific address, such as 192.0.2.100:443:443
        #[arg(long)]
        exclusive: bool,
        /// The interface to add the address to on each node [default: the one on its subnet, or with a route to it]
        #[arg(long, value_name = "NAME", value_parser = parse_link)]
        link: Option<String>,
        #[command(flatten)]
        listing: Listing,
    },
    /// Remove a floating address
    #[command(after_help = "Example: portolan address rm 192.0.2.100")]
    Rm {
        /// An address from `portolan addresses`
        #[arg(value_parser = parse_floating)]
        address: IpAddr,
        #[command(flatten)]
        listing: Listing,
    },
}

fn mode() -> impl TypedValueParser<Value = AddressMode> {
    PossibleValuesParser::new(AddressMode::WORDS.map(|(word, _)| word)).map(|given| {
        let found = AddressMode::WORDS.into_iter().find(|(word, _)| *word == given);
        found.map(|(_, mode)| mode).unwrap_or_default()
    })
}

pub(super) async fn change(client: &Client, command: AddressCommand) -> Result<(), Failure> {
    let client = client.clone().with_timeout(TIMEOUT);
    match command {
        AddressCommand::Ls(listing) => list(&client, listing).await,
        AddressCommand::Add { address, mode, nodes, exclusive, link, listing } => {
            let options = AddressOptions { mode, nodes, exclusive, link };
            let row: AddressRow =
                client.post(PATH, &AddAddress { address: address.to_string(), options }).await?;
            show(listing.format, &row, |row| table(std::slice::from_ref(row)))
        }
        AddressCommand::Rm { address, listing } => {
            let row: AddressRow = client.delete(&format!("{PATH}/{address}")).await?;
            show(listing.format, &row, |row| match row.services.first() {
                None => format!("removed address {address}\n"),
                Some(service) => {
                    format!(
                        "address {address} was kept because service {service} also declares it\n"
                    )
                }
            })
        }
    }
}

pub(super) async fn list(client: &Client, Listing { format }: Listing) -> Result<(), Failure> {
    let rows: Vec<AddressRow> = client.get(PATH).await?;
    show(format, &rows, |rows| table(rows))
}

fn table(rows: &[AddressRow]) -> String {
    let mut table =
        Table::new(["ADDRESS", "MODE", "HOLDER", "CANDIDATES", "SERVICES", "LAST MOVE"]);
    let mut remarks = String::new();
    for row in rows {
        let services: BTreeSet<&String> = row.services.iter().chain(&row.drawn_by).collect();
        let services: Vec<&String> = services.into_iter().collect();
        let moved = row.moved.as_ref().map(|it| format!("{} ago: {}", duration(it.age_s), it.text));
        table.row([
            row.address.to_string(),
            format!(
                "{}{}",
                row.options.mode,
                if row.options.exclusive { ", exclusive" } else { "" }
            ),
            shorten(&row.holders, SHOWN),
            shorten(&row.candidates, SHOWN),
            shorten(&services, SHOWN),
            moved.unwrap_or_default(),
        ]);
        if let Some(delay) = &row.delay {
            let _ = writeln!(remarks, "note: address {}: {}", row.address, delay.text);
        }
        for problem in &row.problems {
            let _ = writeln!(remarks, "problem: address {}: {problem}", row.address);
        }
    }
    table.render() + &remarks
}
