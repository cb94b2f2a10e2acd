//! The plan of the demo: its nodes, services and tasks.

/// The published port of the service in ingress mode, TCP and UDP.
pub(super) const WEB_PORT: u16 = 8080;
/// The published port of the service in host mode.
pub(super) const HOST_PORT: u16 = 8081;
/// The port at which each agent serves metrics and its status page.
pub(super) const STATUS_PORT: u16 = 7947;
/// The port at which a task answers.
pub(super) const TARGET_PORT: u16 = 80;

/// The stack file. It has no stack name, so that the services have short names.
pub(super) const STACK: &str = "\
services:
  web:
    ports:
      - 8080:80/tcp
      - 8080:80/udp
    x-portolan:
      hold: 1m
      drain: 1s
      health: { http: /, interval: 500ms, rise: 1 }
  host-web:
    ports:
      - { published: 8081, target: 80, protocol: tcp, mode: host }
    x-portolan:
      from: none
      drain: 1s
      health: { http: /, interval: 500ms, rise: 1 }
";

/// A task to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlannedTask {
    /// The host name with which it answers. It is also the label of its namespace.
    pub label: String,
    pub service: &'static str,
    pub slot: u32,
    /// The name of its node.
    pub node: String,
}

/// The cluster that the demo shows.
#[derive(Debug)]
pub(super) struct Plan {
    /// The names of the nodes, in order.
    pub nodes: Vec<String>,
    pub tasks: Vec<PlannedTask>,
}

impl Plan {
    /// Creates the plan. The tasks run on the second and third node, so that the first node must
    /// forward all requests. With fewer nodes, they run on the last one.
    pub(super) fn new(nodes: u8) -> Self {
        let name = |number: u8| format!("n{}", number.min(nodes));
        let task = |service, slot, node| PlannedTask {
            label: format!("{service}-{slot}"),
            service,
            slot,
            node,
        };
        Self {
            nodes: (1..=nodes).map(name).collect(),
            tasks: vec![
                task("web", 1, name(2)),
                task("web", 2, name(3)),
                task("host-web", 1, name(3)),
            ],
        }
    }

    /// Returns the tasks that answer at [`WEB_PORT`].
    pub(super) fn web_tasks(&self) -> impl Iterator<Item = &PlannedTask> {
        self.tasks.iter().filter(|task| task.service == "web")
    }

    /// Returns the task that answers at [`HOST_PORT`] of a node, if there should be one.
    pub(super) fn host_task(&self, node: &str) -> Option<&PlannedTask> {
        self.tasks.iter().find(|task| task.service == "host-web" && task.node == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes_of_tasks(nodes: u8) -> Vec<String> {
        Plan::new(nodes).tasks.into_iter().map(|task| task.node).collect()
    }

    #[test]
    fn the_first_node_runs_no_task_unless_it_is_the_only_one() {
        assert_eq!(nodes_of_tasks(1), ["n1", "n1", "n1"]);
        assert_eq!(nodes_of_tasks(2), ["n2", "n2", "n2"]);
        assert_eq!(nodes_of_tasks(20), ["n2", "n3", "n3"]);
        assert_eq!(Plan::new(20).nodes.len(), 20);
    }

    #[test]
    fn the_stack_file_is_valid_and_publishes_what_is_asked() {
        let stack = portolan_provider::parse(STACK, "demo.yml", None).unwrap();
        let published: Vec<_> = stack
            .services
            .iter()
            .flat_map(|service| &service.ports)
            .map(|port| (port.published, port.target))
            .collect();
        let web = (WEB_PORT, TARGET_PORT);
        assert_eq!(published, [web, web, (HOST_PORT, TARGET_PORT)]);
    }
}
