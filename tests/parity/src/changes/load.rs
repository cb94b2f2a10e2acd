//! Clients that start requests at a steady rate, whatever became of the earlier ones.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    panic::resume_unwind,
    sync::{
        Mutex, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, channel},
    },
    thread,
    time::Duration,
};

use anyhow::Result;
use portolan_testbed::wait_until;

use crate::{
    netns::Netns,
    world::{CHANGE_TIMEOUT, ask_peer},
};

const INTERVAL: Duration = Duration::from_millis(100);
/// The number of answers in a row by which a port counts as steady, before and after a change.
const STEADY_ANSWERS: usize = 20;

/// For each address, the peer that the server saw in each request, or none if the request was lost.
pub(super) type Requests = BTreeMap<SocketAddr, Vec<Option<IpAddr>>>;

/// Sends requests of half a second to all servers, from before a change until they are all steady again.
pub(super) fn during(
    client: &Netns,
    servers: &[SocketAddr],
    change: impl FnOnce() -> Result<()>,
) -> Result<Requests> {
    let log = Log(Mutex::new(servers.iter().map(|server| (*server, Vec::new())).collect()));
    let (stop, stopped) = channel::<()>();

    let (before, sent) = thread::scope(|scope| {
        let log = &log;
        let clients = scope.spawn(move || {
            client.enter(move || {
                send(servers, log, &stopped);
                Ok(())
            })
        });
        let before = log.wait_steady().and_then(|()| {
            let before = log.lengths();
            change()?;
            log.wait_steady()?;
            Ok(before)
        });
        drop(stop);
        (before, clients.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });
    sent?;

    let mut requests = log.0.into_inner().unwrap_or_else(PoisonError::into_inner);
    for (ended, warm_up) in requests.values_mut().zip(before?) {
        ended.drain(..warm_up);
    }
    Ok(requests)
}

/// The requests that have ended so far.
struct Log(Mutex<Requests>);

impl Log {
    fn with<T>(&self, work: impl FnOnce(&mut Requests) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lengths(&self) -> Vec<usize> {
        self.with(|requests| requests.values().map(Vec::len).collect())
    }

    /// Waits until the latest requests of each server, all ended after this call, were answered.
    fn wait_steady(&self) -> Result<()> {
        let earlier = self.lengths();
        wait_until(CHANGE_TIMEOUT, "all ports answer steadily", || {
            let is_steady = |(ended, earlier): (&Vec<Option<IpAddr>>, &usize)| {
                let latest = ended.iter().skip(*earlier).rev();
                latest.take_while(|peer| peer.is_some()).count() >= STEADY_ANSWERS
            };
            Ok(self.with(|requests| requests.values().zip(&earlier).all(is_steady)).then_some(()))
        })
    }
}

/// Threads inherit the network namespace of the one that starts them.
fn send(servers: &[SocketAddr], log: &Log, stopped: &Receiver<()>) {
    thread::scope(|scope| {
        while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            for &server in servers {
                scope.spawn(move || {
                    // Whatever the error is, the request is lost.
                    let peer = ask_peer(server, "slow").ok();
                    log.with(|requests| requests.entry(server).or_default().push(peer));
                });
            }
        }
    });
}
