//! The command `portolan agent`: reads the configuration, starts the log and the runtime, and runs the agent.

use std::{sync::Once, time::Duration};

use portolan_cli::{AgentArgs, stack_file};
use portolan_command::{
    configuration::configuration,
    connection::runtime,
    failure::Failure,
    machine::ThisMachine,
    output::{complain, print},
};
use portolan_config::Config;

use crate::{
    agent, log,
    reload::{self, Inheritance},
    start, systemd,
};

/// Runs the agent until a signal or `portolan leave` stops it.
pub(crate) fn agent(socket: Option<String>, args: AgentArgs) -> Result<(), Failure> {
    if let Some(held) = args.check_reload {
        print(&format!("{}\n", reload::INHERITS))?;
        let config = configuration(socket, args.sources, ThisMachine::default())?;
        check_stacks(&config)?;
        log::filter(&config).map_err(Failure::input)?;
        let checked = runtime()?.block_on(async { start::check_start(&config, &held) });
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
    let lost = |error: &_| tracing::error!(%error, "cannot take over the previous agent's sockets; relayed connections will be closed");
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
        .map_err(|crash| Failure::failed(format!("the agent crashed: {crash}")))?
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
            "advertise: not set, and this machine has no IPv4 address yet; waiting for one";
        complain(&[missing.to_owned()]);
    });
    systemd::report_waiting("waiting for an IPv4 address");
    std::thread::park_timeout(Duration::from_secs(1));
}
