//! The state directories that released versions wrote. `stored/RELEASE` has one of each, and the services that the
//! release listed with it. From 5d6d6446 on, it also has the identities, and the state of a second member. From
//! 3b041830 on, it has bans and remembered rules. From 129f0d4d on, it has a journal of bans, block lists, an exemption,
//! a canary, the ports of a container, events, a cordon, and restricted workers.
//! From d89bc84c on, a task has closed ports. From 7a6d972f on, it has an outage, a port that Docker assigned, and the
//! boot unit's files. From a48e3b40 on, it has named allow lists, a port that Docker chose from a range, and second
//! copies of the bans and the boot filter.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, rows};
use portolan_testbed::wait_until;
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

fn directory_of(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("stored").join(release)
}

fn copy_state(cluster: &Cluster, node: usize, from: &Path) -> Result<()> {
    let to = cluster.file(node, "state");
    cluster.node(node).run(["cp".as_ref(), "-r".as_ref(), from.as_os_str(), to.as_os_str()])?;
    Ok(())
}

#[test]
fn the_state_of_each_release_opens_whole() -> Result<()> {
    for (release, has_identities) in [
        ("027e98c", false),
        ("a160b14", false),
        ("5d6d6446", true),
        ("c872df73", true),
        ("3b041830", true),
        ("129f0d4d", true),
        ("d89bc84c", true),
        ("7a6d972f", true),
        ("a48e3b40", true),
    ] {
        let stored = directory_of(release);
        let states = &["state", "state-of-n2"][..=usize::from(has_identities)];
        let options = Options { shared_key: !has_identities, ..Options::nodes(states.len()) };
        let mut cluster = Cluster::prepare("stored", options)?;
        for (node, name) in states.iter().enumerate() {
            copy_state(&cluster, node, &stored.join(name))?;
            // The releases write a key in Base64.
            cluster.write_key(node, &format!("{}a2s=", "a2tr".repeat(10)))?;
            cluster.start_agent(node)?;
        }
        let state = cluster.file(0, "state");
        cluster.wait_ready()?;
        if stored.join("lists.json").exists() {
            // This comes first, because a node forgets the ports of a missing container after a minute.
            keeps_the_ports_of_its_container(&cluster)?;
            keeps_its_lists_and_exemptions(&cluster, &stored)?;
            keeps_its_cordon_and_restriction(&cluster)?;
            keeps_its_events(&cluster, &stored)?;
        }
        if stored.join("allow-lists.json").exists() {
            keeps_its_allow_lists(&cluster, &stored)?;
        }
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
        let mut before = read(&stored.join("state/node.json"))?;
        let now = read(&state.join("node.json"))?;
        // The container is gone, and its task and its service with it.
        if let Some(tasks) = before["tasks"].as_object_mut() {
            tasks.retain(|_, task| task["docker"].is_null());
        }
        for part in ["networks", "slices", "tasks"] {
            ensure!(contains(&now[part], &before[part]), "{release}: {part}: {:#}", now[part]);
        }
        for service in ["shop_web", "shop_web_next", "shop_db"] {
            ensure!(
                contains(&now["services"][service], &before["services"][service]),
                "{release}: {now:#}"
            );
        }
    }
    Ok(())
}

/// A node may boot after its binary is upgraded, and before the new agent has stored a filter.
#[test]
fn the_boot_unit_loads_the_filter_of_a_release() -> Result<()> {
    boot_with_state_of("7a6d972f")?;

    // The entries of a named allow list come from a file of their own.
    let cluster = boot_with_state_of("a48e3b40")?;
    let table = cluster.node(0).run("nft list table inet portolan_docker".split(' '))?.stdout;
    ensure!(table.contains("100.64.8.0/24"), "{table}");
    Ok(())
}

/// Runs the boot unit on a new node, and checks that the filter has the restrictions that every such state has.
fn boot_with_state_of(release: &str) -> Result<Cluster> {
    let cluster = Cluster::prepare("stored-boot", Options::nodes(1))?;
    copy_state(&cluster, 0, &directory_of(release).join("state"))?;
    cluster.cli(0, &["boot", &cluster.file(0, "state").to_string_lossy()])?;

    for (name, entries) in [
        ("portolan_docker", ["8200", "192.0.2.0/24"]),
        ("portolan_bans", ["203.0.113.0/24", "198.51.100.7"]),
        ("portolan_lists", ["198.51.100.128/25", "192.0.2.99"]),
    ] {
        let table = cluster.node(0).run(["nft", "list", "table", "inet", name])?.stdout;
        ensure!(entries.iter().all(|entry| table.contains(entry)), "{release}: {table}");
    }
    Ok(cluster)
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
    if before["nodes"][1]["signer"] == true {
        cluster.cli(1, &["node", "demote", "n1"])?;
        cluster.wait_for(0, "the signature of n2", &["identity"], |now| {
            now["nodes"][0]["signer"] == false
        })?;
    } else {
        cluster.cli(0, &["node", "promote", "n2"])?;
        cluster.wait_for(1, "the signature of n1", &["identity"], |now| {
            now["nodes"][1]["signer"] == true
        })?;
    }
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

/// Checks that the allow list of a container's port holds, although no engine lists the container.
fn keeps_the_ports_of_its_container(cluster: &Cluster) -> Result<()> {
    wait_until(PATIENCE, "the filter has the stored port", || {
        let table =
            cluster.node(0).output("nft list table inet portolan_docker".split(' '))?.stdout;
        ensure!(table.contains("8200") && table.contains("192.0.2.0/24"), "{table}");
        Ok(Some(()))
    })
}

fn keeps_its_lists_and_exemptions(cluster: &Cluster, stored: &Path) -> Result<()> {
    let exemptions = read(&stored.join("exemptions.json"))?;
    let lists = read(&stored.join("lists.json"))?;
    let without_age = |lists: &Value| -> Vec<[Value; 3]> {
        let fields = ["name", "entries", "node"];
        rows(lists).map(|list| fields.map(|field| list[field].clone())).collect()
    };
    for node in 0..2 {
        let now = cluster.json(node, &["bans", "--exempt"])?;
        ensure!(contains(&now, &exemptions), "{now:#}");
        let now = cluster.json(node, &["bans", "--lists"])?;
        ensure!(without_age(&now) == without_age(&lists), "{now:#}");
        // The ledger only names a list. Its entries come from a file of their own.
        for (client, list) in
            [("198.51.100.130", "drop"), ("2001:db8:bad::1", "drop"), ("192.0.2.99", "tor")]
        {
            wait_until(PATIENCE, format!("{client} is on the list {list}"), || {
                let explained = cluster.try_cli(node, &["explain", client])?.stdout;
                Ok(explained.contains(&format!("on the block list {list}")).then_some(()))
            })?;
        }
    }
    Ok(())
}

/// Checks that both members have the release's lists with their entries, and not the list that it removed.
fn keeps_its_allow_lists(cluster: &Cluster, stored: &Path) -> Result<()> {
    let before = read(&stored.join("allow-lists.json"))?;
    let without_age = |listed: &Value| -> Vec<[Value; 3]> {
        let fields = ["name", "entries", "node"];
        rows(&listed["lists"]).map(|list| fields.map(|field| list[field].clone())).collect()
    };
    ensure!(without_age(&before).len() == 2, "{before:#}");

    for node in 0..2 {
        let now = cluster.json(node, &["allow"])?;
        ensure!(without_age(&now) == without_age(&before), "{now:#}");
        cluster.wait_list_problems(node, &[])?;
    }
    Ok(())
}

fn keeps_its_cordon_and_restriction(cluster: &Cluster) -> Result<()> {
    for node in 0..2 {
        cluster.wait_for(node, "only n1 is cordoned", &["nodes"], |nodes| {
            nodes[0]["cordoned"] == true && nodes[1]["cordoned"] == false
        })?;
        let identities = cluster.json(node, &["identity"])?;
        ensure!(identities["restricts_workers"] == true, "{identities:#}");
    }
    let output = cluster.try_cli(1, &["ban", "192.0.2.128/25"])?;
    ensure!(!output.status.success() && output.stderr.contains("manager"), "{output:?}");
    Ok(())
}

/// Checks that the nodes tell each event that the release has listed, with the same witnesses.
fn keeps_its_events(cluster: &Cluster, stored: &Path) -> Result<()> {
    let before = read(&stored.join("events.json"))?;
    let now = cluster.json(0, &["events", "--since", "2020-01-01T00:00:00Z"])?;
    ensure!(
        rows(&before["events"]).count() > 0 && rows(&now["unanswered"]).count() == 0,
        "{now:#}"
    );
    for event in rows(&before["events"]) {
        ensure!(rows(&now["events"]).any(|told| contains(told, event)), "{event} is lost: {now:#}");
    }

    for summary in rows(&before["outages"]) {
        let is_same = |listed: &Value| {
            ["service", "has_ended", "length_ms", "clients"]
                .iter()
                .all(|field| contains(&listed["outage"][field], &summary["outage"][field]))
        };
        ensure!(rows(&now["outages"]).any(is_same), "{summary} is lost: {now:#}");
    }
    Ok(())
}
