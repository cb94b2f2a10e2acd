//! Copies an image to other nodes over ssh.

use std::{
    io,
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tokio::{io::AsyncWriteExt, process::Command, sync::OnceCell};

use crate::{
    image::{self, Image},
    lines::last_line,
    manager::{Manager, Node},
};

/// The number of nodes that ssh talks to at the same time.
const AT_ONCE: usize = 4;
/// The exit code of ssh for a failure of its own. Any other code is that of the remote command.
const SSH_FAILED: i32 = 255;

/// Loads the manager's image on those nodes whose Docker does not report the same build, and prints a line for each.
/// Returns the nodes for which that has failed.
pub(super) async fn copy<'a>(
    manager: &Manager,
    image: &Image,
    nodes: &[&'a Node],
    user: &str,
    timeout: Duration,
) -> Result<Vec<&'a Node>> {
    // Usually either all nodes lack the image, or none does.
    let packed = OnceCell::new();
    let copies = stream::iter(nodes).map(async |node| {
        let login = Login { node, user, timeout };
        let loaded = match login.build(&image.name).await {
            Ok(build) if build == image.build => return Ok(None),
            Ok(_) => {
                let packed = packed.get_or_try_init(|| manager.engine.save_image(&image.name));
                login.load(packed.await?).await
            }
            Err(error) => Err(error),
        };
        match &loaded {
            Ok(()) => node.say("received the image over ssh"),
            Err(error) => node.say(&format!("failed to receive the image over ssh: {error:#}")),
        }
        anyhow::Ok(loaded.is_err().then_some(*node))
    });
    let failed: Vec<Option<&Node>> = copies.buffered(AT_ONCE).try_collect().await?;
    Ok(failed.into_iter().flatten().collect())
}

/// Returns the command by which the operator copies the image to a node.
pub(super) fn command(image: &str, node: &Node, user: &str) -> String {
    let user = if user.is_empty() { String::new() } else { format!("{user}@") };
    let host = node.address.map_or_else(|| "NODE".to_owned(), |ip| ip.to_string());
    format!("docker save {image} | ssh {user}{host} docker load")
}

/// The way to run commands on a node.
struct Login<'a> {
    node: &'a Node,
    /// Empty for the user that ssh is configured with.
    user: &'a str,
    timeout: Duration,
}

impl Login<'_> {
    /// Returns the build of the node's image with this name, or `None` if its Docker shows none.
    async fn build(&self, name: &str) -> Result<Option<String>> {
        // The manager's engine has accepted the name, so it has no quote.
        let output = self.run(&format!("docker image inspect '{name}'"), &[]).await?;
        ensure!(output.status.code() != Some(SSH_FAILED), "{}", failure(&output));
        // If Docker has failed for another reason, `docker load` reports it.
        let images: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Ok(images.first().map(image::build))
    }

    async fn load(&self, packed: &[u8]) -> Result<()> {
        let output = self.run("docker load", packed).await?;
        ensure!(output.status.success(), "{}", failure(&output));
        Ok(())
    }

    async fn run(&self, command: &str, input: &[u8]) -> Result<Output> {
        let address = self.node.address.context("the Swarm does not know the node's address")?;
        let mut ssh = Command::new("ssh");
        // Several nodes would ask their questions at once.
        ssh.args(["-o", "BatchMode=yes", "-o", "ConnectTimeout=10"]);
        if !self.user.is_empty() {
            ssh.args(["-l", self.user]);
        }
        ssh.arg(address.to_string()).arg(command);
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = ssh.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => anyhow!("ssh is not installed here"),
            _ => anyhow!("cannot start ssh: {error}"),
        })?;
        let mut stdin = child.stdin.take().context("cannot open ssh's stdin")?;
        // If ssh ends early, its message says more than the broken pipe.
        let send = async move { drop(stdin.write_all(input).await) };
        let exchange = async { tokio::join!(send, child.wait_with_output()).1 };
        match tokio::time::timeout(self.timeout, exchange).await {
            Ok(output) => Ok(output?),
            Err(_) => {
                bail!(
                    "timed out after {} s; increase --timeout to wait longer",
                    self.timeout.as_secs()
                )
            }
        }
    }
}

fn failure(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    format!("{} ({})", last_line(&said).unwrap_or("ssh failed"), output.status)
}
