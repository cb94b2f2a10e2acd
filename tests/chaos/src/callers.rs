//! A protected service with one allowed and one forbidden caller on each node, which call by TCP and UDP all the time.
//!
//! The callers are threads in the namespaces of tasks. A task takes part from the moment at which the cluster is whole, because
//! `docs/security.md` promises nothing for a task's first moments or for one that starts without an agent.

use std::{
    net::{IpAddr, SocketAddr},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicBool, Ordering},
    thread::{self, ScopedJoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    matrix::{Running, answers},
};
use portolan_testbed::wait_until;

/// The services, for a stack file. Portolan serves only the first.
pub(crate) const SERVICES: &str = "
  vault:
    image: web:blue
    deploy: {mode: global, restart_policy: {delay: 1s}, labels: [portolan.from=friend]}
  friend: &caller
    image: web:blue
    deploy: {mode: global, restart_policy: {delay: 1s}, labels: [portolan.enable=false]}
  stranger: *caller
";
const PROTOCOLS: [&str; 2] = ["tcp", "udp"];
const CALL_INTERVAL: Duration = Duration::from_millis(200);

/// The tasks of one node.
struct Tasks {
    vault: IpAddr,
    friend: Running,
    stranger: Running,
}

/// The tasks of all nodes.
pub(crate) struct Callers(Vec<Tasks>);

impl Callers {
    /// Finds the tasks of a whole cluster. Checks that only the allowed callers reach each task and the virtual address.
    pub(crate) fn find(cluster: &Cluster, manager: usize) -> Result<Self> {
        let nodes = (0..cluster.len()).map(|node| {
            let find = |name| Running::find(cluster.engine(node)?, name);
            Ok(Tasks {
                vault: find("shop_vault")?.ip,
                friend: find("shop_friend")?,
                stranger: find("shop_stranger")?,
            })
        });
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        let vip = cluster
            .docker(
                manager,
                "service inspect -f '{{(index .Endpoint.VirtualIPs 0).Addr}}' shop_vault",
            )?
            .replace("/24", "")
            .parse()?;
        let addresses: Vec<IpAddr> = nodes.iter().map(|it| it.vault).chain([vip]).collect();
        for Tasks { friend, stranger, .. } in &nodes {
            ensure!(
                answered(stranger, &addresses)? == 0,
                "the forbidden caller {} is served",
                stranger.ip
            );
            wait_until(PATIENCE, format!("{} is served", friend.ip), || {
                Ok((answered(friend, &addresses)? == 2 * addresses.len()).then_some(()))
            })
            .with_context(|| describe_calls(friend, &addresses))?;
        }
        Ok(Self(nodes))
    }

    /// Calls between the tasks of all nodes but the `changing` ones while `work` runs.
    pub(crate) fn during(
        mut self,
        changing: &[usize],
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut nodes = 0..;
        self.0.retain(|_| nodes.next().is_some_and(|it| !changing.contains(&it)));
        let addresses: &Vec<IpAddr> = &self.0.iter().map(|it| it.vault).collect();
        let is_done = &AtomicBool::new(false);
        thread::scope(|scope| {
            let callers =
                self.0.iter().flat_map(|it| [(&it.friend, 2 * addresses.len()), (&it.stranger, 0)]);
            let threads: Vec<_> = callers
                .map(|(caller, expected)| {
                    scope.spawn(move || {
                        while !is_done.load(Ordering::Relaxed) {
                            let count = answered(caller, addresses)?;
                            // A busy machine may miss one deadline. An answer to the forbidden caller gets no second try.
                            ensure!(
                                count == expected
                                    || count < expected && answered(caller, addresses)? == expected,
                                "{} got {count} answers from {addresses:?}, not {expected}",
                                caller.ip
                            );
                            thread::park_timeout(CALL_INTERVAL);
                        }
                        Ok(())
                    })
                })
                .collect();
            let done = catch_unwind(AssertUnwindSafe(work));
            is_done.store(true, Ordering::Relaxed);
            [done]
                .into_iter()
                .chain(threads.into_iter().map(ScopedJoinHandle::join))
                .try_for_each(|it| it.map_err(|_| anyhow!("a thread has panicked"))?)
        })
    }
}

/// Describes each call, for the message of a failure. Rules never block a ping, so a task that answers none points to Docker's overlay.
fn describe_calls(caller: &Running, addresses: &[IpAddr]) -> String {
    let lines = addresses.iter().map(|ip| {
        let calls = answered(caller, &[*ip]);
        let ping = caller.netns.run(["ping", "-c1", "-W1", &ip.to_string()]).is_ok();
        format!("{ip}: answered calls {calls:?}, answered ping {ping}")
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Calls some addresses at once by both protocols, and counts the answers.
fn answered(caller: &Running, addresses: &[IpAddr]) -> Result<usize> {
    caller.netns.enter(|| {
        let calls = addresses
            .iter()
            .flat_map(|ip| PROTOCOLS.map(|protocol| (SocketAddr::new(*ip, 80), protocol)));
        let calls: Vec<_> = calls
            .map(|(at, protocol)| thread::spawn(move || answers(at, protocol).is_ok()))
            .collect();
        Ok(calls.into_iter().filter_map(|it| it.join().ok()).filter(|it| *it).count())
    })
}
