//! The state directories that released versions wrote. `stored/RELEASE` has one of each, and the services that the
//! release listed with it. From 5d6d6446 on, it also has the identities, and the state of a second member. From
//! 3b041830 on, it has bans and remembered rules.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, rows};
use serde_json::Value;

/// Returns true if `new` has everything that `old` has.
fn contains(new: &Value, old: &Value) -> bool {
    match old {
        Value::Object(fields) => fields.iter().all(|(name, old)| contains(&new[name], old)),
        Value::Array(items) => items.iter().enumerate().all(|(at, old)| contains(&new[at], old)),
        _ => new == old,
    }
}

fn read(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

#[test]
fn the_state_of_each_release_opens_whole() -> Result<()> {
    for (release, has_identities) in [
        ("027e98c", false),
        ("a160b14", false),
        ("5d6d6446", true),
        ("c872df73", true),
        ("3b041830", true),
    ] {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored").join(release);
        let states = &["state", "state-of-n2"][..=usize::from(has_identities)];
        let options = Options { shared_key: !has_identities, ..Options::nodes(states.len()) };
        let mut cluster = Cluster::prepare("stored", options)?;
        for (node, name) in states.iter().enumerate() {
            let (from, to) = (stored.join(name), cluster.file(node, "state"));
            cluster.node(node).run([
                "cp".as_ref(),
                "-r".as_ref(),
                from.as_os_str(),
                to.as_os_str(),
            ])?;
            // The releases write a key in Base64.
            cluster.write_key(node, &format!("{}a2s=", "a2tr".repeat(10)))?;
            cluster.start_agent(node)?;
        }
        let state = cluster.file(0, "state");
        cluster.wait_ready()?;
        if has_identities {
            keeps_its_identities(&cluster, &stored)?;
        }
        let (before, now) = (read(&stored.join("services.json"))?, cluster.json(0, &["services"])?);
        for (at, field) in [0, 1].into_iter().flat_map(|at| {
            ["name", "ports", "vips", "tasks", "spec_version"].map(|field| (at, field))
        }) {
            ensure!(
                !before[at][field].is_null() && now[at][field] == before[at][field],
                "{release}: {field}: {now:#}"
            );
        }
        if stored.join("bans.json").exists() {
            keeps_its_bans_and_rules(&cluster, &stored)?;
        }
        // This answers once the agent has saved its state.
        cluster.cli(0, &["node", "activate"])?;
        let (before, now) =
            (read(&stored.join("state/node.json"))?, read(&state.join("node.json"))?);
        for part in ["networks", "slices", "tasks"] {
            ensure!(contains(&now[part], &before[part]), "{release}: {part}: {:#}", now[part]);
        }
        for service in ["shop_web", "shop_db"] {
            ensure!(
                contains(&now["services"][service], &before["services"][service]),
                "{release}: {now:#}"
            );
        }
    }
    Ok(())
}

/// Checks that two members without a token know each other by their old keys, and that a signer can still sign.
fn keeps_its_identities(cluster: &Cluster, stored: &Path) -> Result<()> {
    let before = read(&stored.join("identities.json"))?;
    cluster.wait_for(0, "the stored identities", &["identity"], |now| {
        ["cluster", "accepts_shared_key", "nodes"]
            .iter()
            .all(|part| contains(&now[part], &before[part]))
    })?;
    ensure!(cluster.wait_holder([10, 77, 0, 200].into())? == 1, "the floating address has moved");
    cluster.cli(1, &["node", "demote", "n1"])?;
    cluster.wait_for(0, "the signature of n2", &["identity"], |now| {
        now["nodes"][0]["signer"] == false
    })?;
    let (before, now) = (stored.join("state"), cluster.file(0, "state"));
    let key =
        |state: &Path| anyhow::Ok(read(&state.join("identity.json"))?["membership"]["key"].clone());
    ensure!(!key(&before)?.is_null() && key(&now)? == key(&before)?, "n1 has another key");
    Ok(())
}

/// Checks that both members list the bans of the release, and none that it has lifted or that has ended since.
fn keeps_its_bans_and_rules(cluster: &Cluster, stored: &Path) -> Result<()> {
    let before = read(&stored.join("bans.json"))?;
    for node in 0..2 {
        let now = cluster.json(node, &["bans"])?;
        ensure!(contains(&now, &before) && rows(&now).count() == rows(&before).count(), "{now:#}");
    }
    let before = read(&stored.join("state/rules.json"))?;
    let now = read(&cluster.file(0, "state/rules.json"))?;
    ensure!(
        before["services"]["shop_db"]["rules"].is_object() && contains(&now, &before),
        "{now:#}"
    );
    Ok(())
}
