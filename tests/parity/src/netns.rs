//! Clients and commands in the network namespace of a container or a machine.

use std::{
    fs::File, net::IpAddr, os::fd::AsFd, panic::resume_unwind, path::PathBuf, process::Command,
    thread, time::Duration,
};

use anyhow::{Context, Result};
use portolan_testbed::output_within;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Deserialize;

use crate::settings::stretched;

const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);

/// The path of a network namespace. An open handle would keep a container's links alive after its end.
#[derive(Debug, Clone)]
pub(crate) struct Netns(pub(crate) PathBuf);

/// A route, as `ip -json` prints it.
#[derive(Debug, Deserialize)]
pub(crate) struct Route {
    #[serde(rename = "type")]
    kind: Option<String>,
    /// An address, a prefix or `default`.
    pub(crate) dst: String,
    pub(crate) dev: Option<String>,
    pub(crate) gateway: Option<IpAddr>,
}

impl Netns {
    /// Runs a closure on a thread in the namespace.
    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let inside = || {
            let file = File::open(&self.0).with_context(|| self.0.display().to_string())?;
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        };
        thread::scope(|scope| {
            scope.spawn(inside).join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Runs a line of the shell with this machine's programs, and returns its output.
    pub(crate) fn sh(&self, line: &str) -> Result<String> {
        self.enter(|| {
            let mut shell = Command::new("sh");
            let output = output_within(shell.args(["-ec", line]), stretched(COMMAND_TIMEOUT))?;
            Ok(output.success()?.stdout)
        })
    }

    /// Returns the IPv4 and IPv6 routes of all tables.
    pub(crate) fn routes(&self) -> Result<Vec<Route>> {
        // A route into a tunnel has the key `dst` twice, which only an untyped value tolerates.
        let routes = serde_json::from_str(&self.sh("ip -json route show table all")?)?;
        Ok(serde_json::from_value(routes)?)
    }

    /// Returns every address at which the namespace accepts packets, even if no interface lists it. Loopback and
    /// link-local IPv6 addresses are left out.
    pub(crate) fn addresses(&self) -> Result<Vec<IpAddr>> {
        let routes = self.routes()?;
        let local = routes.iter().filter(|route| route.kind.as_deref() == Some("local"));
        // A route to a whole prefix does not parse.
        let addresses = local.filter_map(|route| route.dst.parse().ok());
        let is_routable = |address: &IpAddr| match address {
            IpAddr::V4(v4) => !v4.is_loopback(),
            IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
        };
        Ok(addresses.filter(is_routable).collect())
    }
}

/// Calls a function for all items at the same time, and returns the results in the items' order.
pub(crate) fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> =
            items.into_iter().map(|item| scope.spawn(move || work(item))).collect();
        let results = threads.into_iter().map(thread::ScopedJoinHandle::join);
        results.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}
