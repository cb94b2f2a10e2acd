//! Copies an image to other nodes over ssh.

use std::{io, process::Stdio, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::{StreamExt, stream};
use tokio::{io::AsyncWriteExt, process::Command};

use crate::{
    lines::last_line,
    manager::{Manager, Node},
};

/// The number of nodes that get the image at the same time.
const AT_ONCE: usize = 4;

/// Loads the manager's image on some nodes, and prints a line for each. Returns true if all have it.
pub(super) async fn copy(
    manager: &Manager,
    image: &str,
    nodes: &[&Node],
    user: &str,
    timeout: Duration,
) -> Result<bool> {
    let packed = manager.engine.save_image(image).await?;
    let copies = stream::iter(nodes).map(async |node| {
        let silent =
            |_| anyhow!("not done after {} s; --timeout gives more time", timeout.as_secs());
        let loaded = tokio::time::timeout(timeout, load(node, user, &packed)).await;
        match loaded.map_err(silent).flatten() {
            Ok(()) => {
                node.say("got the image over ssh");
                true
            }
            Err(error) => {
                node.say(&format!("did not get the image over ssh: {error:#}"));
                false
            }
        }
    });
    let copied: Vec<bool> = copies.buffer_unordered(AT_ONCE).collect().await;
    Ok(!copied.contains(&false))
}

/// Returns the command by which the operator copies the image to a node.
pub(super) fn command(image: &str, node: &Node, user: &str) -> String {
    let user = if user.is_empty() { String::new() } else { format!("{user}@") };
    let host = node.address.map_or_else(|| "NODE".to_owned(), |ip| ip.to_string());
    format!("docker save {image} | ssh {user}{host} docker load")
}

async fn load(node: &Node, user: &str, packed: &[u8]) -> Result<()> {
    let address = node.address.context("the Swarm does not know the node's address")?;
    let mut ssh = Command::new("ssh");
    // Several nodes would ask their questions at once.
    ssh.args(["-o", "BatchMode=yes", "-o", "ConnectTimeout=10"]);
    if !user.is_empty() {
        ssh.args(["-l", user]);
    }
    ssh.arg(address.to_string()).arg("docker load");
    ssh.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = ssh.spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => anyhow!("ssh is not installed here"),
        _ => anyhow!("cannot start ssh: {error}"),
    })?;
    let mut input = child.stdin.take().context("ssh has no input")?;
    // If ssh ends early, its message says more than the broken pipe.
    let send = async move { drop(input.write_all(packed).await) };
    let ((), output) = tokio::join!(send, child.wait_with_output());
    let output = output?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{} ({})",
        last_line(&said).unwrap_or("ssh has failed"),
        output.status
    );
    Ok(())
}
