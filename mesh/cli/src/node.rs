//! The commands that start and stop an agent.

use std::{sync::Once, time::Duration};

use portolan_api::{IdentityList, Leave};
use portolan_config::{Config, ConfigKey, Flags};

use super::{
    args::{AgentArgs, LeaveArgs},
    check::stack_file,
    configuration::{Sources, configuration},
    connection::{client, runtime},
    failure::Failure,
    machine::ThisMachine,
    output::{complain, print},
};
use crate::{
    agent,
    client::ClientError,
    log,
    reload::{self, Inheritance},
};

/// The time limit for leaving. The agent waits for the drain times of the node's services.
const LEAVE_TIMEOUT: Duration = Duration::from_hours(1);

const LAST_SIGNER: &str = "this deletes the key of the cluster's only signer; the other nodes go on, but can admit and remove nobody until you run `portolan identity recover NAME` on each of them";

/// Runs the agent until a signal or `portolan leave` stops it.
pub(crate) fn agent(socket: Option<String>, args: AgentArgs) -> Result<(), Failure> {
    if let Some(held) = args.check_reload {
        print(&format!("{}\n", reload::INHERITS))?;
        let config = configuration(socket, args.sources, ThisMachine::default())?;
        check_stacks(&config)?;
        log::filter(&config).map_err(Failure::input)?;
        let checked = runtime()?.block_on(async { agent::check_start(&config, &held) });
        return checked.map_err(|error| Failure::failed(format!("{error:#}")));
    }
    let inheritance = Inheritance::take();
    let machine = ThisMachine { wait: Some(wait_for_network) };
    let config = configuration(socket, args.sources, machine)?;
    // At a reload they have just been checked, and connections wait.
    if inheritance.is_none() {
        check_stacks(&config)?;
    }
    log::start(log::filter(&config).map_err(Failure::input)?, config.log_format)
        .map_err(Failure::failed)?;
    let lost = |error: &_| tracing::error!(%error, "cannot take over the sockets of the last agent; relayed connections end");
    let inheritance =
        inheritance.and_then(|taken| taken.inspect_err(lost).ok()).unwrap_or_default();
    let ended = run(config, inheritance);
    match (log::flush(), ended) {
        // Writing the reason would block, and the agent would not be started again.
        (false, Err(_)) => std::process::exit(1),
        (_, ended) => ended,
    }
}

fn check_stacks(config: &Config) -> Result<(), Failure> {
    let wrong = config.stacks.iter().filter_map(|stack| stack_file(stack).err());
    let wrong: Vec<_> = wrong.flat_map(|failure| failure.lines()).collect();
    if wrong.is_empty() { Ok(()) } else { Err(Failure::Input(wrong)) }
}

fn run(config: Config, inheritance: Inheritance) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))?;
    // A spawned task wakes up on one of the runtime's threads, and the main future on this one.
    let ended = runtime.block_on(runtime.spawn(agent::run(config, inheritance)));
    // A thread may hang in the disk or in a name lookup.
    runtime.shutdown_timeout(Duration::from_secs(1));
    let ended = ended
        .map_err(|crash| Failure::failed(format!("the agent has crashed: {crash}")))?
        .map_err(|error| Failure::failed(format!("{error:#}")))?;
    match ended {
        agent::End::Left | agent::End::Stayed => Ok(()),
        agent::End::Again(inheritance) => {
            Err(Failure::failed(reload::start_again(inheritance.map(|it| *it))))
        }
    }
}

/// Waits for a second, because at boot the agent may start before the network.
fn wait_for_network() {
    static TOLD: Once = Once::new();
    TOLD.call_once(|| {
        let missing =
            "advertise: not given, and this machine has no IPv4 address yet; waiting for one";
        complain(&[missing.to_owned()]);
    });
    agent::report_waiting("waiting for an IPv4 address");
    std::thread::park_timeout(Duration::from_secs(1));
}

/// Leaves the cluster. With `--clean` this also works if no agent runs.
pub(crate) fn leave(socket: Option<String>, args: LeaveArgs) -> Result<(), Failure> {
    let client = client(socket.clone()).with_timeout(LEAVE_TIMEOUT);
    let body = Leave { clean: args.clean };
    let left = runtime()?.block_on(async {
        if args.clean && client.get("/v1/identity").await.is_ok_and(|list| is_last_signer(&list)) {
            complain(&[LAST_SIGNER.to_owned()]);
        }
        client.post::<serde_json::Value>("/v1/leave", &body).await
    });
    match left {
        Ok(_) => print("left\n"),
        Err(ClientError::Unreachable { source, .. })
            if args.clean && source.kind() != std::io::ErrorKind::PermissionDenied =>
        {
            let mut flags = Flags::default();
            // The removal needs neither a key nor an address, and both may no longer exist.
            flags.0.set_flag(ConfigKey::Insecure, "true");
            flags.0.set_flag(ConfigKey::Advertise, "127.0.0.1");
            for (key, dir) in
                [(ConfigKey::StateDir, args.state_dir), (ConfigKey::BpfDir, args.bpf_dir)]
            {
                if let Some(dir) = dir {
                    flags.0.set_flag(key, &dir);
                }
            }
            let config = configuration(
                socket,
                Sources { config: args.config, flags },
                ThisMachine::default(),
            )?;
            if agent::has_last_signer(&config) {
                complain(&[LAST_SIGNER.to_owned()]);
            }
            agent::clean(&config).map_err(Failure::Failed)?;
            print("no agent was running; removed what an earlier agent had left behind\n")
        }
        Err(error) => Err(error.into()),
    }
}

fn is_last_signer(list: &IdentityList) -> bool {
    list.nodes.len() > 1 && list.nodes.iter().all(|node| node.signer == node.me)
}
