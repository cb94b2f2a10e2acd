//! Waits for what the agents of a cluster report.

use std::time::Duration;

use anyhow::{Context, Result};
use portolan_testbed::{Process, wait_until};
use serde_json::Value;

use super::{Cluster, PATIENCE};
use crate::Plane;

impl Cluster {
    /// Waits until every agent is ready and all are members.
    pub fn wait_ready(&self) -> Result<()> {
        for node in 0..self.len() {
            if self.members[node].agent.is_some() {
                self.wait_node_ready(node)?;
            }
        }
        let running = self.members.iter().filter(|m| m.agent.is_some()).count();
        for node in (0..self.len()).filter(|i| self.members[*i].agent.is_some()) {
            self.wait_for(node, "all members", &["nodes"], |rows| {
                let alive = rows.as_array().into_iter().flatten();
                alive.filter(|row| row["membership"] == "alive" && row["state"] != "").count()
                    == running
            })?;
        }
        Ok(())
    }

    /// Waits until a node's agent is ready.
    pub fn wait_node_ready(&self, node: usize) -> Result<()> {
        let awaited = self.wait_for(node, "readiness", &["status"], |status| {
            status["waiting_for"].as_array().is_some_and(Vec::is_empty)
        });
        let log = || self.members[node].agent.as_ref().map(Process::log_tail).unwrap_or_default();
        awaited.with_context(log)?;
        Ok(())
    }

    /// Waits until `right` accepts the JSON output of `portolan ARGS` on a node. Returns that output.
    pub fn wait_for(
        &self,
        node: usize,
        what: &str,
        args: &[&str],
        right: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        self.wait_within(PATIENCE, node, what, args, right)
    }

    /// Like [`Cluster::wait_for`], with another deadline.
    pub fn wait_within(
        &self,
        within: Duration,
        node: usize,
        what: &str,
        args: &[&str],
        right: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let mut last = Value::Null;
        let found = wait_until(within, format!("n{}: {what}", node + 1), || {
            last = match self.json(node, args) {
                Ok(value) => value,
                // The agent may not run yet.
                Err(error) => Value::String(format!("{error:#}")),
            };
            Ok(right(&last).then(|| last.clone()))
        });
        found.with_context(|| format!("last seen: {last:#}"))
    }

    /// Waits until a node sees this many healthy tasks of a service, and its published ports lead to them.
    pub fn wait_healthy(&self, node: usize, service: &str, count: usize) -> Result<()> {
        let what = format!("{count} healthy tasks of {service}");
        let rows = self.wait_for(node, &what, &["services"], |rows| {
            let mut rows = rows.as_array().into_iter().flatten();
            rows.any(|row| row["name"] == service && row["healthy"] == count)
        })?;
        // In host mode, or if another process holds the port, a node's port does not lead to all tasks.
        let mut named = rows.as_array().into_iter().flatten();
        let row = named.find(|row| row["name"] == service).context("no such service")?;
        let ports = row["ports"].as_array().into_iter().flatten();
        if ports.filter_map(Value::as_str).any(|port| port.ends_with("(host)")) {
            return Ok(());
        }
        let what = format!("the ports of {service} lead to {count} tasks");
        self.wait_for(node, &what, &["status"], |status| {
            let rows = status["ports"].as_array().into_iter().flatten();
            let mut rows = rows.filter(|row| row["service"] == service && is_published(row));
            rows.all(|row| row["active"] == count || row["problem"].is_string())
        })?;
        Ok(())
    }

    /// Waits until every running node sees this many healthy tasks of a service.
    pub fn wait_healthy_everywhere(&self, service: &str, count: usize) -> Result<()> {
        let running = (0..self.len()).filter(|i| self.members[*i].agent.is_some());
        running.into_iter().try_for_each(|node| self.wait_healthy(node, service, count))
    }

    /// Like [`Cluster::wait_healthy_everywhere`]. Also waits until the fast path, on nodes that have it, serves all
    /// published ports of the service that lead to a task.
    pub fn wait_served(&self, service: &str, count: usize) -> Result<()> {
        self.wait_healthy_everywhere(service, count)?;
        let running = (0..self.len()).filter(|i| self.members[*i].agent.is_some());
        for node in running.filter(|node| self.plane(*node) == Plane::Ebpf) {
            let what = format!("the fast path carries {service}");
            self.wait_for(node, &what, &["status"], |status| {
                let mut rows = status["ports"].as_array().into_iter().flatten();
                rows.all(|row| row["service"] != service || is_carried(row))
            })?;
        }
        Ok(())
    }

    /// Waits until a node's status has a problem with these words, and returns its text.
    pub fn wait_problem(&self, node: usize, words: &str) -> Result<String> {
        let find = |status: &Value| {
            let mut problems = rows(&status["problems"]).filter_map(Value::as_str);
            problems.find(|problem| problem.contains(words)).map(str::to_owned)
        };
        let status = self.wait_for(node, words, &["status"], |status| find(status).is_some())?;
        find(&status).context("no such problem")
    }

    /// Returns a node's errors and warnings, each as its code and its line.
    pub fn findings(&self, node: usize) -> Result<Vec<String>> {
        let status = self.json(node, &["status"])?;
        let lines = rows(&status["findings"]).map(|it| {
            let [code, subject, observed] =
                ["code", "subject", "observed"].map(|key| it[key].as_str().unwrap_or_default());
            format!("{code} {subject}: {observed}")
        });
        Ok(lines.collect())
    }

    /// Waits until a node's agent answers, and its status has no problem.
    pub fn wait_no_problem(&self, node: usize) -> Result<()> {
        let none = |status: &Value| status["problems"].as_array().is_some_and(Vec::is_empty);
        self.wait_for(node, "no problem", &["status"], none).map(drop)
    }
}

/// Returns the items of a JSON array. Any other value has none.
pub fn rows(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns true if a row of `status` describes a published port, not a VIP.
fn is_published(row: &Value) -> bool {
    let at = row["frontend"].as_str().unwrap_or_default();
    at.starts_with("*:") || at.starts_with("10.77.")
}

/// Returns true if the fast path serves the port in a row of `status`, or does not have to. It does not have to serve
/// VIPs, ports without an active task, and ports with a problem, such as one that another process holds.
fn is_carried(row: &Value) -> bool {
    let relayed = row["active"] == 0 || row["problem"].is_string() || !is_published(row);
    row["plane"] == "ebpf" || relayed
}
