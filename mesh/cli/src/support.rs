//! Collects the facts for a bug report in a tar file.

mod redact;

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use portolan_api::Joining;
use portolan_command::{client::Client, failure::Failure, output::print};
use portolan_gossip::Keyring;
use serde_json::Value;

use crate::args::SupportArgs;
use redact::Redactor;

/// The answers of the admin API, by file name.
const VIEWS: [(&str, &str); 15] = [
    ("version", "/v1/version"),
    ("config", "/v1/config"),
    ("status", "/v1/status"),
    ("problems", "/v1/problems"),
    ("nodes", "/v1/nodes"),
    ("networks", "/v1/networks"),
    ("services", "/v1/services"),
    ("tasks", "/v1/tasks"),
    ("addresses", "/v1/addresses"),
    ("flows", "/v1/flows?limit=1000"),
    ("keys", "/v1/keys"),
    ("identity", "/v1/identity"),
    ("verify", "/v1/verify"),
    ("netcheck", "/v1/netcheck"),
    ("encryption", "/v1/encryption"),
];
/// Files that describe the machine.
const FILES: [(&str, &str); 2] =
    [("kernel.txt", "/proc/version"), ("os-release.txt", "/etc/os-release")];
/// The agent's log under systemd.
const LOG: [&str; 6] =
    ["journalctl", "--unit=portolan", "--lines=10000", "--no-pager", "-o", "short-iso"];

/// Writes the file, and prints its path.
pub(crate) async fn support(client: &Client, args: SupportArgs) -> Result<(), Failure> {
    // Without an agent, the machine and the log can still show why.
    let joining: Option<Joining> = client.get("/v1/join").await.ok();
    let redactor = Redactor::new(joining.map(|joining| secrets(&joining)).unwrap_or_default());
    let mut files = Vec::new();
    for (name, path) in VIEWS {
        files.push(match client.get::<Value>(path).await {
            Ok(answer) => (format!("{name}.json"), format!("{answer:#}\n")),
            Err(error) => (format!("{name}.error.txt"), format!("{error}\n")),
        });
    }
    for (name, path) in FILES {
        let text =
            std::fs::read_to_string(path).unwrap_or_else(|error| format!("{path}: {error}\n"));
        files.push((name.to_owned(), text));
    }
    files.push(("log.txt".to_owned(), log()));
    let path = args.file.unwrap_or_else(|| PathBuf::from("portolan-support.tar"));
    let written = write(&path, &files, &redactor);
    written.map_err(|error| Failure::failed(format!("{}: {error}", path.display())))?;
    print(&format!(
        "{}\nThe file contains addresses and names from your cluster, but no keys. Review it before publishing\n",
        path.display()
    ))
}

/// Returns the gossip keys, in every form in which the key file may have them.
fn secrets(joining: &Joining) -> Vec<String> {
    let Some(file) = &joining.key_file else { return Vec::new() };
    let written = std::fs::read_to_string(file).unwrap_or_default();
    let revealed = Keyring::load(file).map(|ring| ring.reveal()).unwrap_or_default();
    let lines = written.lines().chain(revealed.lines());
    lines.map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect()
}

fn log() -> String {
    let [program, args @ ..] = LOG;
    match Command::new(program).args(args).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into(),
        Ok(output) => format!(
            "{program} failed ({}): {}\n",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ),
        Err(error) => format!("{program}: {error}; attach the agent's log manually\n"),
    }
}

fn write(path: &Path, files: &[(String, String)], redactor: &Redactor) -> io::Result<()> {
    // Only this user can read the file.
    let open = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut archive = tar::Builder::new(open?);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    for (name, text) in files {
        let text = redactor.redact(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.as_secs());
        archive.append_data(&mut header, format!("portolan-support/{name}"), text.as_bytes())?;
    }
    archive.into_inner().and_then(|file: File| file.sync_all())
}
