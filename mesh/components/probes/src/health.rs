//! Health checks of this node's tasks. A task is probed at an interval. It becomes healthy after
//! `rise` successes and unhealthy after `fall` failures. A container without any health check is
//! probed until it accepts connections.

mod probe;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use portolan_model::{
    HealthCheck, HealthProbe, INGRESS_NETWORK, Protocol, ProxyProtocol, Service, TaskId,
};
use portolan_node::{Node, state::LocalTask};
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use crate::half_open::{self, Reply, Syn};
use probe::probe;

/// The wait before another SYN to a task that has not accepted one.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Target {
    address: IpAddr,
    question: Question,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Question {
    /// Probes the task's health at an interval.
    Healthy {
        port: u16,
        check: HealthCheck,
        /// The version of the PROXY header that the task expects before the request.
        proxy_protocol: Option<ProxyProtocol>,
    },
    /// Tries these ports until one accepts connections.
    Listening(Vec<u16>),
}

/// The health of a task. An error has the reason of the last probe.
pub type Outcome = Result<(), String>;

/// The running checks.
#[derive(Debug)]
pub struct HealthChecks {
    running: BTreeMap<TaskId, (Target, AbortHandle)>,
    /// Owns the tasks of the checks, so that they end when this is dropped.
    checks: JoinSet<()>,
    failures: BTreeMap<TaskId, String>,
    report: mpsc::Sender<(TaskId, Outcome)>,
    found: mpsc::Receiver<(TaskId, Outcome)>,
}

impl Default for HealthChecks {
    /// Creates the set without any checks.
    fn default() -> Self {
        let (report, found) = mpsc::channel(64);
        Self {
            running: BTreeMap::new(),
            checks: JoinSet::new(),
            failures: BTreeMap::new(),
            report,
            found,
        }
    }
}

impl HealthChecks {
    /// Starts and stops checks, so that exactly the tasks that need one are checked: those whose
    /// service has a health check, and those without any other sign that they are ready.
    pub fn set(&mut self, node: &Node) {
        let tasks = node.state().tasks.values();
        // Before the task is attached, a failure would say nothing about its health.
        let attached = tasks.filter(|task| node.is_attached(&task.id));
        let wanted: BTreeMap<TaskId, Target> =
            attached.filter_map(|task| Some((task.id.clone(), target(node, task)?))).collect();
        self.running.retain(|id, (target, check)| {
            let stays = wanted.get(id) == Some(target);
            if !stays {
                check.abort();
            }
            stays
        });
        self.failures.retain(|id, _| self.running.contains_key(id));
        for (id, target) in wanted {
            if !self.running.contains_key(&id) {
                let found = self.report.clone();
                let check = self.checks.spawn(ask(id.clone(), target.clone(), found));
                self.running.insert(id, (target, check));
            }
        }
        while self.checks.try_join_next().is_some() {}
    }

    /// Returns the next change of a task's health, or of the reason why it fails.
    pub async fn next(&mut self) -> (TaskId, Outcome) {
        // The channel never closes, because `self` holds a sender.
        let Some((id, outcome)) = self.found.recv().await else {
            return std::future::pending().await;
        };
        match &outcome {
            Ok(()) => self.failures.remove(&id),
            Err(reason) => self.failures.insert(id.clone(), reason.clone()),
        };
        (id, outcome)
    }

    /// Returns the reason why a task is unhealthy, for the user.
    pub fn failure(&self, id: &TaskId) -> Option<String> {
        self.failures.get(id).map(|reason| format!("failing its health check at {reason}"))
    }
}

fn target(node: &Node, task: &LocalTask) -> Option<Target> {
    let service = &node.snapshot().services.get(task.service.as_ref()?)?.service;
    let mut endpoints = task.endpoints.iter();
    let endpoint = endpoints
        .find(|e| e.network.as_str() == INGRESS_NETWORK)
        .or_else(|| task.endpoints.first())?;
    let question = match node.health_check(task) {
        Some(check) => {
            let service =
                Service { ports: node.ports_of(task).collect(), ..Service::clone(service) };
            Question::Healthy {
                port: port(&service, &check.probe)?,
                proxy_protocol: proxy_protocol(&service, &check.probe),
                check: check.clone(),
            }
        }
        None => {
            Question::Listening(Some(node.awaited_ports(task)).filter(|ports| !ports.is_empty())?)
        }
    };
    Some(Target { address: endpoint.ip, question })
}

/// Returns the port to probe: the probe's own, or the first TCP port that the service publishes.
fn port(service: &Service, probe: &HealthProbe) -> Option<u16> {
    let (HealthProbe::Tcp { port } | HealthProbe::Http { port, .. }) = probe;
    match port {
        0 => service.ports.iter().find(|p| p.protocol == Protocol::Tcp).map(|p| p.target),
        port => Some(*port),
    }
}

/// Returns the PROXY protocol version of the probed port. A port that gets no traffic of the
/// service, such as one for health checks only, does not use the PROXY protocol.
fn proxy_protocol(service: &Service, probe: &HealthProbe) -> Option<ProxyProtocol> {
    let asked = port(service, probe)?;
    let mut ports = service.ports.iter();
    let served = ports.any(|p| {
        p.protocol == Protocol::Tcp && (p.target..p.target.saturating_add(p.count)).contains(&asked)
    });
    service.proxy_protocol.filter(|_| served)
}

/// Probes one task and reports each change. Ends when the task is removed, or after the first
/// accepted SYN if it only has to listen.
async fn ask(id: TaskId, target: Target, found: mpsc::Sender<(TaskId, Outcome)>) {
    match target.question {
        Question::Healthy { port, check, proxy_protocol } => {
            let address = SocketAddr::new(target.address, port);
            watch(id, address, check, proxy_protocol, found).await;
        }
        Question::Listening(ports) => {
            while !accepts(target.address, &ports).await {
                tokio::time::sleep(CONNECT_RETRY_INTERVAL).await;
            }
            // The runner may have ended and then needs no report.
            drop(found.send((id, Ok(()))).await);
        }
    }
}

/// Completes no handshake, because some servers exit after their first client. If this node cannot send the SYNs, the task
/// counts as ready, as it would with Docker.
async fn accepts(address: IpAddr, ports: &[u16]) -> bool {
    let syn = |port: &u16| Syn { to: SocketAddr::new(address, *port), task: None };
    let replies = half_open::send(&ports.iter().map(syn).collect::<Vec<_>>()).await;
    replies.contains(&Reply::Accepted) || replies.iter().all(|reply| *reply == Reply::Unsent)
}

async fn watch(
    id: TaskId,
    address: SocketAddr,
    check: HealthCheck,
    proxy_protocol: Option<ProxyProtocol>,
    found: mpsc::Sender<(TaskId, Outcome)>,
) {
    let interval = Duration::from_millis(u64::from(check.interval_ms.max(10)));
    let patience = Duration::from_millis(u64::from(check.timeout_ms.max(1)));
    let (mut reported, mut run) = (None, (false, 0_u8));
    let mut at = Instant::now();
    loop {
        let (outcome, rest) = probe(address, &check.probe, proxy_protocol, patience).await;
        let passed = outcome.is_ok();
        run = if run.0 == passed { (passed, run.1.saturating_add(1)) } else { (passed, 1) };
        let enough = if passed { check.rise } else { check.fall };
        if run.1 >= enough.max(1) && reported.as_ref() != Some(&outcome) {
            reported = Some(outcome.clone());
            if found.send((id.clone(), outcome)).await.is_err() {
                return;
            }
        }
        at = (at + interval).max(Instant::now());
        rest.drain(at.min(Instant::now() + patience)).await;
        tokio::time::sleep_until(at).await;
    }
}

#[cfg(test)]
mod tests {
    use portolan_model::PublishedPort;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_task_is_healthy_after_rise_and_not_after_fall() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let check = HealthCheck {
            probe: HealthProbe::Http {
                port: address.port(),
                path: "/".into(),
                status: 200,
                host: None,
            },
            interval_ms: 10,
            timeout_ms: 500,
            rise: 2,
            fall: 3,
        };
        let (found, mut news) = mpsc::channel(8);
        let id: TaskId = "t1".parse().unwrap();
        let mut checks = JoinSet::new();
        checks.spawn(watch(id.clone(), address, check, None, found));
        let mut asked = 0;
        let mut answer = async |text: &str| {
            let (mut stream, _) = listener.accept().await.unwrap();
            asked += 1;
            let mut request = [0; 256];
            let n = stream.read(&mut request).await.unwrap();
            assert!(request[..n].starts_with(b"GET / HTTP/1.1\r\n"));
            stream.write_all(text.as_bytes()).await.unwrap();
        };
        answer("HTTP/1.1 200 OK\r\n\r\n").await;
        answer("HTTP/1.1 200 OK\r\n\r\n").await;
        assert_eq!(news.recv().await, Some((id.clone(), Ok(()))));
        for _ in 0..2 {
            answer("HTTP/1.1 500 No\r\n\r\n").await;
        }
        answer("HTTP/1.1 200 OK\r\n\r\n").await;
        for _ in 0..3 {
            answer("HTTP/1.1 500 No\r\n\r\n").await;
        }
        assert!(news.recv().await.unwrap().1.unwrap_err().ends_with("returned status 500"));
        assert_eq!(asked, 8);
    }

    #[tokio::test]
    async fn a_port_that_expects_the_proxy_protocol_is_told_of_no_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let check = HealthCheck {
            probe: HealthProbe::Http {
                port: address.port(),
                path: "/".into(),
                status: 200,
                host: None,
            },
            interval_ms: 10,
            timeout_ms: 500,
            rise: 1,
            fall: 1,
        };
        let mut service = Service::new("web".parse().unwrap());
        service.proxy_protocol = Some(ProxyProtocol::V2);
        assert_eq!(proxy_protocol(&service, &check.probe), None);
        service.ports = vec![PublishedPort::new(8080, address.port(), Protocol::Tcp)];
        for (version, header) in [
            (ProxyProtocol::V1, &b"PROXY UNKNOWN\r\nGET /"[..]),
            (ProxyProtocol::V2, b"\x0D\x0A\x0D\x0A\x00\x0D\x0AQUIT\x0A\x20\x00\x00\x00GET /"),
        ] {
            service.proxy_protocol = Some(version);
            let expected = proxy_protocol(&service, &check.probe);
            let task = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut begin = vec![0; header.len()];
                stream.read_exact(&mut begin).await.unwrap();
                assert_eq!(begin, header);
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            };
            let asked = probe(address, &check.probe, expected, Duration::from_secs(30));
            let ((outcome, _), ()) = tokio::join!(asked, task);
            outcome.unwrap();
        }
    }
}
