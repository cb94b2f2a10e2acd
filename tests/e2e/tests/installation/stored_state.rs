//! The state directories that released versions wrote. `stored/RELEASE` has one of each, and the services that the
//! release listed with it.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options};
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
    for release in ["027e98c", "a160b14"] {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored").join(release);
        let mut cluster = Cluster::prepare("stored", Options::nodes(1))?;
        let state = cluster.file(0, "state");
        cluster.node(0).run([
            "cp".as_ref(),
            "-r".as_ref(),
            stored.join("state").as_os_str(),
            state.as_os_str(),
        ])?;
        // Both releases write a key in Base64.
        cluster.write_key(0, &format!("{}a2s=", "a2tr".repeat(10)))?;
        cluster.start_agent(0)?;
        cluster.wait_ready()?;
        let (before, now) = (read(&stored.join("services.json"))?, cluster.json(0, &["services"])?);
        for (at, field) in [0, 1].into_iter().flat_map(|at| {
            ["name", "ports", "vips", "tasks", "spec_version"].map(|field| (at, field))
        }) {
            ensure!(
                !before[at][field].is_null() && now[at][field] == before[at][field],
                "{release}: {field}: {now:#}"
            );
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
