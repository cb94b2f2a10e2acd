//! Checks and loads for published ports.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::Cluster;
use portolan_testbed::{Load, LoadOptions, Namespace, Protocol, Report, http_get, wait_until};

/// The maximum time for Docker to carry out a command.
pub(crate) const DOCKER: Duration = Duration::from_mins(1);
/// A client waits for at least 3 s if its SYN is lost twice (RFC 6298). This limit is a little lower.
pub(crate) const LOST_TWICE: Duration = Duration::from_millis(2900);

/// Checks that all nodes answer at a port, and that this number of tasks takes turns.
pub(crate) fn by_all_nodes(cluster: &Cluster, port: u16, tasks: usize) -> Result<()> {
    (0..cluster.len()).try_for_each(|node| by_node(cluster, node, port, Protocol::Tcp, tasks))
}

/// Returns a node's addresses with this port. On a node with the fast path, this serves the first one, and the relay
/// serves the second one.
fn addresses(cluster: &Cluster, node: usize, port: u16) -> [SocketAddr; 2] {
    let node = cluster.node(node);
    [node.at(port), node.at_v6(port)]
}

/// Waits until this number of tasks take turns at a node's port, on each of its addresses. The first attempts may fail,
/// because the round robin may still contain old tasks, or because Docker is still replacing a task. The tasks need not
/// get equal shares, because a load may take part in the same round robin.
pub(crate) fn by_node(
    cluster: &Cluster,
    node: usize,
    port: u16,
    protocol: Protocol,
    tasks: usize,
) -> Result<()> {
    addresses(cluster, node, port).into_iter().try_for_each(|at| {
        let what = format!("{tasks} tasks take turns at {at}/{protocol}");
        wait_until(DOCKER, what, || {
            let seen = cluster.answers(at, protocol, 3 * tasks)?;
            ensure!(seen.len() == tasks, "seen: {seen:?}");
            Ok(Some(()))
        })
    })
}

/// Scales a service on a manager. If a task changes its state at that moment, the Swarm fails to remove it ("update out of
/// sequence"), and keeps it until the service's next update. So the command is repeated.
pub(crate) fn scale(cluster: &Cluster, manager: usize, service: &str, tasks: usize) -> Result<()> {
    wait_until(DOCKER, format!("the Swarm wants {tasks} tasks of {service}"), || {
        cluster.docker(manager, &format!("service scale -d {service}={tasks}"))?;
        let states = format!("service ps {service} --format {{{{.DesiredState}}}}");
        let states = cluster.docker(manager, &states)?;
        let wanted = states.lines().filter(|state| ["Ready", "Running"].contains(state));
        Ok((wanted.count() == tasks).then_some(()))
    })
}

/// Returns the text of the page that a task serves at `http://ADDRESS/page`.
pub(crate) fn page(from: &Namespace, address: &str) -> Result<String> {
    let answer = http_get(from, &format!("{address}/page"))?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.first_line().trim_start_matches("page: ").to_owned())
}

/// Loads on the same port of several nodes.
pub(crate) struct Loads(Vec<Load>);

impl Loads {
    /// Starts a load for each address of these nodes, which sends this many requests per second for `/page`. The relay's
    /// address gets a quarter of them. At the full rate, requests queue for seconds in a debug build on a busy machine.
    pub(crate) fn start(
        cluster: &Cluster,
        nodes: &[usize],
        port: u16,
        per_second: u32,
    ) -> Result<Self> {
        let rates = [per_second, per_second.div_ceil(4)].map(LoadOptions::per_second);
        let loads = nodes
            .iter()
            .flat_map(|node| addresses(cluster, *node, port).into_iter().zip(rates.clone()));
        let loads = loads.map(|(at, rate)| cluster.load_path(at, "/page", rate));
        Ok(Self(loads.collect::<Result<_>>()?))
    }

    /// Waits until each load has had this many further answers.
    pub(crate) fn answered(&self, more: usize) -> Result<()> {
        let before: Vec<usize> = self.0.iter().map(Load::answers).collect();
        wait_until(DOCKER, format!("{more} answers more"), || {
            let mut both = self.0.iter().zip(&before);
            let enough = both.all(|(load, before)| load.answers() >= before + more);
            Ok(enough.then_some(()))
        })
    }

    /// Returns the time since the start of the last load.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.last().map(Load::elapsed).unwrap_or_default()
    }

    pub(crate) fn stop(self) -> Result<Vec<Report>> {
        self.0.into_iter().map(Load::stop).collect()
    }

    /// Stops the loads and returns their reports. Fails if a request failed.
    pub(crate) fn none_failed(self) -> Result<Vec<Report>> {
        let reports = self.stop()?;
        reports.into_iter().map(Report::without_failures).collect()
    }

    /// Stops the loads and returns their reports. Fails if a request failed that was sent after `time`.
    pub(crate) fn none_failed_from(self, time: Duration) -> Result<Vec<Report>> {
        let reports = self.stop()?;
        for report in &reports {
            ensure!(report.requests > 0, "no request was made");
            let late = report.failures.iter().find(|failure| failure.at > time);
            ensure!(late.is_none(), "failed after {time:?}: {report}");
        }
        Ok(reports)
    }
}
