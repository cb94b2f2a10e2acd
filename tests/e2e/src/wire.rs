//! Counts the overlay's packets at the switch, where no node can miscount them.

use anyhow::{Context, Result};
use portolan_testbed::Lab;
use serde_json::Value;

const COUNTERS: &str = "table bridge wire { counter clear {}; counter encrypted {}; chain count { \
    type filter hook forward priority 0; udp dport { 4789, 4799 } counter name clear; \
    udp dport 7949 counter name encrypted; }; }";

/// The counters at a lab's switch.
pub struct Wire<'a>(&'a Lab);

impl<'a> Wire<'a> {
    /// Starts counting.
    pub fn watch(lab: &'a Lab) -> Result<Self> {
        lab.switch().run(["nft", COUNTERS])?;
        Ok(Self(lab))
    }

    /// Returns the number of VXLAN packets so far.
    pub fn clear(&self) -> Result<u64> {
        self.packets("clear")
    }

    /// Returns the number of WireGuard packets so far.
    pub fn encrypted(&self) -> Result<u64> {
        self.packets("encrypted")
    }

    fn packets(&self, counter: &str) -> Result<u64> {
        let listed =
            self.0.switch().run(["nft", "-j", "list", "counter", "bridge", "wire", counter])?;
        let listed: Value = serde_json::from_str(&listed.stdout)?;
        listed["nftables"][1]["counter"]["packets"].as_u64().with_context(|| listed.to_string())
    }
}
