//! The settings that all machines of the benchmarks share.

use std::path::Path;

use anyhow::Result;
use portolan_testbed::{Lab, Namespace};

/// Gives the machines of every path the same settings.
pub(crate) fn prepare(lab: &Lab, machines: &[&Namespace]) -> Result<()> {
    // The lab's bridge stands for a switch, which has no packet filter.
    if Path::new("/proc/sys/net/bridge").exists() {
        lab.switch().set_sysctl("net.bridge.bridge-nf-call-iptables", "0")?;
    }
    for machine in machines {
        // Closed connections would use up the ports of clients and proxies.
        machine.set_sysctl("net.ipv4.tcp_max_tw_buckets", "0")?;
        // As on Ubuntu and Debian 13.
        machine.set_sysctl("net.ipv4.conf.all.rp_filter", "2")?;
    }
    Ok(())
}

/// Runs a script, which ends at its first error.
pub(crate) fn shell(machine: &Namespace, script: &str) -> Result<()> {
    machine.run(["sh", "-ec", script]).map(drop)
}
