//! Joining with tokens, also by reinstalled and cloned machines.

use std::{fs, os::unix::fs::PermissionsExt as _};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, HTTP_PORT, Options};
use portolan_testbed::{Protocol, http_get};
use serde_json::Value;

use super::{
    WEB, does_not_start, founded, identity_file, join, machines, refuses, restore_disk, token,
    wait_members,
};

const SPENT: &str = "was already used, has expired or was revoked";

#[test]
fn a_token_is_all_that_one_node_needs() -> Result<()> {
    let mut cluster = machines("id-token", 3)?;
    let own = ["--cluster", "blue", "--gossip-port", "7000", "--data-path-port", "4700"];
    cluster.start_agent_with(0, &[&["--new-cluster"], &own[..]].concat())?;
    cluster.wait_node_ready(0)?;
    let printed = cluster.cli(0, &["join-token"])?;
    let line = printed.lines().find_map(|line| line.strip_prefix("  portolan agent "));
    let args: Vec<&str> = line.with_context(|| printed.clone())?.split(' ').collect();
    cluster.start_agent_with(1, &args)?;
    cluster.wait_ready()?;
    cluster.apply(0, WEB)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "web1")?;
    let status = cluster.json(1, &["status"])?;
    ensure!(status["problems"] == serde_json::json!([]), "{status:#}");
    refuses(&cluster, 1, &["join-token"], "run the command on n1")?;

    does_not_start(&mut cluster, 2, &args, SPENT)?;
    let expired = token(&cluster, 0, &["--expires", "1ms"])?;
    does_not_start(&mut cluster, 2, &["--join-token", &expired], SPENT)?;
    let revoked = token(&cluster, 0, &[])?;
    ensure!(cluster.json(0, &["join-token", "--revoke"])?["revoked"] == 1);
    does_not_start(&mut cluster, 2, &["--join-token", &revoked], SPENT)?;
    does_not_start(&mut cluster, 2, &["--join-token", &revoked[..60]], "copy it again")?;
    does_not_start(&mut cluster, 2, &[], "--join-token")?;

    // Later starts need neither the issuer nor the token, and the issuer forgets no token.
    let open = token(&cluster, 0, &[])?;
    for again in [&args[..], &[]] {
        cluster.kill_agent(0)?;
        cluster.kill_agent(1)?;
        cluster.start_agent_with(1, again)?;
        cluster
            .wait_for(1, "the identity", &["identity"], |list| list["nodes"][1]["me"] == true)?;
        cluster.start_agent(0)?;
        cluster.wait_ready()?;
    }
    cluster.reload(1)?;
    does_not_start(&mut cluster, 2, &args, SPENT)?;
    cluster.start_agent_with(2, &["--join-token", &open])?;
    (0..3).try_for_each(|node| wait_members(&cluster, node, "n1 n2 n3"))
}

#[test]
fn a_node_that_accepts_no_connection_joins_and_follows() -> Result<()> {
    let mut cluster = founded("id-out", 3, 2)?;
    let closed = "add table inet home; add chain inet home input { type filter hook input priority 0; }; \
        add rule inet home input tcp dport 7946 drop";
    cluster.node(2).run(["nft", closed])?;
    join(&mut cluster, 2, 0)?;
    cluster.wait_ready()?;
    let removed = cluster.json(0, &["node", "remove", "n2"])?;
    ensure!(removed["unconfirmed"] == serde_json::json!([]), "{removed:#}");
    wait_members(&cluster, 2, "n1 n3")
}

#[test]
fn reinstalled_and_cloned_machines_get_keys_of_their_own() -> Result<()> {
    let mut cluster = founded("id-clone", 3, 2)?;
    let key = |cluster: &Cluster, row: usize| -> Result<Value> {
        Ok(cluster.json(0, &["identity"])?["nodes"][row]["key"].clone())
    };
    let first = key(&cluster, 1)?;
    restore_disk(&cluster, 2, &identity_file(&cluster, 1)?)?;
    cluster.start_agent_with(2, &["--name", "n2"])?;
    cluster.wait_problem(0, "has the same name and cannot join")?;
    cluster.kill_agent(2)?;
    does_not_start(&mut cluster, 2, &[], "belongs to node 'n2'")?;
    join(&mut cluster, 2, 0)?;
    cluster.wait_ready()?;
    ensure!(key(&cluster, 1)? == first && key(&cluster, 2)? != first);

    cluster.kill_agent(1)?;
    fs::remove_dir_all(cluster.file(1, "state"))?;
    let token = token(&cluster, 0, &[])?;
    does_not_start(&mut cluster, 1, &["--join-token", &token], "`portolan node remove n2`")?;
    cluster.cli(0, &["node", "remove", "n2"])?;
    // The refusal has not used up the token.
    cluster.start_agent_with(1, &["--join-token", &token])?;
    (0..3).try_for_each(|node| wait_members(&cluster, node, "n1 n2 n3"))?;
    ensure!(key(&cluster, 1)? != first);
    Ok(())
}

#[test]
fn secrets_are_in_no_log_page_or_support_file() -> Result<()> {
    let options = Options { shared_key: false, ..Options::nodes(2) }.args(&["--log", "trace"]);
    let mut cluster = Cluster::prepare("id-secret", options)?;
    cluster.start_agent_with(0, &["--new-cluster"])?;
    cluster.wait_node_ready(0)?;
    let tokens = [token(&cluster, 0, &[])?, join(&mut cluster, 1, 0)?];
    cluster.wait_ready()?;
    // The first 32 characters after the prefix are a part of the token's secret.
    let mut secrets: Vec<String> = tokens.iter().map(|token| token[10..42].to_owned()).collect();
    let mut shown = String::new();
    for node in 0..2 {
        let file = identity_file(&cluster, node)?;
        ensure!(secrets[..2].iter().all(|secret| !file.contains(secret)), "{file}");
        let mode = fs::metadata(cluster.file(node, "state/identity.json"))?.permissions().mode();
        ensure!(mode & 0o777 == 0o600, "{mode:o}");
        let stored: Value = serde_json::from_str(&file)?;
        secrets.push(stored["membership"]["key"].as_str().context("no key")?.to_owned());
        let tar = cluster.file(node, "support.tar").display().to_string();
        cluster.cli(node, &["support", &tar])?;
        shown += &String::from_utf8_lossy(&fs::read(tar)?);
        shown += &cluster.agent(node)?.log_text()?;
        for page in ["", "metrics"] {
            shown += &http_get(
                &cluster.client,
                &format!("{}/{page}", cluster.node(node).at(HTTP_PORT)),
            )?
            .body;
        }
    }
    // The configuration shows that there is a token, and a field without content in place of its bytes.
    for part in ["admitted_by", "secret: ", "portolan_identity_required 1", "has been admitted"] {
        ensure!(shown.contains(part), "{part} is missing");
    }
    ensure!(!shown.contains("Secret("), "the bytes of a secret are shown");
    for secret in secrets {
        ensure!(!shown.contains(&secret), "{secret} is shown");
    }
    Ok(())
}
