//! Generated trials of socket behaviour. The test holds both ends of each, and compares its figures with Docker's.

mod balancer;
mod ends;
mod generate;
mod options;
mod router;
mod stray;
mod tcp;
mod transfer;
mod trial;
mod udp;
mod way;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Engine, require, wait_until};

use crate::{
    answers::Difference,
    carrier::Carrier,
    netns::in_parallel,
    report::Report,
    scenario::Reference,
    settings::{self, Subject, stretched},
    world::{CHANGE_TIMEOUT, Phase, World},
};
use ends::Ends;
use router::Router;
use trial::{Action, Bind, Figures, Origin, Tcp, Trial, Udp};
use way::{OVERLAY_DELIVERY, PLANS, Plan, RELAY, SERVER_NODE, Way};

/// How long a packet may take in each attempt. A trial is repeated only while it is worse than with Docker.
const WAITS: [Duration; 4] = [
    Duration::from_millis(40),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
/// The same for Docker's first attempt. A late packet lowers what Portolan has to reach, so a total failure is repeated.
const DOCKER_WAIT: Duration = Duration::from_millis(25);
/// The number of plans that are also Docker's own ways.
const REFERENCES: u8 = 3;

/// Docker's figures, by the name of the way and the trial.
type Results = BTreeMap<(&'static str, Trial), Figures>;

/// Runs the trials on a Swarm of their own, whose nodes need a default route and a firewall rule.
pub(crate) fn compare(report: &mut Report, reference: Reference) -> Result<()> {
    require(&["ethtool"])?;
    let trials = selected_trials(report, reference)?;
    let mut world = World::start(way::workloads())?;
    let router = Router::start(&world)?;

    let docker = observe_docker(&world, &router, &trials)?;
    let failures = docker.values().filter(|figures| has_failed(figures)).count();
    let results = docker.len();
    report.progress(&format!("Docker alone, sockets: {results} results, {failures} are failures"));
    if settings::is_docker_only() {
        return Ok(());
    }

    world.load_portolan()?;
    world.install()?;
    world.replace()?;
    let open = |number| Way::open(&world, &router, number, REFERENCES + number);
    let mut ways = in_parallel(0..PLANS.len() as u8, open)?;
    compare_ways(report, false, &world, &mut ways, &trials, &docker)?;

    // Only the virtual machine's kernel is certain to have WireGuard.
    if reference == Reference::Stored {
        return Ok(());
    }
    if Engine::uses_nftables() && world.client().sh("ip link add wg0 type wireguard").is_err() {
        report.progress("LEFT OUT: sockets with encryption, because this kernel has no WireGuard");
        return Ok(());
    }
    world.sh(0, "$PORTOLAN encryption on")?;
    compare_ways(report, true, &world, &mut ways, &trials, &docker)
}

fn selected_trials(report: &Report, reference: Reference) -> Result<BTreeSet<Trial>> {
    let words = settings::list("PARITY_SOCKETS");
    if words == ["share"] || (words.is_empty() && reference == Reference::Stored) {
        let seed = settings::list("PARITY_SEED").first().map_or(Ok(1), |text| text.parse());
        let seed = seed.context("PARITY_SEED has to be a number")?;
        report.progress(&format!("the socket trials have the seed {seed}"));
        return Ok(generate::share(seed));
    }

    let mut trials = generate::all();
    if words != ["all"] {
        trials.retain(|trial| words.iter().all(|word| trial.to_string().contains(word)));
    }
    ensure!(!trials.is_empty(), "no trial's name contains all words of PARITY_SOCKETS");
    Ok(trials)
}

fn observe_docker(world: &World, router: &Router, trials: &BTreeSet<Trial>) -> Result<Results> {
    let results = in_parallel(0..REFERENCES, |number| {
        let way = Way::open(world, router, number, number)?;
        let needs_stand_in = way.plan.is_task && !world.has_ipvs;
        if needs_stand_in {
            balancer::add(world, &way)?;
        }
        wait_until_served(world, &way)?;
        if !way.plan.is_task {
            check_paths(&way)?;
        }

        let mut results = Results::new();
        for trial in trials {
            let is_needed = |plan: &Plan| reference_of(world, plan, trial) == Some(way.plan.name);
            if PLANS.iter().any(is_needed) {
                let mut figures = measure(&way, trial, DOCKER_WAIT)?;
                if has_failed(&figures) {
                    figures = measure(&way, trial, WAITS[1])?;
                }
                results.insert((way.plan.name, *trial), figures);
            }
        }
        if needs_stand_in {
            balancer::remove(world, &way)?;
        }
        Ok(results)
    })?;

    let results: Results = results.into_iter().flatten().collect();
    check_actions(&results)?;
    Ok(results)
}

/// Returns the way whose figures a plan has to reach, or `None` if the trial does not apply to it.
fn reference_of(world: &World, plan: &Plan, trial: &Trial) -> Option<&'static str> {
    let is_on_overlay = matches!(trial.origin, Origin::Lookalike | Origin::Twin);
    // Whoever chooses this delivery asks for Portolan's address and interface.
    let needs_engines_address = matches!(trial.bind, Bind::Address | Bind::Device)
        || trial.action == Action::Tcp(Tcp::View)
        || trial.origin == Origin::Twin;
    if (is_on_overlay && !plan.is_task)
        || (needs_engines_address && plan.labels == OVERLAY_DELIVERY)
    {
        return None;
    }

    // Where Swarm's mesh or its stand-in serves nobody, a task is held to `docker run -p`.
    let is_of_mesh = plan.is_task && !trial.is_ipv6 && (world.has_ipvs || trial.origin.is_far());
    Some(match (is_of_mesh, plan.entry) {
        (false, _) => "label-own",
        (true, SERVER_NODE) => "task-own",
        (true, _) => "task-other",
    })
}

fn compare_ways(
    report: &mut Report,
    is_encrypted: bool,
    world: &World,
    ways: &mut [Way],
    trials: &BTreeSet<Trial>,
    docker: &Results,
) -> Result<()> {
    let (title, prefix) =
        if is_encrypted { ("with encryption", "encrypted ") } else { ("new containers", "") };
    let differences = in_parallel(ways, |way| {
        wait_until_served(world, way).with_context(|| way.plan.name)?;
        let mut differences = Vec::new();
        for trial in trials {
            let Some(reference) = reference_of(world, &way.plan, trial) else { continue };
            let expected = docker.get(&(reference, *trial)).context("Docker has no result")?;
            let question = format!("{prefix}{}: {trial}", way.plan.name);
            differences.extend(judge(&question, way, trial, expected)?);
        }
        Ok(differences)
    })?;

    report.progress(&format!("{title}, sockets: {} trials, {} ways", trials.len(), PLANS.len()));
    report.differences(title, Subject::Sockets, &differences.concat());
    Ok(())
}

/// Returns the figures that stay below Docker's in all attempts.
fn judge(question: &str, way: &Way, trial: &Trial, docker: &Figures) -> Result<Vec<Difference>> {
    let mut differences = Vec::new();
    if has_failed(docker) {
        return Ok(differences);
    }

    for wait in WAITS {
        let figures = measure(way, trial, wait)?;
        differences.clear();
        for (name, expected) in docker {
            let value = figures.get(name).copied().unwrap_or(0);
            if value < *expected {
                let change = format!("{name}: {value}");
                differences.push(Difference::new(question, change, &expected.to_string()));
            }
        }
        if !differences.iter().any(|difference| Report::is_worse(Subject::Sockets, difference)) {
            break;
        }
    }
    Ok(differences)
}

fn has_failed(figures: &Figures) -> bool {
    figures.values().all(|value| *value == 0)
}

fn measure(way: &Way, trial: &Trial, wait: Duration) -> Result<Figures> {
    let ends = Ends::new(way, trial, stretched(wait)).with_context(|| trial.to_string())?;
    let mut figures = Figures::new();
    let mut servers = Vec::new();
    // An error only ends the trial early. The figures show how far it got.
    let _ended = match trial.action {
        Action::Udp(action) => udp::run(&ends, action, &mut servers, &mut figures),
        Action::Tcp(action) => tcp::run(&ends, action, &mut servers, &mut figures),
    };
    ends.finish()?;
    Ok(figures)
}

/// Waits until a way serves both protocols, and its own plane carries its clients.
fn wait_until_served(world: &World, way: &Way) -> Result<()> {
    let has_portolan = world.phase != Phase::DockerAlone;
    let is_relayed = way.plan.labels == RELAY;
    let versions = if has_portolan || !way.plan.is_task { &[false, true][..] } else { &[false] };

    for &is_ipv6 in versions {
        let control = |action| Trial { is_ipv6, bind: Bind::Dual, ..Trial::new(action) };
        wait_until(CHANGE_TIMEOUT, format!("the control works, with IPv6: {is_ipv6}"), || {
            let echo = measure(way, &control(Action::Udp(Udp::Echo)), WAITS[2])?;
            ensure!(echo.get("answers") == Some(&4), "{echo:?}");

            let trial = control(Action::Tcp(Tcp::Transfer));
            let ends = Ends::new(way, &trial, stretched(WAITS[2]))?;
            let peer = tcp::peer(&ends)?;
            let carrier = Carrier::from_peer(&world.networks, peer, false);
            let is_fast = Some(peer) == ends.source;
            ensure!(!has_portolan || is_fast != is_relayed, "{peer} came by {carrier}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Fails unless each path treats a large answer as it should.
fn check_paths(way: &Way) -> Result<()> {
    let paths = [(Origin::Narrow, 3), (Origin::NarrowSilent, 0), (Origin::Silent, 4)];
    for (origin, expected) in paths {
        let trial = Trial { origin, down: 1400, ..Trial::new(Action::Udp(Udp::Echo)) };
        wait_until(CHANGE_TIMEOUT, format!("{origin:?} passes {expected} of 4 answers"), || {
            let answers = measure(way, &trial, WAITS[2])?.get("answers").copied();
            Ok((answers.unwrap_or(0) == expected).then_some(()))
        })?;
    }
    Ok(())
}

/// Fails unless each action gets to its end somewhere with Docker. A broken one would otherwise pass forever.
fn check_actions(docker: &Results) -> Result<()> {
    let mut works: BTreeMap<Action, bool> = BTreeMap::new();
    for ((_, trial), figures) in docker {
        let has_result = figures.iter().any(|(name, value)| *name != "connections" && *value > 0);
        *works.entry(trial.action).or_default() |= has_result;
    }
    works.retain(|_, works| !*works);
    ensure!(works.is_empty(), "the control failed: {:?} never works with Docker", works.keys());
    Ok(())
}
