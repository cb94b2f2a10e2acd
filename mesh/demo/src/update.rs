//! An update that stops all tasks of a service before it starts the next ones, and the clients that wait meanwhile.

use std::fmt;

use anyhow::{Context, Result};
use portolan_api::Top;
use portolan_testbed::{Load, LoadOptions};
use serde::Serialize;

use super::{
    cluster::{Cluster, STEP_TIMEOUT},
    plan::WEB_PORT,
    stop::Stop,
};

/// What the clients got.
#[derive(Debug, Clone, Serialize)]
pub(super) struct HeldUpdate {
    requests: usize,
    pub failed: Vec<String>,
    longest_wait_ms: u64,
}

/// Replaces the tasks of `web`, and starts the new ones once `portolan top` shows held clients.
pub(super) fn run(cluster: &mut Cluster, stop: &Stop) -> Result<HeldUpdate> {
    let (load, held) = cluster.replace_tasks("web", |cluster| {
        let first = cluster.agents().first().context("no node")?;
        let options = LoadOptions::per_second(4).patient(STEP_TIMEOUT);
        let load = Load::start(cluster.client(), &first.at(WEB_PORT).to_string(), options)?;
        let held = stop.wait_until(STEP_TIMEOUT, "clients are held", || {
            let top: Top = cluster.call(first, &["top"])?;
            Ok(top.ports.iter().any(|it| it.held > 0).then_some(()))
        });
        anyhow::Ok((load, held))
    })??;
    held?;
    let report = load.stop()?;
    Ok(HeldUpdate {
        requests: report.requests,
        failed: report.failures.into_iter().map(|it| it.error).collect(),
        longest_wait_ms: report.slowest.as_millis() as u64,
    })
}

impl fmt::Display for HeldUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "During the update, web had no tasks. {} clients were held for up to {:.1} s, and {} of them were then served.",
            self.requests,
            self.longest_wait_ms as f64 / 1000.0,
            self.requests - self.failed.len()
        )
    }
}
