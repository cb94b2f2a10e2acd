//! Reads the credentials that `docker login` has stored.

use std::{env, fs, path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context, Result};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE},
};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, process::Command};

use crate::json::text;

/// The name under which Docker stores the credentials of its Hub.
const HUB: &str = "https://index.docker.io/v1/";
/// The time that a credential helper has. It may ask for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_mins(1);

/// Returns the credentials for an image's registry, encoded for the engine's API.
pub(super) async fn of_image(image: &str) -> Result<String> {
    let server = registry(image);
    let home = || PathBuf::from(env::var_os("HOME").unwrap_or_default()).join(".docker");
    let file = env::var_os("DOCKER_CONFIG").map_or_else(home, PathBuf::from).join("config.json");
    let config = fs::read(&file).ok().and_then(|config| serde_json::from_slice(&config).ok());
    let config: Value = config.unwrap_or_default();
    let helper = config.get("credHelpers").and_then(|helpers| helpers.get(server));
    let found = match helper.or_else(|| config.get("credsStore")).and_then(Value::as_str) {
        Some(helper) if !helper.is_empty() => {
            let asked = tokio::time::timeout(HELPER_TIMEOUT, from_helper(helper, server)).await;
            asked.ok().flatten().with_context(|| {
                format!("docker-credential-{helper} returned no credentials for {server}; run `docker login {server}`")
            })?
        }
        _ => from_file(&config, server).with_context(|| {
            format!(
                "{} has no credentials for {server}; run `docker login {server}`, and if this command runs in a container, mount the file with `-v ~/.docker:/docker:ro -e DOCKER_CONFIG=/docker`",
                file.display()
            )
        })?,
    };
    Ok(URL_SAFE.encode(found.to_string()))
}

fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _))
            if host != "docker.io" && (host.contains(['.', ':']) || host == "localhost") =>
        {
            host
        }
        _ => HUB,
    }
}

fn from_file(config: &Value, server: &str) -> Option<Value> {
    let mut entries = config.get("auths")?.as_object()?.iter();
    let (_, entry) = entries.find(|(name, _)| {
        *name == server || name.trim_start_matches("https://").split('/').next() == Some(server)
    })?;
    let pair = String::from_utf8(STANDARD.decode(text(entry, "/auth")).ok()?).ok()?;
    let (user, password) = pair.split_once(':')?;
    Some(json!({
        "username": user,
        "password": password,
        "identitytoken": text(entry, "/identitytoken"),
        "serveraddress": server,
    }))
}

async fn from_helper(helper: &str, server: &str) -> Option<Value> {
    let mut command = Command::new(format!("docker-credential-{helper}"));
    command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().ok()?;
    child.stdin.take()?.write_all(server.as_bytes()).await.ok()?;
    let answer: Value =
        serde_json::from_slice(&child.wait_with_output().await.ok()?.stdout).ok()?;
    Some(match (text(&answer, "/Username"), text(&answer, "/Secret")) {
        ("<token>", token) => json!({"identitytoken": token, "serveraddress": server}),
        (user, password) => {
            json!({"username": user, "password": password, "serveraddress": server})
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_images_own_registry_gets_its_credentials() {
        let config = json!({"auths": {
            "https://example.com/v1/": {"auth": STANDARD.encode("me:a:b")},
            HUB: {"auth": STANDARD.encode("hub:c")},
        }});
        let user = |image| from_file(&config, registry(image)).map(|it| it["username"].clone());
        assert_eq!(user("example.com/portolan:1").unwrap(), "me");
        assert_eq!(user("someone/portolan:1").unwrap(), "hub");
        assert_eq!(user("example.com:5000/portolan:1"), None);
        assert_eq!(from_file(&config, "example.com").unwrap()["password"], "a:b");
    }
}
