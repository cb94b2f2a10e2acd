//! A running container, seen from outside through `/proc`.

use std::{fs, net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result};

use crate::{netns::Netns, workload::Port};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Container {
    /// The name of its workload.
    pub(crate) name: String,
    /// Its node, counted from 0.
    pub(crate) node: usize,
    pub(crate) pid: u32,
}

impl Container {
    pub(crate) fn netns(&self) -> Netns {
        Netns(PathBuf::from(format!("/proc/{}/ns/net", self.pid)))
    }

    /// Reads one of the container's files.
    pub(crate) fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(format!("/proc/{}/root{path}", self.pid))
            .with_context(|| format!("{path} in {}", self.name))
    }

    /// Returns the ports at which something listens, except on loopback, where Docker's resolver has a random port.
    pub(crate) fn listening_ports(&self) -> Result<Vec<Port>> {
        let mut ports = Vec::new();
        for line in self.netns().sh("ss -Hlntu")?.lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [protocol, _, _, _, local, ..] = fields.as_slice() else { continue };
            if local.parse().is_ok_and(|local: SocketAddr| local.ip().is_loopback()) {
                continue;
            }

            let (_, number) = local.rsplit_once(':').context("ss printed no port")?;
            ports.push(format!("{number}/{protocol}").parse()?);
        }
        Ok(ports)
    }
}
