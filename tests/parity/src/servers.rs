//! Real servers from the folder `servers`, each as a Swarm service and as a plain container. A server that does its job
//! with Docker has to do it with Portolan.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::output_within;
use serde::Deserialize;

use crate::{
    answers::{Answer, Answers, Selection, WORKS},
    carrier::TrackedFlows,
    netns::in_parallel,
    settings::{self, stretched},
    workload::{Exposure, Kind, Workload},
    world::World,
};

/// The mounts that give a container this machine's programs.
const PROGRAMS: [(&str, &str); 3] =
    [("/usr", "/usr"), ("/usr/lib", "/lib"), ("/usr/lib64", "/lib64")];
const FIRST_PORT: u16 = 10_000;
/// The published ports that each container may have.
const PORTS_PER_CONTAINER: u16 = 20;
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of clients that run at the same time.
const BATCH: usize = 10;

/// A server of the catalogue, as its `server.json` describes it.
#[derive(Debug, Deserialize)]
struct Server {
    #[serde(skip)]
    name: String,
    ports: Vec<String>,
    #[serde(default)]
    capabilities: Vec<String>,
    #[serde(default)]
    modules: Vec<String>,
    /// True for the servers that CI tries.
    #[serde(default)]
    quick: bool,
}

/// The containers of some servers, each with the script that asks it.
pub(crate) struct Catalogue {
    entries: Vec<(Workload, PathBuf)>,
}

impl Catalogue {
    /// Reads the servers, and loads the kernel modules that they need. A quick run takes only the quick ones, or those
    /// that `PARITY_SERVERS` names.
    pub(crate) fn load(is_quick_run: bool) -> Result<Self> {
        let names = settings::list("PARITY_SERVERS");
        let is_selected = |server: &Server| match names.as_slice() {
            _ if !is_quick_run => true,
            [] => server.quick,
            names => names.iter().any(|name| name == "all" || *name == server.name),
        };

        let mut entries = Vec::new();
        let mut first_port = FIRST_PORT;
        for server in read_servers()?.into_iter().filter(is_selected) {
            for module in &server.modules {
                output_within(Command::new("modprobe").arg(module), Duration::from_mins(1))?
                    .success()?;
            }

            // Clients connect to n1, so a task's packets cross the overlay.
            for (suffix, kind) in [("task", Kind::Task(1)), ("plain", Kind::Container(0))] {
                let workload = server.workload(suffix, kind, first_port)?;
                entries.push((workload, folder().join(&server.name).join("ask")));
                first_port += PORTS_PER_CONTAINER;
            }
        }
        ensure!(!entries.is_empty(), "{} has no such server", folder().display());
        Ok(Self { entries })
    }

    pub(crate) fn workloads(&self) -> Vec<Workload> {
        self.entries.iter().map(|(workload, _)| workload.clone()).collect()
    }

    pub(crate) fn observe(&self, world: &World, is_selected: Selection) -> Result<Answers> {
        let entries = self.entries.iter();
        let entries: Vec<_> =
            entries.filter(|(load, _)| world.serves(load) && is_selected(&load.name)).collect();
        let node = world.host(0);
        let client = world.cluster.client.ipv4().into();
        let mut answers = Answers::new();

        TrackedFlows::clear(&node, client)?;
        for batch in entries.chunks(BATCH) {
            answers.extend(in_parallel(batch, |(workload, script)| {
                if !ask(world, workload, script)? {
                    return Ok((workload.name.clone(), Answer::new("fails")));
                }

                // This cannot wait for the other clients, because the entry of a reset connection expires in 10 s.
                let flows = TrackedFlows::read(&node, client, &world.networks)?;
                let carriers = flows.carriers(workload.ports.iter().map(|(port, _)| *port));
                Ok((workload.name.clone(), Answer { value: WORKS.to_owned(), carriers }))
            })?);
        }
        Ok(answers)
    }
}

impl Server {
    fn workload(&self, suffix: &str, kind: Kind, first_port: u16) -> Result<Workload> {
        ensure!(self.ports.len() <= PORTS_PER_CONTAINER.into(), "{} has too many ports", self.name);
        let targets = self.ports.iter().map(|port| port.parse());
        let targets = targets.collect::<Result<Vec<_>>>()?;

        let own_folder = folder().join(&self.name).display().to_string();
        let mounts = PROGRAMS.into_iter().chain([(own_folder.as_str(), "/server")]);
        let mounts = mounts.map(|(from, to)| format!("--mount type=bind,src={from},dst={to},ro"));
        let capabilities = self.capabilities.iter().map(|name| format!("--cap-add {name}"));

        Ok(Workload {
            name: format!("{}-{suffix}", self.name),
            kind,
            network: None,
            exposure: Exposure::AllAddresses,
            resolver: None,
            ports: (first_port..).zip(targets).collect(),
            options: mounts.chain(capabilities).collect::<Vec<_>>().join(" "),
            labels: Vec::new(),
            command: "/server/start".to_owned(),
        })
    }
}

/// Returns the server that a question is about.
pub(crate) fn server_of(question: &str) -> &str {
    question.rsplit_once('-').map_or(question, |(server, _)| server)
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("servers")
}

fn read_servers() -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    for entry in fs::read_dir(folder()).with_context(|| folder().display().to_string())? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            continue;
        }

        let path = entry.path().join("server.json");
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let server = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
        servers.push(Server { name: entry.file_name().to_string_lossy().into_owned(), ..server });
    }
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(servers)
}

/// Returns true if the server did its job for a client on the LAN.
fn ask(world: &World, workload: &Workload, script: &Path) -> Result<bool> {
    let timeout = stretched(ASK_TIMEOUT);
    let mut command = world.cluster.client.command(script);
    command.env("ASK_SECONDS", timeout.as_secs().to_string());
    command.arg(world.cluster.node(0).ipv4().to_string());
    command.args(workload.ports.iter().map(|(published, _)| published.to_string()));

    // A script may wait for several answers.
    Ok(output_within(&mut command, 20 * timeout)?.status.success())
}
