//! Counts the answers at a published port by task.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use portolan_testbed::{
    Asked, Load, LoadOptions, Namespace, Process, Protocol, Report, binary, http_get, udp_exchange,
    wait_until,
};

use crate::{Cluster, PATIENCE};

/// The longest wait for an answer when nothing is broken.
const ANSWER: Duration = Duration::from_secs(2);
/// The longest time that a node needs to apply a change that its agent knows, on a machine that also runs other tests.
const TOLD: Duration = Duration::from_secs(5);

/// The text before the task's label in an answer of `portolan whoami`.
const LABEL: &str = "hostname: ";
/// The text before the client's address and port.
const CLIENT: &str = "client: ";

/// The number of answers from each task, by the task's label.
pub type Answers = BTreeMap<String, usize>;

impl Cluster {
    /// Sends a request from the client, on a new connection or from a new port, and returns the label of the task that
    /// answered.
    ///
    /// # Errors
    /// Fails without an answer, or if the task should see the client's own address and saw another one.
    pub fn ask(&self, to: SocketAddr, protocol: Protocol) -> Result<String> {
        self.ask_from(&self.client, to, protocol)
    }

    /// Like [`Cluster::ask`], from any namespace.
    pub fn ask_from(&self, from: &Namespace, to: SocketAddr, protocol: Protocol) -> Result<String> {
        Ok(self.exchange(from, to, protocol)?.1)
    }

    /// Returns the client's address, and the label of the task that has answered.
    fn exchange(
        &self,
        from: &Namespace,
        to: SocketAddr,
        protocol: Protocol,
    ) -> Result<(SocketAddr, String)> {
        let (client, answer) = request(from, to, protocol)?;
        if self.keeps_client_addresses(to) {
            check_client_address(client, &answer)
                .map_err(|error| anyhow!("{to}/{protocol}: {error}"))?;
        }
        Ok((client, label(&answer).to_owned()))
    }

    /// Sends this many requests one after the other, and counts the answers.
    pub fn answers(&self, to: SocketAddr, protocol: Protocol, requests: usize) -> Result<Answers> {
        self.answers_from(&self.client, to, protocol, requests)
    }

    /// Like [`Cluster::answers`], from any namespace.
    pub fn answers_from(
        &self,
        from: &Namespace,
        to: SocketAddr,
        protocol: Protocol,
        requests: usize,
    ) -> Result<Answers> {
        let (mut answers, mut clients) = (Answers::new(), BTreeSet::new());
        // The kernel may choose a source port again. Such a datagram belongs to the earlier flow, and takes no turn.
        let new_flows = (0..2 * requests).map(|_| self.exchange(from, to, protocol)).filter(|it| {
            protocol == Protocol::Tcp || !matches!(it, Ok((client, _)) if !clients.insert(*client))
        });
        for answer in new_flows.take(requests) {
            *answers.entry(answer?.1).or_default() += 1;
        }
        Ok(answers)
    }

    /// Waits until the task with this label answers.
    pub fn answered_by(&self, to: SocketAddr, protocol: Protocol, task: &str) -> Result<()> {
        wait_until(TOLD, format!("{task} answers at {to}/{protocol}"), || {
            let label = self.ask(to, protocol)?;
            ensure!(label == task, "{label} answers");
            Ok(Some(()))
        })
    }

    /// Waits until a new flow takes the gate of the first node, and its task sees the client's address.
    pub fn takes_gate(&self, to: SocketAddr, protocol: Protocol) -> Result<()> {
        wait_until(PATIENCE, format!("{to}/{protocol} is reached through the gate"), || {
            let before = self.counter(0, "gate_flow")?;
            let [client, seen] = addresses_seen(&self.client, to, protocol)?;
            ensure!(client == seen, "the task saw {seen}");
            Ok((self.counter(0, "gate_flow")? > before).then_some(()))
        })
    }

    /// Returns a packet counter of a node's fast path.
    pub fn counter(&self, node: usize, reason: &str) -> Result<u64> {
        Ok(self.fast_path_counters(node)?.get(reason).copied().unwrap_or(0))
    }

    /// Starts a load from the client. A request also fails if the task should see the client's own address and saw
    /// another one.
    pub fn load(&self, to: SocketAddr, options: LoadOptions) -> Result<Load> {
        self.load_path(to, "/", options)
    }

    /// Like [`Cluster::load`], for another path.
    pub fn load_path(&self, to: SocketAddr, path: &str, options: LoadOptions) -> Result<Load> {
        let options = if self.keeps_client_addresses(to) {
            options.check(|answer| check_client_address(answer.client, &answer.body))
        } else {
            options
        };
        Load::start(&self.client, &format!("{to}{path}"), options)
    }
}

/// Starts `portolan whoami` on a port of every address, TCP and UDP. It answers with this label.
pub fn whoami_server(inside: &Namespace, label: &str, port: u16) -> Result<Process> {
    let (mut command, number) = (inside.command(binary()?), port.to_string());
    command.args(["whoami", "--name", label, "--http", &number, "--udp", &number]);
    inside.spawn(&mut command)?.listening(port)?.bound(Protocol::Udp, port)
}

/// Asks `portolan whoami`, and returns the client's own address and the one that the task saw.
pub fn addresses_seen(from: &Namespace, to: SocketAddr, protocol: Protocol) -> Result<[IpAddr; 2]> {
    Ok(sockets_seen(from, to, protocol)?.map(|socket| socket.ip().to_canonical()))
}

/// Like [`addresses_seen`], with the ports.
pub fn sockets_seen(
    from: &Namespace,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<[SocketAddr; 2]> {
    let (client, answer) = request(from, to, protocol)?;
    let seen = answer.lines().find_map(|line| line.strip_prefix(CLIENT));
    let seen: SocketAddr = seen.with_context(|| format!("no client in: {answer}"))?.parse()?;
    Ok([client, seen])
}

/// Sends one request, and returns the client's address and the answer.
fn request(from: &Namespace, to: SocketAddr, protocol: Protocol) -> Result<(SocketAddr, String)> {
    match protocol {
        Protocol::Tcp => {
            let answer = http_get(from, &to.to_string())?;
            ensure!(answer.status == 200, "{to}: status {}", answer.status);
            Ok((answer.client, answer.body))
        }
        Protocol::Udp => {
            let (client, answer) = udp_exchange(from, to, b"who?", ANSWER)?;
            Ok((client, String::from_utf8(answer)?))
        }
    }
}

/// Checks that the task saw this client's address, if the answer contains one (nginx's does not). The port may differ,
/// because the task may already have a connection from the client's port.
///
/// # Errors
/// Returns the address that the task saw, as a message.
pub fn check_client_address(client: SocketAddr, answer: &str) -> Result<(), String> {
    let seen = answer.lines().find_map(|line| line.strip_prefix(CLIENT));
    let ip = |seen: &str| seen.parse().ok().map(|seen: SocketAddr| seen.ip());
    match seen {
        Some(seen) if ip(seen) != Some(client.ip()) => {
            Err(format!("the task saw {seen}, and the client was {client}"))
        }
        _ => Ok(()),
    }
}

/// Returns the label of the task that gave an answer.
fn label(answer: &str) -> &str {
    let first = answer.lines().next().unwrap_or_default();
    first.strip_prefix(LABEL).unwrap_or(first)
}

/// Counts the answers to many clients by task.
pub fn by_label(asked: &[Asked]) -> Answers {
    let mut answers = Answers::new();
    for one in asked {
        *answers.entry(label(&one.answer).to_owned()).or_default() += 1;
    }
    answers
}

/// Counts the answers to many clients by task, and checks that each task saw its client's address.
///
/// # Errors
/// Returns the number of wrong addresses, and the first of them.
pub fn checked_by_label(asked: &[Asked]) -> Result<Answers> {
    let wrong = asked.iter().map(|one| check_client_address(one.client, &one.answer));
    let wrong: Vec<String> = wrong.filter_map(Result::err).collect();
    match wrong.first() {
        None => Ok(by_label(asked)),
        Some(first) => bail!("{} of {}: {first}", wrong.len(), asked.len()),
    }
}

/// Returns the counts of a fair distribution: `count` answers from each task.
pub fn each(tasks: &[&str], count: usize) -> Answers {
    tasks.iter().map(|task| ((*task).to_owned(), count)).collect()
}

/// Counts the answers to a load by task.
pub fn by_task(report: &Report) -> Answers {
    let label = |body: &String| body.strip_prefix(LABEL).unwrap_or(body).to_owned();
    report.by_body.iter().map(|(body, count)| (label(body), *count)).collect()
}

/// Waits until connections to this address are refused.
///
/// # Errors
/// Fails if something still answers, or if connections fail in another way.
pub fn refused(from: &Namespace, to: SocketAddr) -> Result<()> {
    wait_until(TOLD, format!("{to} is refused"), || match http_get(from, &to.to_string()) {
        Ok(answer) => bail!("it answers {:?}", answer.body),
        Err(error) if format!("{error:#}").contains("Connection refused") => Ok(Some(())),
        Err(error) => Err(error),
    })
}

/// Checks that requests failed only while something was broken. Only requests that were in progress between the two
/// times may fail, and only after their connection was established. Both times are measured from the start of the load.
///
/// For example, a task that is killed may take the requests in progress with it, but no earlier or later ones.
pub fn failed_only_between(report: &Report, from: Duration, to: Duration) -> Result<()> {
    ensure!(report.requests > 0, "no request was made");
    for failure in &report.failures {
        let under_way = failure.at <= to && failure.at + failure.took >= from;
        ensure!(under_way, "failed though not under way at {from:?} to {to:?}: {report}");
        // connect(2) can return only after the established connection was reset.
        let was_connected = !failure.error.contains(": connect") || failure.error.contains("reset");
        ensure!(was_connected, "was not connected: {report}");
    }
    Ok(())
}
