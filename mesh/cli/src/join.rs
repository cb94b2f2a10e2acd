//! The commands that join another node to the cluster.

use std::{fmt::Write as _, path::Path, time::Duration};

use clap::Args;
use portolan_api::{IssuedToken, Joining, NewToken, Revoked};
use portolan_command::{
    client::Client,
    failure::Failure,
    options::{Format, Listing, duration},
    output::{print, show},
    table,
};
use portolan_gossip::Keyring;
use portolan_model::with_causes;

/// The path of the key file on the new node.
const KEY_FILE: &str = "/etc/portolan/key";

const DEFAULT_CLUSTER: &str = "portolan";

/// The time for which a token can be used, unless the operator gives another.
const TOKEN_TTL: Duration = Duration::from_hours(1);
const ADVERTISE: &str =
    "If the node has several addresses, set --advertise to the one that other nodes can reach.\n";

#[derive(Debug, Args)]
pub(crate) struct JoinTokenArgs {
    /// How long the token is valid, such as 10m or 24h [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    expires: Option<Duration>,
    /// Make the new node a signer, so it can admit and remove nodes
    #[arg(long)]
    signer: bool,
    /// Print only the token
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
    /// Revoke all of this node's unused tokens
    #[arg(long, conflicts_with_all = ["expires", "signer", "quiet"])]
    revoke: bool,
    #[command(flatten)]
    listing: Listing,
}

/// Prints the commands with a new token, or in a cluster with a shared key those with the key.
pub(super) async fn run(client: &Client, args: JoinTokenArgs) -> Result<(), Failure> {
    let JoinTokenArgs { expires, signer, quiet, revoke, listing: Listing { format } } = args;
    if revoke {
        let answer: Revoked = client.delete("/v1/identity/tokens").await?;
        return show(format, &answer, |answer| format!("revoked tokens: {}\n", answer.revoked));
    }
    let joining: Joining = client.get("/v1/join").await?;
    // With a shared key, the agent refuses a token and says why.
    if !(joining.identities || expires.is_some() || signer || quiet) {
        return match format {
            Format::Table => print(&commands(&joining)?),
            Format::Json => show(format, &joining, |_| String::new()),
        };
    }
    let terms = NewToken { expires_in_ms: expires.unwrap_or(TOKEN_TTL).as_millis() as u64, signer };
    let issued: IssuedToken = client.post("/v1/identity/tokens", &terms).await?;
    let answer = WithToken { joining, issued };
    show(format, &answer, |WithToken { joining, issued }| {
        if quiet { format!("{}\n", issued.token) } else { token_commands(issued) + &ports(joining) }
    })
}

/// The output for scripts, in a cluster with identities.
#[derive(serde::Serialize)]
struct WithToken {
    #[serde(flatten)]
    joining: Joining,
    #[serde(flatten)]
    issued: IssuedToken,
}

fn token_commands(IssuedToken { token, expires_in_ms }: &IssuedToken) -> String {
    format!(
        "To install the packages, run this on the new node as root:\n\n  \
         sh install.sh --join-token {token}\n\nOr, if it already has the portolan binary:\n\n  \
         portolan agent --join-token {token}\n\n\
         The token admits one node. It is valid for {}, as long as this agent keeps running.\n{ADVERTISE}",
        table::duration(expires_in_ms / 1000)
    )
}

/// Names the cluster's ports, which depend on whether its first node had Docker.
fn ports(joining: &Joining) -> String {
    let (gossip, overlay) = (joining.join.port(), joining.data_path_port);
    let wireguard = joining.wireguard_port.map_or_else(
        || "and wireguard_port (by default 7949/udp)".to_owned(),
        |port| format!("{port}/udp"),
    );
    format!(
        "Open these ports between the nodes: {gossip}/tcp, {gossip}/udp, {overlay}/udp, {wireguard}\n"
    )
}

/// Returns the commands. They contain the key, so they are as secret as the key.
///
/// # Errors
/// The agent's key file cannot be read, or its first key is not the one in use.
fn commands(joining: &Joining) -> Result<String, Failure> {
    let key = match (&joining.key_file, &joining.key) {
        (Some(file), Some(id)) => Some(read(file, id)?),
        _ => None,
    };
    Ok(text(joining, key.as_deref()))
}

/// Returns the key with which the node sends packets.
fn read(file: &Path, id: &str) -> Result<String, Failure> {
    let ring = Keyring::load(file).map_err(|error| Failure::failed(with_causes(&error)))?;
    let in_use = ring.list().iter().any(|key| key.primary && key.id.to_string() == id);
    if !in_use {
        return Err(Failure::failed(format!(
            "{}: the keys were rotated, and the first key in this file is not the one in use; move key {id} to the first line",
            file.display()
        )));
    }
    // The other keys are only there until the rotation ends.
    Ok(ring.reveal().lines().next().unwrap_or_default().to_owned())
}

fn text(joining: &Joining, key: Option<&str>) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    if let Some(key) = key.filter(|_| joining.cluster == DEFAULT_CLUSTER) {
        let _ = write!(
            text,
            "To install the packages, run this on the new node as root:\n\n  \
             sh install.sh --key {key} --join {} --data-path-port {}\n\nOr, if it already has the portolan binary:\n\n",
            joining.join, joining.data_path_port
        );
    } else {
        text.push_str("Run this on the new node as root:\n\n");
    }
    let secret = match key {
        Some(key) => {
            let _ =
                writeln!(text, "  (umask 077; mkdir -p /etc/portolan; echo '{key}' > {KEY_FILE})");
            format!("--key-file {KEY_FILE}")
        }
        None => "--insecure".to_owned(),
    };
    let _ = write!(
        text,
        "  portolan agent {secret} --join {} --data-path-port {}",
        joining.join, joining.data_path_port
    );
    if joining.cluster != DEFAULT_CLUSTER {
        let _ = write!(text, " --cluster {}", joining.cluster);
    }
    let _ = write!(text, "\n\n{ADVERTISE}{}", ports(joining));
    if joining.swarm {
        text.push_str(
            "On a node in this Swarm you can omit --join, --data-path-port and --advertise: the Docker engine knows them.\n",
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joining() -> Joining {
        Joining {
            join: "10.77.0.11:7948".parse().unwrap(),
            key_file: None,
            key: None,
            cluster: "portolan".into(),
            data_path_port: 4799,
            wireguard_port: Some(7949),
            swarm: false,
            identities: false,
        }
    }

    #[test]
    fn the_command_is_whole() {
        let shown = text(&joining(), Some("a2V5"));
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(
            lines[2],
            "  sh install.sh --key a2V5 --join 10.77.0.11:7948 --data-path-port 4799"
        );
        assert_eq!(
            lines[6],
            "  (umask 077; mkdir -p /etc/portolan; echo 'a2V5' > /etc/portolan/key)"
        );
        assert_eq!(
            lines[7],
            "  portolan agent --key-file /etc/portolan/key --join 10.77.0.11:7948 --data-path-port 4799"
        );
        assert!(shown.contains("nodes: 7948/tcp, 7948/udp, 4799/udp, 7949/udp\n"));
        assert!(!shown.contains("Swarm"));
        let other = Joining { cluster: "blue".into(), swarm: true, ..joining() };
        let shown = text(&other, None);
        assert!(shown.contains("agent --insecure --join") && shown.contains(" --cluster blue\n"));
        assert!(shown.contains("On a node in this Swarm"));
    }

    #[test]
    fn a_key_that_is_not_in_use_is_not_given_away() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, format!("{}\n", "6b".repeat(32))).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        let id = Keyring::load(&file).unwrap().list()[0].id.to_string();
        assert!(read(&file, &id).is_ok_and(|key| !key.is_empty()));
        assert!(read(&file, "00000000").is_err());
    }
}
