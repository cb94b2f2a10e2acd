//! The commands about identities: the list, the move from a shared key, removals and signers.

use std::fmt::Write as _;

use clap::{Args, Subcommand, ValueEnum};
use portolan_api::{
    DemoteNode, HiddenSigner, IdentityList, NamedNode, RemoveNode, RestrictWorkers, Signed,
    SwitchToIdentities,
};
use portolan_command::{
    client::Client,
    failure::Failure,
    options::Listing,
    output::show,
    table::{Table, shorten},
};

/// The highest number of nodes to name in a line.
const SHOWN: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct IdentityArgs {
    #[command(subcommand)]
    command: Option<IdentityCommand>,
    #[command(flatten)]
    listing: Listing,
}

#[derive(Debug, Subcommand)]
enum IdentityCommand {
    /// Switch a running cluster from its shared key to per-node keys. This node becomes the signer
    #[command(
        after_help = "Changes nothing if a node is unreachable or runs a version without identities. This cannot be undone.\n\n\
                      Example: portolan identity on"
    )]
    On {
        /// Skip these nodes. They will need a join token afterwards
        #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
        without: Vec<String>,
        #[command(flatten)]
        listing: Listing,
    },
    /// Make a member a signer after all signers are lost. Run this on that member, and then on every other node
    #[command(after_help = "Example: portolan identity recover n2")]
    Recover(NodeArgs),
    /// Allow only signers to change services, networks, rules and settings, like managers in a Swarm. Run this on a signer
    #[command(
        after_help = "If any worker still declares something, or any agent is older than 0.8, lists them and changes nothing.\n\n\
                      Example: portolan identity restrict on"
    )]
    Restrict {
        /// Whether workers are restricted
        state: Switch,
        #[command(flatten)]
        listing: Listing,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// The subcommands of `portolan node` that a signer runs.
#[derive(Debug, Subcommand)]
pub(crate) enum SignerCommand {
    /// Permanently remove a node from the cluster, by name or key. Run this on a signer
    #[command(
        visible_alias = "rm",
        after_help = "Lists any members that did not confirm.\n\nExample: portolan node remove n3"
    )]
    Remove {
        #[command(flatten)]
        node: NodeArgs,
        /// When removing a signer, which of the nodes it admitted to keep [default: all known to this node]
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', num_args = 0..=1, require_equals = true)]
        keep: Option<Vec<String>>,
        /// Let the Swarm readmit the node with a new key, because it lost its state
        #[arg(long)]
        reinstalled: bool,
    },
    /// Make a member a signer, so it can admit and remove nodes
    #[command(after_help = "Example: portolan node promote n2")]
    Promote(NodeArgs),
    /// Demote a signer to a regular member
    #[command(after_help = "Example: portolan node demote n2")]
    Demote {
        #[command(flatten)]
        node: NodeArgs,
        /// Continue even if the signer is unreachable. Nodes it admitted while out of contact will need new tokens
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// The node's name
    name: String,
    #[command(flatten)]
    listing: Listing,
}

pub(super) async fn identity(client: &Client, args: IdentityArgs) -> Result<(), Failure> {
    match args.command {
        None => show(args.listing.format, &client.get("/v1/identity").await?, list),
        Some(IdentityCommand::On { without, listing }) => {
            let signed: Signed =
                client.post("/v1/identity/on", &SwitchToIdentities { without }).await?;
            let list: IdentityList = client.get("/v1/identity").await?;
            if list.accepts_shared_key {
                return Err(Failure::failed(format!(
                    "the switch has started and will finish once all agents are running; until then the shared key is still accepted; not confirmed: {}",
                    shorten(&signed.unconfirmed, SHOWN)
                )));
            }
            let done = "each node has its own key, and the shared key is no longer accepted";
            show(listing.format, &signed, |signed| outcome(done, signed))
        }
        Some(IdentityCommand::Restrict { state, listing }) => {
            let on = state == Switch::On;
            let signed: Signed =
                client.post("/v1/identity/restrict", &RestrictWorkers { on }).await?;
            let done = if on {
                "workers are restricted: only signers can change the cluster"
            } else {
                "every member may change the cluster"
            };
            show(listing.format, &signed, |signed| match &signed.unconfirmed[..] {
                [] => outcome(done, signed),
                names => format!(
                    "{done}\nnot confirmed by these members, which will catch up when they next reach a signer: {}\n",
                    shorten(names, SHOWN)
                ),
            })
        }
        Some(IdentityCommand::Recover(NodeArgs { name, listing })) => {
            let node = NamedNode { name: name.clone() };
            let signed: Signed = client.post("/v1/identity/recover", &node).await?;
            show(listing.format, &signed, |signed| {
                let mut text = format!("this node trusts {name} as a signer\n");
                if !signed.unconfirmed.is_empty() {
                    let _ = writeln!(
                        text,
                        "run the same command on {name} and on every other node that has not run it yet"
                    );
                }
                text
            })
        }
    }
}

pub(super) async fn sign(client: &Client, command: SignerCommand) -> Result<(), Failure> {
    let named = |node: &NodeArgs| NamedNode { name: node.name.clone() };
    let (signed, node, done) = match command {
        SignerCommand::Remove { node, keep, reinstalled } => {
            let keep = keep.map(|names| names.into_iter().filter(|it| !it.is_empty()).collect());
            let request = RemoveNode { name: node.name.clone(), keep, reinstalled };
            (client.post("/v1/node/remove", &request).await?, node, "was removed")
        }
        SignerCommand::Promote(node) => {
            (client.post("/v1/node/promote", &named(&node)).await?, node, "is a signer")
        }
        SignerCommand::Demote { node, force } => {
            let request = DemoteNode { name: node.name.clone(), force };
            (client.post("/v1/node/demote", &request).await?, node, "is no longer a signer")
        }
    };
    show(node.listing.format, &signed, |signed| outcome(&format!("{} {done}", node.name), signed))
}

fn outcome(done: &str, signed: &Signed) -> String {
    let mut text = format!("{done}\n");
    for (names, what) in [
        (&signed.kept, "it admitted these nodes, which remain members"),
        (&signed.dropped, "these nodes lost their admissions along with it and need new tokens"),
        (
            &signed.unconfirmed,
            "not confirmed by these members, which will catch up when they next reach another member",
        ),
    ] {
        if !names.is_empty() {
            let _ = writeln!(text, "{what}: {}", shorten(names, SHOWN));
        }
    }
    if signed.unconfirmed.is_empty() {
        text.push_str("all members have confirmed\n");
    }
    text
}

fn list(list: &IdentityList) -> String {
    if list.cluster.is_none() {
        return "This node has no identity. `portolan identity on` switches a cluster from a shared key to identities.\n".to_owned();
    }
    let mut table = Table::new(["NAME", "ROLE", "KEY", "ADMITTED BY", "CONFIRMED", "SWARM NODE"]);
    for row in &list.nodes {
        table.row([
            format!("{}{}", row.name, if row.me { " *" } else { "" }),
            if row.signer { "signer" } else { "member" }.to_owned(),
            row.key.clone(),
            row.admitted_by.clone(),
            if row.confirmed { "yes" } else { "no" }.to_owned(),
            row.swarm_node.clone().unwrap_or_default(),
        ]);
    }
    let mut text = table.sorted().render();
    for HiddenSigner { name, key } in &list.hidden_signers {
        let _ = writeln!(
            text,
            "\nThe key {key} no longer owns the name {name}, but can still sign: portolan node remove {key}"
        );
    }
    if list.accepts_shared_key {
        text.push_str("\nThe shared key is still accepted until all nodes have been admitted.\n");
    }
    if list.restricts_workers {
        text.push_str("\nWorkers are restricted: only signers can change the cluster.\n");
    } else if !list.accepts_shared_key && list.nodes.iter().any(|row| !row.signer) {
        text.push_str("\nEvery member may change the cluster. To allow only signers, run `portolan identity restrict on`.\n");
    }
    if list.open_tokens > 0 {
        let _ = writeln!(text, "\nUnused join tokens from this node: {}", list.open_tokens);
    }
    text
}
