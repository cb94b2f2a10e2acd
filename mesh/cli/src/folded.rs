//! The tables of `portolan explain`, in which equal rows are folded into one.

use std::collections::BTreeMap;

use portolan_api::{NodeService, TaskRow};
use portolan_command::table::{Table, count, natural_key, shorten};

use crate::status;

/// The most ports of a node to show. Ports with a problem come first.
const MAX_PORTS: usize = 15;
/// The most healthy tasks that get a row each.
const MAX_TASKS: usize = 5;
/// The most names in a cell.
const MAX_NAMES: usize = 4;

pub(crate) fn tasks(tasks: &[TaskRow]) -> String {
    let mut groups = BTreeMap::<_, Vec<&TaskRow>>::new();
    for task in tasks {
        groups.entry((&task.state, &task.reason)).or_default().push(task);
    }
    let mut table = Table::new(["TASK", "NODE", "STATE", "REASON"]);
    for ((state, reason), tasks) in groups {
        if state == "healthy" && tasks.len() > MAX_TASKS {
            let nodes = names(tasks.iter().map(|task| task.node.as_str()).collect());
            table.row([count(tasks.len(), "task"), nodes, state.clone(), reason.clone()]);
            continue;
        }
        for task in tasks {
            table.row([&task.name, &task.node, state, reason].map(Clone::clone));
        }
    }
    table.sorted().render()
}

/// `is_published` is true if the service publishes a port, so that a node without one does not serve it.
pub(crate) fn ports(nodes: &[NodeService], is_published: bool) -> String {
    let mut groups = BTreeMap::<[String; 4], Vec<&str>>::new();
    for node in nodes {
        let mut ports: Vec<_> = node.ports.iter().collect();
        ports.sort_by_key(|port| port.problem.is_none());
        let rows = ports.into_iter().take(MAX_PORTS).map(|port| {
            [
                port.frontend.clone(),
                port.active.to_string(),
                if status::is_served(port) {
                    status::plane(port)
                } else {
                    status::NOT_SERVED.to_owned()
                },
                port.problem.clone().unwrap_or_default(),
            ]
        });
        let plane = if node.is_silent { "unknown" } else { status::NOT_SERVED };
        let unserved =
            (is_published && node.ports.is_empty()).then(|| ["", "", plane, ""].map(str::to_owned));
        for row in rows.chain(unserved) {
            groups.entry(row).or_default().push(&node.node);
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_cached_key(|([port, ..], _)| natural_key(port));
    let mut table = Table::new(["NODE", "PORT", "TASKS", "SERVED BY", "PROBLEM"]);
    for ([port, tasks, plane, problem], group) in groups {
        let is_all = group.len() == nodes.len() && group.len() > MAX_NAMES;
        let group = if is_all { format!("{} nodes", nodes.len()) } else { names(group) };
        table.row([group, port, tasks, plane, problem]);
    }
    table.render()
}

pub(crate) fn names(mut nodes: Vec<&str>) -> String {
    nodes.sort_by_cached_key(|node| natural_key(node));
    nodes.dedup();
    shorten(&nodes, MAX_NAMES)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn rows(table: &str) -> Vec<String> {
        table
            .lines()
            .skip(1)
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn fifty_nodes_share_a_row_unless_one_differs() {
        let port = |name| json!({"frontend": name, "service": "web", "active": 2, "draining": 0, "plane": "ebpf"});
        let node = |n| json!({"node": format!("n{n}"), "ports": [port("*:80/tcp"), port("*:443/tcp")], "problems": []});
        let mut nodes: Vec<NodeService> = from_value((1..=50).map(node).collect()).unwrap();
        nodes[39].ports[1].problem = Some("held".into());
        assert_eq!(
            rows(&ports(&nodes, true)),
            [
                "50 nodes *:80/tcp 2 ebpf",
                "n1, n2, n3, n4, +45 more *:443/tcp 2 ebpf",
                "n40 *:443/tcp 2 ebpf held"
            ]
        );
    }

    #[test]
    fn an_unhealthy_task_keeps_its_row() {
        let task = |n| {
            json!({
                "id": "", "name": format!("web.{n}"), "service": "web", "slot": n, "node": format!("n{}", n % 2),
                "state": if n == 7 { "unhealthy" } else { "healthy" }, "reason": "", "weight": 1, "endpoints": [],
            })
        };
        let all: Vec<TaskRow> = from_value((1..=50).map(task).collect()).unwrap();
        assert_eq!(rows(&tasks(&all)), ["49 tasks n0, n1 healthy", "web.7 n1 unhealthy"]);
    }
}
