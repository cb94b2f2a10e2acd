//! The options of `portolan swarm`.

use std::{env, net::IpAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use portolan_command::{failure::Failure, options::duration};

/// The socket of Docker's engine, unless it is configured.
pub(super) const DEFAULT_ENGINE: &str = "/var/run/docker.sock";

#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "clap would show a doc comment as help")]
pub enum SwarmCommand {
    /// Run an agent on every node, or upgrade or repair the agents. Run this on a manager
    #[command(
        after_help = "Checks every node first, and changes nothing if one lacks the image or blocks Portolan's ports. \
                      It is safe to run again.\n\n\
                      Examples: portolan swarm install --ssh --encryption auto\n          \
                      docker run --rm -v /var/run/docker.sock:/var/run/docker.sock IMAGE swarm install"
    )]
    Install(InstallArgs),
    /// Return the ports to Swarm's mesh and remove Portolan from every node. Run this on a manager
    #[command(after_help = "Example: portolan swarm uninstall")]
    Uninstall(UninstallArgs),
    /// Do one node's part of an installation or a removal
    #[command(subcommand, hide = true)]
    Node(Step),
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub struct InstallArgs {
    #[command(flatten)]
    pub(super) target: Target,
    /// Copy the image over ssh to nodes that do not have this build, logging in as USER [default: from your ssh configuration]
    #[arg(long, value_name = "USER", num_args = 0..=1, default_missing_value = "", value_parser = user)]
    pub(super) ssh: Option<String>,
    /// Take over only these services, and future ones with the label portolan.enable=true [default: as installed, or all]
    #[arg(long, value_name = "SERVICE", num_args = 1.., value_delimiter = ',')]
    pub(super) only: Vec<String>,
    /// Take over all services, after an installation with --only
    #[arg(long, conflicts_with = "only")]
    pub(super) all: bool,
    /// Install even if a node's firewall seems to block Portolan's ports
    #[arg(long)]
    pub(super) ignore_firewall: bool,
    /// Whether to encrypt the overlay. In a new installation, auto encrypts if a node has a public address or a Docker network is encrypted; on later runs it only gives advice. To turn encryption off in a running cluster, use `portolan encryption off` [default: as installed, or on]
    #[arg(long, value_name = "WHEN")]
    encryption: Option<Mode>,
    /// Do not encrypt the overlay in a new installation; same as --encryption off
    #[arg(long, conflicts_with = "encryption")]
    no_encryption: bool,
    /// In a new installation, let all nodes share one key instead of giving each its own
    #[arg(long)]
    pub(super) shared_key: bool,
    /// Let only managers change services and settings, as `portolan identity restrict on` does [default: as installed]
    #[arg(long, conflicts_with = "shared_key")]
    pub(super) restrict_workers: bool,
    /// A program on each node that asks your cloud provider to assign a floating address to that node. The agents then mount the host's root directory. An empty path removes it [default: as installed]
    #[arg(long, value_name = "FILE", value_parser = program)]
    pub(super) address_command: Option<String>,
}

/// The values of `--encryption`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Mode {
    Auto,
    On,
    Off,
}

#[derive(Debug, Args)]
pub struct UninstallArgs {
    #[command(flatten)]
    pub(super) target: Target,
    /// How long to let open connections finish while Swarm's mesh takes the new ones
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = duration)]
    pub(super) drain: Duration,
}

/// The options that both commands have.
#[derive(Debug, Args)]
pub(super) struct Target {
    /// Only check the nodes, and print what would happen
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Portolan's image [default: this container's image, the installed image, or this version's image]
    #[arg(long, value_name = "NAME", value_parser = image)]
    pub(super) image: Option<String>,
    /// Send your `docker login` credentials for the image's registry to the nodes
    #[arg(long)]
    pub(super) with_registry_auth: bool,
    /// Give up when no node has made progress for this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    pub(super) timeout: Duration,
    /// The manager's Docker socket [default: from $DOCKER_HOST, or /var/run/docker.sock]
    #[arg(long, value_name = "PATH")]
    #[expect(clippy::doc_markdown, reason = "this is help for a terminal")]
    docker: Option<PathBuf>,
}

/// The work of a job on one node.
#[derive(Debug, Subcommand)]
pub enum Step {
    /// Report whether the node can run an agent
    Check {
        /// The image to identify
        #[arg(long)]
        image: Option<String>,
        /// The addresses of the nodes
        #[arg(long, num_args = 0..)]
        peers: Vec<IpAddr>,
    },
    /// Wait for the node's agent and report its state. Install the boot unit, and on a manager the binary
    Report {
        /// The tasks whose agents are about to be replaced
        #[arg(long, num_args = 0..)]
        outdated: Vec<String>,
        /// The addresses of the nodes that run agents
        #[arg(long, num_args = 0..)]
        peers: Vec<IpAddr>,
    },
    /// Turn on overlay encryption
    Encrypt,
    /// Turn off encryption on Docker's networks
    Decrypt,
    /// Move the agents from the shared key to identities
    Identities,
    /// Restrict the workers
    Restrict,
    /// Repair the node's identity
    Repair {
        /// The orders, as JSON
        orders: String,
    },
    /// Restart the agent without its state, on some nodes
    Reset {
        /// The ids of the nodes
        nodes: Vec<String>,
    },
    /// Install the binary
    Program,
    /// Clean the node if it leaves its Swarm before another agent starts
    Cleanup {
        /// The current agent's task
        #[arg(long)]
        after: String,
    },
    /// Test the published ports of all nodes
    Ports,
    /// Wait for the node's agent to stop, and leave new connections to Swarm's mesh
    Release,
    /// Remove everything that the agent and the installation left on the node
    Clean,
}

impl InstallArgs {
    pub(super) fn encryption(&self) -> Option<Mode> {
        self.encryption.or(self.no_encryption.then_some(Mode::Off))
    }
}

impl Target {
    /// Returns the engine's socket.
    ///
    /// # Errors
    /// Fails if `DOCKER_HOST` names a remote engine. The local one may belong to another Swarm.
    pub(super) fn socket(&self) -> Result<PathBuf, Failure> {
        let host = env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
        match (&self.docker, host) {
            (Some(socket), _) => Ok(socket.clone()),
            (None, None) => Ok(DEFAULT_ENGINE.into()),
            (None, Some(host)) => host.strip_prefix("unix://").map(PathBuf::from).ok_or_else(|| {
                Failure::input(
                    "DOCKER_HOST: not a unix socket; run the command on a manager without this variable, or use `docker run --rm -v /var/run/docker.sock:/var/run/docker.sock IMAGE swarm ...`",
                )
            }),
        }
    }
}

fn image(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:/@".contains(c);
    let begins_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins_well && text.chars().all(is_allowed) && !text.contains("..") {
        return Ok(text.to_owned());
    }
    Err("not a valid image name; use one such as registry.example.com/portolan:0.8.0".to_owned())
}

fn program(text: &str) -> Result<String, String> {
    if text.is_empty() || (text.starts_with('/') && !text.contains(char::is_control)) {
        return Ok(text.to_owned());
    }
    Err("not an absolute path; give the program's path on the nodes, such as /usr/local/bin/hetzner-address".to_owned())
}

fn user(text: &str) -> Result<String, String> {
    if text.starts_with('-') || text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("not a valid user name; use one such as root".to_owned());
    }
    Ok(text.to_owned())
}
