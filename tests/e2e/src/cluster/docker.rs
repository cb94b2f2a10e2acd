//! Docker commands, as users type them.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use portolan_testbed::{Engine, Output, Process, binary, require, wait_until};
use serde_json::Value;

use super::{Cluster, PATIENCE, machine::Machine};

impl Cluster {
    /// The path of the static server in the images, see `images/web.rs`.
    pub const WEB_SERVER: &str = concat!(env!("OUT_DIR"), "/web");

    /// Returns the Docker engine on a node, counted from 0.
    ///
    /// # Errors
    /// Fails if the node has none.
    pub fn engine(&self, node: usize) -> Result<&Engine> {
        match &self.members[node].machine {
            Machine::Docker(engine) => Ok(engine),
            Machine::Bare(node) => bail!("there is no engine on {}", node.label()),
        }
    }

    /// Like [`Cluster::engine`], to stop or start the engine.
    pub fn engine_mut(&mut self, node: usize) -> Result<&mut Engine> {
        match &mut self.members[node].machine {
            Machine::Docker(engine) => Ok(engine),
            Machine::Bare(node) => bail!("there is no engine on {}", node.label()),
        }
    }

    /// Allows a node's agent to report `engine_not_understood`, which otherwise fails the test.
    pub fn expect_altered_engine(&mut self, node: usize) {
        self.altered_engines.push(node);
    }

    /// Fails if an agent has reported that code. So every test with an engine is also one against false alarms.
    pub(super) fn refuse_false_alarm(&self, node: usize) -> Result<()> {
        let is_watched = self.engine(node).is_ok() && !self.altered_engines.contains(&node);
        let Some(agent) = self.members[node].agent.as_ref().filter(|_| is_watched) else {
            return Ok(());
        };
        let log = agent.log_text()?;
        let alarm = log.lines().find(|line| line.contains("engine_not_understood"));
        ensure!(alarm.is_none(), "n{}: a false alarm: {alarm:?}", node + 1);
        Ok(())
    }

    /// Loads the tests' images into every engine: `web:blue` and `web:green`, whose pages contain their colour, and
    /// `redis:7`.
    pub fn load_images(&self) -> Result<()> {
        self.load_programs(
            &[Self::WEB_SERVER, "redis-server"],
            &[
                ("web:blue", r#"{"Cmd":["web"],"Env":["PAGE=blue"],"ExposedPorts":{"80/tcp":{}}}"#),
                (
                    "web:green",
                    r#"{"Cmd":["web"],"Env":["PAGE=green"],"ExposedPorts":{"80/tcp":{}}}"#,
                ),
                ("redis:7", r#"{"Cmd":["redis-server","--protected-mode","no"]}"#),
            ],
        )
    }

    /// Loads images into every engine. They contain busybox and these installed programs. Each image has a name and the
    /// JSON of its `config` (OCI image configuration).
    ///
    /// # Errors
    /// Fails if a program is not installed.
    pub fn load_programs(&self, programs: &[&str], images: &[(&str, &str)]) -> Result<()> {
        let engines = (0..self.len()).map(|node| self.engine(node));
        let engines = engines.collect::<Result<Vec<_>>>()?;
        let programs = programs.iter().map(|program| which(program));
        let programs = programs.collect::<Result<Vec<_>>>()?;
        let programs: Vec<&Path> = programs.iter().map(PathBuf::as_path).collect();
        Engine::load(&engines, &programs, images)
    }

    /// Imitates Swarm's own mesh on a node that may have no IPVS: adds the rules by which Docker sends the packets for a
    /// published port to the mesh, and starts a program in its place. The program answers with the name `mesh`.
    ///
    /// # Errors
    /// Fails if the program does not start, or if `iptables` fails.
    pub fn imitate_mesh(&self, node: usize, published: u16) -> Result<Process> {
        let node = self.node(node);
        let port = published + 10_000;
        let mut command = node.command(binary()?);
        command.args(["whoami", "--http", &port.to_string(), "--name", "mesh"]);
        let mesh = node.spawn(&mut command)?.listening(port)?;
        let iptables = |line: &str| node.output(format!("iptables -t nat {line}").split(' '));
        // Docker may have created the chain.
        iptables("-N DOCKER-INGRESS")?;
        let to = format!("-j DNAT --to-destination {}", node.at(port));
        for rule in [
            format!("-I DOCKER-INGRESS -p tcp -m tcp --dport {published} {to}"),
            "-I PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS".to_owned(),
        ] {
            iptables(&rule)?.success()?;
        }
        Ok(mesh)
    }

    /// Takes one of a service's ports, so that Docker opens none of them. From 29.8 on, it opens its mesh even without
    /// IPVS, and the agent then bypasses an imitation too.
    ///
    /// # Errors
    /// Fails if the port is taken already.
    pub fn keep_mesh_closed(&self, node: usize, port: u16) -> Result<std::net::TcpListener> {
        self.node(node).enter(|| Ok(std::net::TcpListener::bind(("0.0.0.0", port))?))
    }

    /// Runs `docker` on a node with the arguments in `line`, and returns its output. Arguments that contain spaces are
    /// in single quotes.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn docker(&self, node: usize, line: &str) -> Result<String> {
        let printed = self.engine(node)?.docker(&words(line));
        printed.with_context(|| format!("n{}: docker {line}", node + 1))
    }

    /// Returns the containers and tasks that the engines and the agents list, for the message of a failure. It shows
    /// whether an agent lags behind its engine, or an engine behind its Swarm.
    pub fn docker_state(&self) -> String {
        let shown = |output: Result<Output>| match output {
            Ok(output) => output.stdout + &output.stderr,
            Err(error) => format!("{error:#}\n"),
        };
        let of_node = |node: usize| {
            let containers = shown(self.try_docker(node, "ps -a"));
            let tasks = shown(self.try_cli(node, &["tasks"]));
            format!("n{}:\n{containers}{tasks}", node + 1)
        };
        let services = shown(self.try_docker(0, "service ls -q")).replace('\n', " ");
        let swarm = shown(self.try_docker(0, &format!("service ps {services}")));
        format!("the Swarm:\n{swarm}{}", (0..self.len()).map(of_node).collect::<String>())
    }

    /// Like [`Cluster::docker`], with any exit status.
    pub fn try_docker(&self, node: usize, line: &str) -> Result<Output> {
        self.engine(node)?.docker_output(&words(line))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let checked = (0..self.len()).try_for_each(|node| self.refuse_false_alarm(node));
        assert!(checked.is_ok() || std::thread::panicking(), "{checked:?}");
    }
}

/// The error with which a Swarm refuses to remove a network while a container is still ending.
const STILL_USED: &str = "is in use by task";

impl Cluster {
    /// Removes a stack through its manager, n1.
    ///
    /// Docker removes the services at once, but not the networks until their last container has ended. So this method
    /// repeats the command until then.
    ///
    /// # Errors
    /// Fails if the command fails for any other reason.
    pub fn remove_stack(&self, name: &str) -> Result<()> {
        let last = wait_until(PATIENCE, format!("the stack {name} is removed"), || {
            let output = self.try_docker(0, &format!("stack rm {name}"))?;
            let refused = !output.status.success() && output.stderr.contains(STILL_USED);
            ensure!(!refused, "{}", output.stderr);
            Ok(Some(output))
        })?;
        last.success().map(drop)
    }

    /// Removes all services and containers of the Swarm. Waits until no agent knows any of them.
    pub(crate) fn clear_docker(&self) -> Result<()> {
        // Only managers list services.
        let services = self.try_docker(0, "service ls -q")?.stdout;
        let services: Vec<&str> = services.lines().collect();
        if !services.is_empty() {
            self.docker(0, &format!("service rm {}", services.join(" ")))?;
        }
        let none = |rows: &Value| rows.as_array().is_some_and(Vec::is_empty);
        for node in 0..self.len() {
            wait_until(PATIENCE, "no container is left", || {
                let containers = self.docker(node, "ps -aq")?;
                let containers: Vec<&str> = containers.lines().collect();
                if containers.is_empty() {
                    return Ok(Some(()));
                }
                self.docker(node, &format!("rm -f {}", containers.join(" ")))?;
                Ok(None)
            })?;
        }
        for node in 0..self.len() {
            self.wait_for(node, "no task is left", &["tasks"], none)?;
            self.wait_for(node, "no service is left", &["services"], none)?;
        }
        Ok(())
    }
}

/// Splits a line into arguments.
pub(crate) fn words(line: &str) -> Vec<&str> {
    // Every second part is between quotes.
    let parts = line.split('\'').enumerate();
    parts
        .flat_map(|(number, part)| match number % 2 {
            0 => part.split_whitespace().collect(),
            _ => vec![part],
        })
        .collect()
}

/// Returns the path of an installed program.
pub(crate) fn which(program: &str) -> Result<PathBuf> {
    require(&[program])?;
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = env::split_paths(&path).map(|dir| dir.join(program));
    places.find(|place| place.is_file()).with_context(|| format!("{program} is nowhere"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_may_have_spaces() {
        assert_eq!(words("ps -q"), ["ps", "-q"]);
        assert_eq!(words("run --cmd 'test -e x' web"), ["run", "--cmd", "test -e x", "web"]);
    }
}
