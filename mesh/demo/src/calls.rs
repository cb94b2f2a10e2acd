//! A call between two tasks in each direction, of which a rule refuses one, and the map that shows them.

use std::{net::TcpStream, time::Duration};

use anyhow::{Context, Result};
use comfy_table::{Table, presets};
use portolan_api::{ClusterMap, MapRow};
use portolan_testbed::http_get;

use super::{
    cluster::{Cluster, STEP_TIMEOUT, Task},
    plan::TARGET_PORT,
    stop::Stop,
};

/// The time for which the refused call waits.
const PATIENCE: Duration = Duration::from_millis(300);

/// Makes the calls, and returns the map once it has the refusal.
pub(super) fn make(cluster: &Cluster, stop: &Stop) -> Result<Vec<MapRow>> {
    let task = |service| cluster.tasks().iter().find(|it| it.planned.service == service);
    let (web, closed) = task("web").zip(task("host-web")).context("a task is missing")?;
    let address = |task: &Task| {
        let endpoint = task.endpoints.iter().find(|(network, _)| network == "default");
        endpoint.map(|(_, ip)| (*ip, TARGET_PORT).into()).context("a task has no address")
    };
    let (allowed, refused) = (address(web)?, address(closed)?);
    http_get(&closed.namespace, &format!("{allowed}"))?;
    stop.wait_until(STEP_TIMEOUT, "host-web's rule refuses web", || {
        web.namespace.enter(|| Ok(TcpStream::connect_timeout(&refused, PATIENCE).err()))
    })?;
    let first = cluster.agents().first().context("no node")?;
    stop.wait_until(STEP_TIMEOUT, "the map shows the refused call", || {
        let map: ClusterMap = cluster.call(first, &["map"])?;
        Ok(map.rows.iter().any(|row| row.refused > 0).then_some(map.rows))
    })
}

pub(super) fn table(rows: &[MapRow]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["FROM", "TO", "PORT", "CONNECTIONS", "RULES"]);
    for row in rows {
        let rules = if row.refused > 0 { "refused" } else { "" };
        let port = format!("{}/{}", row.port, row.protocol);
        table.add_row([&*row.from, &row.to, &port, &row.connections.to_string(), rules]);
    }
    table
}
