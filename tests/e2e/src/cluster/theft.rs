//! A stolen node.

use std::fs;

use anyhow::Result;
use serde_json::{Value, json};

use super::Cluster;

impl Cluster {
    /// Starts a worker's agent again so that it ignores any restriction of workers, as a changed program would.
    pub fn steal(&mut self, node: usize) -> Result<()> {
        self.kill_agent(node)?;
        let path = self.file(node, "state/identity.json");
        let mut identity: Value = serde_json::from_slice(&fs::read(&path)?)?;
        identity["membership"]["restriction"] = json!({"number": u64::MAX, "is_on": false});
        fs::write(path, identity.to_string())?;
        self.start_agent(node)?;
        self.wait_ready()
    }
}
