//! The work of a job on one node. Each step prints its answer as one line of JSON.

use std::{net::IpAddr, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow};
use portolan_api::{
    ClosedPorts, Code, EngineReport, IdentityList, PeerRow, PortRow, Problem, Status,
};
use portolan_command::{
    Host,
    client::Client,
    configuration::{Sources, configuration},
    machine::ThisMachine,
    output::print,
};
use portolan_config::{Config, ConfigKey, DockerChoice, Flags, swarm_service::NODE_USR};
use portolan_docker::{
    Control, dns_clients,
    observed::{self, Engine, FirewallBackend},
};
use portolan_identity::repair::Survey;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    runtime::Runtime,
    time::{Instant, sleep},
};

use crate::{
    args::{DEFAULT_ENGINE, Step},
    boot_unit,
    clean::{self, agents, end_of_agent, is_answered},
    encryption, identities, image,
    job::{ANSWER, POLL_INTERVAL},
    json::text,
    manager::is_manager,
    port_test, program, repair, restrictions,
    spec::{LINGER, SERVICE},
    version,
};

/// The most addresses in [`Checked::data_path_peers`].
const LISTED_PEERS: usize = 4;

/// The time after which a job ends by itself, if the command that started it was killed.
const JOB_TIMEOUT: Duration = Duration::from_hours(6);
/// The same for a step that has answered.
const LINGER_TIMEOUT: Duration = Duration::from_mins(5);
/// The time that a ready agent has to meet the others.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which ports and problems have to stay the same.
const STEADY_WINDOW: Duration = Duration::from_millis(1500);
/// The same while something is amiss that may pass, such as a fast path that waits for its test packet.
const DEGRADED_STEADY_WINDOW: Duration = Duration::from_secs(8);

/// The answer of the step `check`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct Checked {
    /// The version of the program in the image.
    pub(super) version: String,
    /// The identity of the node's copy of the image.
    pub(super) build: Option<String>,
    /// True if an agent runs that is not a task of the service.
    pub(super) has_other_agent: bool,
    pub(super) firewall: ClosedPorts,
    /// The reason why an agent could not program its packet filter.
    pub(super) nft_error: Option<String>,
    /// True if the node's agent encrypts Docker's networks.
    pub(super) encrypts_docker: bool,
    /// True if Swarm's own mesh needs IPVS, and that is not loaded.
    pub(super) lacks_ipvs: bool,
    /// True if Docker has the nftables back end, whose mesh needs no IPVS.
    pub(super) uses_nftables: bool,
    /// The errors that an agent would report, because it does not understand the engine.
    pub(super) engine_problems: Vec<Problem>,
    /// What an agent cannot do because the node is a user namespace.
    pub(super) user_namespace_warning: Option<String>,
    /// The reason why the node's kernel will run no fast path. Only a dry run finds out.
    pub(super) no_fast_path: Option<String>,
    /// True if the kernel has no WireGuard. Only a dry run finds out, because asking loads the module.
    pub(super) lacks_wireguard: bool,
    /// True if the node's address in the Swarm is on a VPN's interface.
    pub(super) is_on_vpn: bool,
    /// Some of the addresses to which Docker's overlay networks send, those that are not private first.
    pub(super) data_path_peers: Vec<IpAddr>,
    /// True if those networks may send to other addresses.
    pub(super) is_data_path_unknown: bool,
    /// True if firewalld has locked its table, so that an agent could not add its exceptions.
    pub(super) is_firewalld_locked: bool,
    /// The ports that will open or close without the agent. A removal asks for them.
    pub(super) changes: restrictions::NodeChanges,
    /// The containers that use the agent's DNS server, or `None` if that is unknown. A removal asks for them.
    pub(super) dns_clients: Option<Vec<String>>,
}

impl Checked {
    fn add_engine_report(&mut self, report: EngineReport) {
        self.engine_problems = report.problems;
        self.is_data_path_unknown = report.data_path_peers.is_none();
        self.data_path_peers = report.data_path_peers.unwrap_or_default();
        self.data_path_peers.sort_by_key(|ip| matches!(ip, IpAddr::V4(ip) if ip.is_private()));
        self.data_path_peers.truncate(LISTED_PEERS);
    }
}

/// The answer of the step `report`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) version: String,
    /// The reason why the node has no fast path.
    pub(super) no_fast_path: Option<String>,
    /// The number of agents that this one knows to be alive, with itself.
    pub(super) members: usize,
    pub(super) gossip_port: u16,
    /// True if the agent has a key of its own.
    pub(super) has_identity: bool,
    pub(super) restricts_workers: bool,
    /// The agent's identity. An agent that is moving to identities gives none.
    pub(super) survey: Option<Survey>,
    /// The encryption of the overlay, or `None` if the agent has not answered.
    pub(super) encryption: Option<encryption::State>,
    /// The ports that are published on all addresses of the node.
    pub(super) ports: Vec<PortRow>,
    /// The packets of other agents that do not arrive, with remedies.
    pub(super) losses: Vec<String>,
    pub(super) problems: Vec<String>,
    /// The problems that end when the overlay is encrypted.
    pub(super) clear_text_problems: Vec<String>,
}

/// Does a step on this node.
pub(super) fn run(host: &Host, runtime: &Runtime, step: Step) -> Result<()> {
    let config = config()?;
    let socket = match &config.docker {
        DockerChoice::At(socket) => socket.as_path(),
        DockerChoice::Auto | DockerChoice::Off => Path::new(DEFAULT_ENGINE),
    };
    let engine = runtime.block_on(Control::connect(socket))?;
    let answer = match step {
        Step::Check { image, peers } => {
            let is_removal = peers.is_empty();
            let mut checked = runtime.block_on(check(host, &engine, &config, image, peers))?;
            if is_removal {
                // The removal says so if this is unknown.
                checked.dns_clients = match config.dns_address {
                    Some(server) => runtime.block_on(dns_clients(socket, server)).ok(),
                    None => Some(Vec::new()),
                };
            } else {
                checked.add_engine_report((host.examine_engine)(socket));
            }
            serde_json::to_string(&checked)?
        }
        Step::Report { outdated, peers } => {
            let report = report(&engine, &config, &outdated, &peers);
            let report =
                runtime.block_on(async { tokio::time::timeout(JOB_TIMEOUT, report).await });
            serde_json::to_string(&report.context("no agent has started")??)?
        }
        Step::Encrypt => serde_json::to_string(
            &runtime.block_on(encryption::step(Client::new(&config.socket)))?,
        )?,
        Step::Decrypt => {
            runtime.block_on(encryption::open_docker_step(Client::new(&config.socket)))?.to_string()
        }
        Step::Identities => serde_json::to_string(
            &runtime.block_on(identities::step(Client::new(&config.socket)))?,
        )?,
        Step::Restrict => serde_json::to_string(
            &runtime.block_on(identities::restrict_step(Client::new(&config.socket)))?,
        )?,
        Step::Ports => {
            serde_json::to_string(&runtime.block_on(port_test::step(Client::new(&config.socket)))?)?
        }
        Step::Release => {
            runtime.block_on(end_of_agent(&engine, &config))?;
            (host.release_ports)(&config).map_err(|error| anyhow!(error))?;
            "true".to_owned()
        }
        Step::Clean => {
            runtime.block_on(clean::remove_helpers(&engine))?;
            clean::node(host, runtime, &engine, socket, &config)?;
            // An operator runs this step by hand on a node that `swarm uninstall` has missed.
            crate::lines::say("This node is clean");
            "true".to_owned()
        }
        Step::Cleanup { after } => {
            if runtime.block_on(clean::leaves_swarm(&engine, socket, &after))
                && let Err(error) = clean::node(host, runtime, &engine, socket, &config)
            {
                // The container stays with its log, and Docker must not repeat the clean-up in another Swarm.
                if let Err(error) = runtime.block_on(clean::end_restarts(&engine, &after)) {
                    crate::lines::say(&format!(
                        "Warning: Docker may restart this container, so remove it by hand: {error:#}"
                    ));
                }
                return Err(error.context("cannot remove everything"));
            }
            runtime.block_on(clean::remove_cleanup_containers(&engine, &after))?;
            "true".to_owned()
        }
        Step::Program => {
            program::install_own()?;
            "true".to_owned()
        }
        Step::Repair { orders } => {
            runtime.block_on(repair::step(&engine, &Client::new(&config.socket), &orders))?;
            "true".to_owned()
        }
        Step::Reset { nodes } => {
            runtime.block_on(repair::reset(&engine, &Client::new(&config.socket), &nodes))?;
            "true".to_owned()
        }
    };
    print(&format!("{ANSWER}{answer}\n")).map_err(|failure| anyhow!(failure.lines().join("; ")))?;
    if std::env::var_os(LINGER).is_some() {
        runtime.block_on(async { sleep(LINGER_TIMEOUT).await });
    }
    Ok(())
}

/// Reads the agent's configuration from the environment. A step needs neither a key nor an address.
fn config() -> Result<Config> {
    let mut flags = Flags::default();
    flags.0.set_flag(ConfigKey::Insecure, "true");
    flags.0.set_flag(ConfigKey::Advertise, "127.0.0.1");
    configuration(None, Sources { config: None, flags }, ThisMachine::default())
        .map_err(|failure| anyhow!(failure.lines().join("; ")))
}

/// Checks the node. Only an installation names `peers`.
async fn check(
    host: &Host,
    engine: &Control,
    config: &Config,
    image: Option<String>,
    mut peers: Vec<IpAddr>,
) -> Result<Checked> {
    let build = match image {
        Some(name) => Some(image::build(&engine.get(&format!("/images/{name}/json")).await?)),
        None => None,
    };
    // The service's agent may start or end between two of these questions.
    let has_other_agent =
        agents(engine).await?.is_empty() && is_answered(config) && agents(engine).await?.is_empty();
    let info: Value = engine.get("/info").await?;
    let own: Option<IpAddr> = text(&info, "/Swarm/NodeAddr").parse().ok();
    let uses_nftables = observed::read::<Engine>(info)
        .is_ok_and(|engine| engine.firewall == FirewallBackend::Nftables);
    let has_mesh = uses_nftables || (host.has_ipvs)();

    let client = Client::new(&config.socket);
    let is_removal = peers.is_empty();
    let mut changes = restrictions::NodeChanges::default();
    if is_removal {
        changes = restrictions::changes_on_node(&client, has_mesh).await;
    } else if !has_other_agent {
        version::refuse_unsupported(engine, &client).await?;
    }

    let is_preview = !is_removal && std::env::var_os(LINGER).is_some();
    peers.retain(|ip| Some(*ip) != own);
    Ok(Checked {
        version: portolan_command::VERSION.to_owned(),
        build,
        has_other_agent,
        nft_error: portolan_netfilter::check().err().map(|error| error.to_string()),
        firewall: (host.closed_ports)(config, &peers),
        is_firewalld_locked: portolan_netfilter::is_firewalld_locked(),
        encrypts_docker: encryption::covers_docker(&client).await,
        lacks_ipvs: !has_mesh,
        uses_nftables,
        user_namespace_warning: (host.user_namespace_warning)(config)
            .map(|warning| warning.without_subject()),
        no_fast_path: is_preview.then(|| (host.probe_fast_path)(config).err()).flatten(),
        lacks_wireguard: is_preview && (host.lacks_wireguard)(),
        is_on_vpn: own.is_some_and(host.is_on_vpn),
        changes,
        ..Checked::default()
    })
}

async fn report(
    engine: &Control,
    config: &Config,
    outdated: &[String],
    peers: &[IpAddr],
) -> Result<Report> {
    while agents(engine).await.unwrap_or_default().iter().all(|task| outdated.contains(task)) {
        sleep(POLL_INTERVAL).await;
    }
    let client = Client::new(&config.socket);
    let status = settled(&client, peers.len()).await;
    let losses = losses(&client, peers).await;
    let status = client.get("/v1/status").await.unwrap_or(status);
    let of_clear_text = status
        .findings
        .iter()
        .filter(|it| it.is(Code::NetworkNotEncrypted) || it.is(Code::OverlayExposed));
    let identity: IdentityList = client.get("/v1/identity").await.unwrap_or_default();
    let mut report = Report {
        clear_text_problems: of_clear_text.map(ToString::to_string).collect(),
        no_fast_path: no_fast_path(&status),
        members: alive(&status),
        gossip_port: config.gossip_port,
        has_identity: identity.cluster.is_some(),
        restricts_workers: identity.restricts_workers,
        survey: client.get("/v1/identity/repair").await.ok(),
        encryption: encryption::state(&client).await,
        losses,
        ports: status.ports.into_iter().filter(is_published).collect(),
        version: status.version,
        problems: status.problems,
    };
    let placed = if is_manager(&engine.get("/info").await?) {
        program::install_own()
    } else {
        program::remove(Path::new(NODE_USR))
    };
    report.problems.extend(placed.err().map(|error| {
        format!("cannot write /usr/local/bin/portolan: {error}; put `docker exec $(docker ps -qf name={SERVICE})` before each `portolan`")
    }));
    if let Err(error) = boot_unit::install(engine).await {
        report.problems.push(format!(
            "cannot install portolan-boot.service under /usr/local, so allow lists and bans are not enforced on Docker's ports after a boot until the agent starts: {error:#}; if /usr is read-only, install the unit by hand (docs/host.md)"
        ));
    }
    Ok(report)
}

/// Waits until the agent is ready, and then for a limited time until it has met the others and its state is steady.
async fn settled(client: &Client, members: usize) -> Status {
    let (mut ready_at, mut changed_at, mut last) = (None, Instant::now(), None);
    loop {
        sleep(POLL_INTERVAL).await;
        let status = client.get::<Status>("/v1/status").await.ok();
        let is_ready = |status: &Status| {
            status.waiting_for.is_empty() && !status.planes.iter().any(|plane| plane.loading)
        };
        let Some(status) = status.filter(is_ready) else { continue };
        let state = Some((status.ports.clone(), status.problems.len(), alive(&status)));
        if state != last {
            (last, changed_at) = (state, Instant::now());
        }
        let is_fast = no_fast_path(&status).is_none();
        let mut published = status.ports.iter().filter(|port| is_published(port));
        let is_well = status.problems.is_empty()
            && published.all(|port| port.active > 0 && (port.plane == "ebpf" || !is_fast));
        let steady = if is_well { STEADY_WINDOW } else { DEGRADED_STEADY_WINDOW };
        let is_steady = alive(&status) >= members && changed_at.elapsed() > steady;
        if is_steady || ready_at.get_or_insert_with(Instant::now).elapsed() > SETTLE_TIMEOUT {
            return status;
        }
    }
}

/// Returns the reason why the fast path serves nothing. It may have loaded, and have lost its test packet.
fn no_fast_path(status: &Status) -> Option<String> {
    let plane = status.planes.iter().find(|plane| plane.plane == "ebpf")?;
    if !plane.serving {
        return Some(plane.reason.clone());
    }
    let problem = status.findings.iter().find(|problem| problem.is(Code::FastPathFailed));
    problem.filter(|_| plane.frontends == 0).map(Problem::without_subject)
}

fn is_published(port: &PortRow) -> bool {
    port.frontend.starts_with("*:")
}

fn alive(status: &Status) -> usize {
    status.members.iter().filter(|(state, _)| state == "alive").map(|(_, count)| count).sum()
}

/// Tests the connections with the other agents. Tries again after a loss, because one of them may just be restarting.
async fn losses(client: &Client, peers: &[IpAddr]) -> Vec<String> {
    let mut losses = Vec::new();
    for pause in [Duration::ZERO, STEADY_WINDOW, STEADY_WINDOW * 2] {
        sleep(pause).await;
        let rows: Vec<PeerRow> = client.get("/v1/netcheck").await.unwrap_or_default();
        let rows =
            rows.into_iter().filter(|row| row.address.parse().is_ok_and(|ip| peers.contains(&ip)));
        // Each node reports its own side.
        losses = rows.flat_map(|row| row.local_problems).collect();
        if losses.is_empty() {
            break;
        }
    }
    losses
}
