//! Checks every node before an installation changes anything.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use portolan_netfilter::UNLOCK_FIREWALLD;

use crate::{
    args::InstallArgs,
    image::Image,
    job::{self, NoAnswer, Outcome},
    lines::say,
    manager::{Manager, Node, Obstacle, Task, addresses, names},
    spec::Spec,
    ssh,
    step::Checked,
    version,
};

/// The end of every refusal.
const UNCHANGED: &str = "the Swarm is unchanged";

/// The nodes of a Swarm that Portolan can be installed on.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// The nodes that can run an agent.
    pub(super) fit: Vec<(&'a Node, Checked)>,
    /// The nodes on which the image does not run.
    pub(super) excluded: Vec<&'a Node>,
    /// The subset with the right architecture.
    pub(super) faulty: Vec<&'a Node>,
}

/// The answers of the nodes to their check.
pub(super) type Outcomes<'a> = Vec<(&'a Node, Outcome<Checked>)>;

/// Runs the image on every node. Copies it to those that lack it, if the options say so.
pub(super) async fn check<'a>(
    manager: &Manager,
    args: &InstallArgs,
    (spec, image): (&Spec, &Image),
    nodes: &'a [Node],
) -> Result<Outcomes<'a>> {
    for node in nodes {
        if let Some(obstacle) = node.obstacle {
            node.say(&format!("skipped: {}", describe(obstacle, node, image)));
        }
    }
    let active: Vec<&Node> = nodes.iter().filter(|node| node.obstacle.is_none()).collect();
    let identify = image.build.iter().flat_map(|_| ["--image".to_owned(), image.name.clone()]);
    let options: Vec<String> =
        identify.chain(["--peers".to_owned()]).chain(addresses(active.iter().copied())).collect();
    let timeout = args.target.timeout;

    // The nodes that have this build for certain, and those that ssh has not reached.
    let mut holders = Vec::new();
    let mut unreached = Vec::new();
    if image.build.is_some() {
        let own = manager.own_id().await?;
        let mut others = active.clone();
        others.retain(|node| node.id != own && image.runs_on(&node.architecture));
        holders.push(own);
        // The copy comes first, because a node that lacks the image may keep the check waiting until the timeout.
        if let Some(user) = args.ssh.as_deref().filter(|_| !image.is_own) {
            unreached = ssh::copy(manager, image, &others, user, timeout).await?;
            others.retain(|node| unreached.iter().all(|other| other.id != node.id));
            holders.extend(others.iter().map(|node| node.id.clone()));
        }
    }
    let outcomes =
        job::run::<Checked>(manager, spec, ("check", &options), &active, timeout).await?;
    let outcomes = outcomes.into_iter().map(|(node, outcome)| {
        let has_image = holders.contains(&node.id);
        (node, if has_image { outcome.map_err(NoAnswer::with_image) } else { outcome })
    });
    let outcomes: Outcomes<'a> = outcomes.collect();
    // A node may have the image although ssh has failed.
    let lacking = lacking_image(&outcomes, image);
    unreached.retain(|node| lacking.iter().any(|(other, _)| other.id == node.id));
    ensure!(
        unreached.is_empty(),
        "cannot copy the image to {}; `ssh ADDRESS docker version` must work without prompting; otherwise choose another user with --ssh USER, or copy the image with `docker save` and `docker load`; {UNCHANGED}",
        names(unreached)
    );
    Ok(outcomes)
}

/// Prints a line for each node that will get no agent.
///
/// # Errors
/// Fails if an installation would leave the Swarm worse than it is.
pub(super) fn judge<'a>(
    args: &InstallArgs,
    (spec, image): (&Spec, &Image),
    (nodes, outcomes): (&'a [Node], Outcomes<'a>),
    running: &BTreeMap<String, Task>,
) -> Result<Plan<'a>> {
    if spec.uses_host_names() {
        refuse_twins(&nodes.iter().filter(|node| node.obstacle.is_none()).collect::<Vec<_>>())?;
    }
    refuse_other_agents(&outcomes)?;
    refuse_missing_image(&lacking_image(&outcomes, image), image, args)?;
    refuse_unsupported_image(&outcomes, image)?;
    let plan = sort(outcomes, image, running)?;
    // Managers that keep their agents will do.
    let keeps =
        |node: &Node| node.obstacle == Some(Obstacle::Paused) && running.contains_key(&node.id);
    ensure!(
        plan.fit.iter().any(|(node, _)| node.is_manager)
            || (!plan.fit.is_empty() && nodes.iter().any(|node| node.is_manager && keeps(node))),
        "no manager can run an agent, and only managers know the services; fix the problem shown for each manager, run `docker node update --availability active NODE` for a drained one, or use systemd units (docs/install.md); {UNCHANGED}"
    );
    if !args.ignore_firewall {
        refuse_closed_ports(&plan, running)?;
    }
    Ok(plan)
}

/// Prints the commands that open a node's firewall.
pub(super) fn say_commands(node: &Node, heading: &str, commands: &[String]) {
    if !commands.is_empty() {
        node.say(&format!("{heading}; run on that node:"));
    }
    for command in commands {
        say(&format!("    {command}"));
    }
}

fn describe(obstacle: Obstacle, node: &Node, image: &Image) -> String {
    let state = match obstacle {
        Obstacle::NotLinux => return "Portolan runs only on Linux".to_owned(),
        Obstacle::Down => "down",
        Obstacle::Drained => "drained",
        Obstacle::Paused => "paused",
    };
    let first = match image.build {
        Some(_) => format!(", if it has the image: {}", ssh::command(&image.name, node, "")),
        None => String::new(),
    };
    format!("the node is {state}; Swarm starts this agent there once the node is active{first}")
}

/// Fails if two nodes have one host name. Swarm allows that, but an agent is known by its name.
fn refuse_twins(nodes: &[&Node]) -> Result<()> {
    for twins in nodes.chunk_by(|a, b| a.name == b.name).filter(|twins| twins.len() > 1) {
        for node in twins {
            node.say("has the same host name as another node");
        }
    }
    ensure!(
        nodes.is_sorted_by(|a, b| a.name < b.name),
        "each node needs a unique host name; change one with `hostnamectl set-hostname NAME`, and try again when `docker node ls` shows it; {UNCHANGED}"
    );
    Ok(())
}

/// Returns the nodes that could run the image, but have none or another one of that name. Each comes with the evidence.
fn lacking_image<'a>(
    outcomes: &[(&'a Node, Outcome<Checked>)],
    image: &Image,
) -> Vec<(&'a Node, String)> {
    let is_local = image.build.is_some();
    let has_run_elsewhere = outcomes.iter().any(|(_, outcome)| outcome.is_ok());
    let lacking = outcomes.iter().filter_map(|(node, outcome)| {
        let evidence = match outcome {
            Ok(checked) if checked.build != image.build => {
                "it has a different image with that name".into()
            }
            Err(NoAnswer::NoImage(error)) => format!("Docker says: {error}"),
            // No registry has this image, so the pull cannot succeed.
            Err(NoAnswer::Pulling) if is_local => "Docker is still waiting for a registry; if the node has the image, increase --timeout".into(),
            // The manager's copy may be a newer one.
            Err(NoAnswer::OldImage) if is_local && has_run_elsewhere => {
                "it has an older image with that name".into()
            }
            _ => return None,
        };
        image.runs_on(&node.architecture).then_some((*node, evidence))
    });
    lacking.collect()
}

fn refuse_missing_image(
    lacking: &[(&Node, String)],
    image: &Image,
    args: &InstallArgs,
) -> Result<()> {
    if lacking.is_empty() {
        return Ok(());
    }
    let name = &image.name;
    let nodes = names(lacking.iter().map(|(node, _)| *node));
    if image.build.is_none() {
        for (node, evidence) in lacking {
            node.say(&format!("cannot pull {name}; {evidence}"));
        }
        bail!(
            "{nodes} cannot pull the image; `docker pull {name}` there shows why, and a private registry needs --with-registry-auth; {UNCHANGED}"
        );
    }
    for (node, evidence) in lacking {
        let command = ssh::command(name, node, args.ssh.as_deref().unwrap_or_default());
        node.say(&format!("does not have the local build of {name}; to copy it, run this on the current node: {command}"));
        node.say(evidence);
    }
    let registry = image.registry_error.as_ref().map(|error| format!(" (it says: {error})"));
    let automatic = if image.is_own || args.ssh.is_some() { "" } else { "add --ssh, or " };
    bail!(
        "no registry has the image{}, and it is missing on {nodes}; {automatic}run the commands above and try again; {UNCHANGED}",
        registry.unwrap_or_default()
    )
}

/// Fails if a node has an agent that is not a task of the service.
pub(super) fn refuse_other_agents(outcomes: &[(&Node, Outcome<Checked>)]) -> Result<()> {
    let taken = outcomes.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.has_other_agent));
    let taken = names(taken.map(|(node, _)| *node));
    ensure!(
        taken.is_empty(),
        "an agent is already running on {taken}, started by systemd or by hand, and this command manages only the global service; to remove that agent, run `portolan leave --clean` and `systemctl disable portolan` there; {UNCHANGED}"
    );
    Ok(())
}

/// Fails if the image is older than 0.8.
fn refuse_unsupported_image(outcomes: &[(&Node, Outcome<Checked>)], image: &Image) -> Result<()> {
    for checked in outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok()) {
        ensure!(
            !version::is_unsupported(&checked.version),
            "{} has version {}, and this binary installs only 0.8 and later; name a newer image with --image; {UNCHANGED}",
            image.name,
            checked.version
        );
    }
    Ok(())
}

/// Sorts the nodes by their outcomes, and prints a line for each one that has failed.
fn sort<'a>(
    outcomes: Vec<(&'a Node, Outcome<Checked>)>,
    image: &Image,
    running: &BTreeMap<String, Task>,
) -> Result<Plan<'a>> {
    let (mut plan, mut endangered, mut silent) = (Plan::default(), Vec::new(), Vec::new());
    for (node, outcome) in outcomes {
        let outcome = outcome.and_then(|checked| {
            checked.nft_error.clone().map_or(Ok(checked), |error| Err(NoAnswer::Failed(error)))
        });
        match outcome {
            Ok(checked) => {
                for problem in &checked.engine_problems {
                    node.say(&format!("{}: {}", problem.code, problem.without_subject()));
                }
                if let Some(warning) = &checked.user_namespace_warning {
                    node.say(&format!("warning: {warning}"));
                }
                plan.fit.push((node, checked));
                continue;
            }
            Err(reason @ NoAnswer::Unscheduled) => {
                node.say(&format!("skipped: {reason}"));
                continue;
            }
            Err(NoAnswer::OldImage) => bail!(
                "{} is too old for `portolan swarm`; name a newer image with --image; {UNCHANGED}",
                image.name
            ),
            Err(_) if !image.runs_on(&node.architecture) => {
                node.say(&format!("skipped: the image is not built for {}", node.architecture));
            }
            Err(reason) => {
                node.say(&format!("cannot run Portolan: {reason}"));
                plan.faulty.push(node);
                silent.extend(reason.is_late().then_some(node));
            }
        }
        plan.excluded.push(node);
        endangered.extend(running.contains_key(&node.id).then_some(node));
    }
    ensure!(
        endangered.is_empty(),
        "the image does not run on {}, where an agent is currently running; fix the problem above; {UNCHANGED}",
        names(endangered)
    );
    ensure!(
        silent.is_empty(),
        "no answer from {}; try again, or leave a node out with `docker node update --availability pause NODE`; {UNCHANGED}",
        names(silent)
    );
    Ok(plan)
}

/// Fails if a firewall would keep a new agent from the others or from its tasks. It would take over ports, and not serve them.
fn refuse_closed_ports(plan: &Plan<'_>, running: &BTreeMap<String, Task>) -> Result<()> {
    if plan.fit.iter().all(|(node, _)| running.contains_key(&node.id)) {
        return Ok(());
    }
    let is_blocked =
        |checked: &Checked| checked.is_firewalld_locked || !checked.firewall.commands.is_empty();
    let closed = plan.fit.iter().filter(|(_, checked)| is_blocked(checked));
    for (node, checked) in closed.clone() {
        if checked.is_firewalld_locked {
            let heading = "firewalld has locked its table, so Portolan cannot allow traffic to and from its tasks";
            say_commands(node, heading, &[UNLOCK_FIREWALLD.to_owned()]);
        }
        say_commands(node, "its firewall blocks Portolan's ports", &checked.firewall.commands);
    }
    let closed = names(closed.map(|(node, _)| *node));
    ensure!(
        closed.is_empty(),
        "a firewall blocks Portolan on {closed}; run the commands above and try again, or add --ignore-firewall; {UNCHANGED}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_that_cannot_run_the_image_is_left_out_unless_its_agent_works() {
        let node = |id: &str, architecture: &str| json!({"ID": id, "Description": {"Platform": {"Architecture": architecture}}});
        let nodes =
            Node::parse_all(&[node("a", "x86_64"), node("b", "aarch64"), node("c", "x86_64")]);
        let image = Image { architectures: vec!["amd64".into()], ..Image::default() };
        let outcomes = |last: NoAnswer| {
            nodes
                .iter()
                .zip([Ok(Checked::default()), Err(NoAnswer::NoImage(String::new())), Err(last)])
                .collect()
        };
        let rejected: Vec<_> = outcomes(NoAnswer::Rejected("no such mount".into()));
        assert!(lacking_image(&rejected, &image).is_empty());
        let plan = sort(rejected.clone(), &image, &BTreeMap::new()).unwrap();
        assert_eq!((names(plan.excluded), names(plan.faulty)), ("b, c".into(), "c".into()));

        let running = [("b".to_owned(), Task::default())].into();
        let error = sort(rejected, &image, &running).unwrap_err().to_string();
        assert!(error.starts_with("the image does not run on b,"), "{error}");
        let silent = outcomes(NoAnswer::Late(String::new()));
        let error = sort(silent, &image, &BTreeMap::new()).unwrap_err().to_string();
        assert!(error.starts_with("no answer from c;"), "{error}");
    }

    #[test]
    fn a_pull_that_does_not_end_means_a_missing_image_unless_a_registry_has_it() {
        let nodes = Node::parse_all(&[json!({"ID": "a"})]);
        let outcomes = vec![(&nodes[0], Err(NoAnswer::Pulling))];
        let local = Image { build: Some("00".into()), ..Image::default() };
        assert_eq!(lacking_image(&outcomes, &local).len(), 1);
        assert!(lacking_image(&outcomes, &Image::default()).is_empty());
        for reason in [NoAnswer::Pulling, NoAnswer::NoImage("no space left".into())] {
            assert!(lacking_image(&[(&nodes[0], Err(reason.with_image()))], &local).is_empty());
        }
        let error = sort(outcomes, &Image::default(), &BTreeMap::new()).unwrap_err().to_string();
        assert!(error.starts_with("no answer from a;"), "{error}");
    }
}
