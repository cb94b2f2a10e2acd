//! Types the commands of `docs/https.md` on a Swarm.

use std::{fs, net::Ipv4Addr, path::PathBuf, process::Command};

use anyhow::{Context, Result};
use portolan_testbed::{Node, Output, binary, output_within, wait_until};

use crate::{Cluster, PATIENCE, installation::sh, manual};

/// The floating address.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
/// The size of the application's file `/big`, in bytes.
pub const BIG: u64 = 32 << 20;

/// The tests have no registry, so Traefik and PostgreSQL come from the machine.
const PROGRAMS: &str = "
version: '3.8'
services:
  proxy: {volumes: ['TRAEFIK:/traefik:ro']}
  db:
    user: '65534'
    environment: {PATH: 'BIN:/bin:/usr/bin', PGUSER: postgres}
    volumes: ['/etc/passwd:/etc/passwd:ro', '/lib:/lib:ro', '/lib64:/lib64:ro', '/usr:/usr:ro']
    command: [sh, -c, 'BIN/initdb -N -U postgres /dev/shm/db && exec BIN/postgres -D /dev/shm/db -k /dev/shm -h 0.0.0.0 -F']
";
/// An application with a page, a large file, a WebSocket that echoes lines, and a log of its requests.
const SHOP: &str = r#"{"Env":["HOME=/tmp"],"Cmd":["sh","-c","cd /tmp; echo shop >index.html; dd if=/dev/zero of=big bs=1M count=32; printf ':80\nlog\nreverse_proxy /ws 127.0.0.1:81\nfile_server\n' >Caddyfile; websocketd --port=81 cat & exec caddy run"]}"#;

/// The page's commands, with the addresses of a test.
#[derive(Debug)]
pub struct Tutorial {
    /// The directory in which they run.
    pub dir: PathBuf,
    /// The client that the page bans.
    pub banned: Node,
    /// The lines before each block.
    preamble: String,
}

impl Tutorial {
    /// Loads the page's images. If the test has started the agents itself, `portolan` asks that of the first node.
    pub fn prepare(cluster: &Cluster) -> Result<Self> {
        let images = [
            ("traefik:v3", r#"{"Entrypoint":["/traefik"]}"#),
            ("postgres:17", "{}"),
            ("shop:1", SHOP),
            ("shop:2", SHOP),
        ];
        cluster.load_programs(&["caddy", "websocketd"], &images)?;

        let dir = cluster.file(0, "shop");
        fs::create_dir(&dir)?;
        let traefik = sh(cluster.engine(0)?, "realpath $(command -v traefik)")?;
        let postgres = sh(cluster.engine(0)?, "ls -d /usr/lib/postgresql/*/bin | tail -1")?;
        let programs = PROGRAMS.replace("TRAEFIK", traefik.trim()).replace("BIN", postgres.trim());
        fs::write(dir.join("programs.yml"), programs)?;

        let banned = cluster.lab.client("c2")?;
        let socket = cluster.file(0, "agent.sock");
        let alias = socket.exists().then_some(format!(
            r#"portolan() {{ {} --socket {} "$@"; }}"#,
            binary()?.display(),
            socket.display()
        ));
        let preamble = format!("{}\ncd {}", alias.unwrap_or_default(), dir.display());
        Ok(Self { dir, banned, preamble })
    }

    /// Runs the block of commands that has a word on the manager, with any exit status.
    pub fn on_manager(&self, cluster: &Cluster, word: &str) -> Result<Output> {
        self.run(cluster.engine(0)?.command("sh"), &self.block(word)?)
    }

    /// Asks for the application's page at an address, which has to succeed.
    pub fn visit(&self, client: &Node, at: Ipv4Addr) -> Result<Output> {
        let line = self.block("curl")?.replace(&ADDRESS.to_string(), &at.to_string());
        self.run(client.command("sh"), &line)?.success()
    }

    /// Sets the page's network policy, and checks that the proxy loses the database while the application keeps it.
    pub fn limit_callers(&self, cluster: &Cluster) -> Result<()> {
        let calls = |service: &str, is_allowed: bool| {
            wait_until(PATIENCE, format!("{service} reaches the database: {is_allowed}"), || {
                let call = run_in(cluster, service, "nc -w 2 db 5432 -e true")?;
                Ok((call.status.success() == is_allowed).then_some(()))
            })
        };
        calls("shop_proxy", true)?;
        self.on_manager(cluster, "portolan.from")?.success()?;
        calls("shop_proxy", false)?;
        calls("shop_app", true)
    }

    fn block(&self, word: &str) -> Result<String> {
        Ok(manual::example("https.md", word)?
            .replace("-c shop.yml", "-c shop.yml -c programs.yml")
            .replace("192.0.2.100", &ADDRESS.to_string())
            .replace("198.51.100.7", &self.banned.ipv4().to_string()))
    }

    fn run(&self, mut shell: Command, block: &str) -> Result<Output> {
        let script = format!("{}\n{block}", self.preamble);
        shell.args(["-ec", &script]).env("DOCKER_HOST", "unix:///run/docker.sock");
        output_within(&mut shell, PATIENCE)
    }
}

/// Waits until the application has logged a client's address.
pub fn wait_logged(cluster: &Cluster, client: &Node) -> Result<()> {
    wait_until(PATIENCE, "the application's log has the client", || {
        let log = cluster.try_docker(0, "service logs --raw shop_app")?;
        let line = format!(r#""X-Forwarded-For":["{}"]"#, client.ipv4());
        Ok((log.stdout + &log.stderr).contains(&line).then_some(()))
    })
}

/// Runs a command in a service's container on one of the first two nodes, with any exit status.
pub fn run_in(cluster: &Cluster, service: &str, line: &str) -> Result<Output> {
    let place = |node| {
        let id = cluster.docker(node, &format!("ps -q -f name={service}")).ok()?;
        (!id.is_empty()).then_some((node, id))
    };
    let (node, id) = (0..2).find_map(place).context("it has no container")?;
    cluster.try_docker(node, &format!("exec {id} {line}"))
}
