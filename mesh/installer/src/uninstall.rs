//! `portolan swarm uninstall`: gives the ports back to Swarm's mesh, and then cleans every node.
//!
//! The order keeps requests from failing. The agents end, and their fast paths go on. Then all fast paths leave new
//! connections to Swarm's mesh. Only then does any node remove what the other nodes' open connections need.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use portolan_command::table::{count, shorten};
use portolan_config::DEFAULT_DNS_ADDRESS;
use serde_json::Value;

use crate::{
    args::UninstallArgs,
    credentials, encryption,
    image::Image,
    job::{self, Outcome},
    json::{items, text},
    lines::say,
    manager::{Manager, Node, Obstacle, names},
    preflight, restrictions,
    spec::{SECRET, SERVICE, Spec},
    step::Checked,
};

/// The time after which a fast path without an agent leaves new connections to Swarm's mesh by itself.
const LEASE_DURATION: Duration = Duration::from_secs(35);
const LISTED_CONTAINERS: usize = 20;

pub(super) async fn run(mut manager: Manager, args: &UninstallArgs) -> Result<()> {
    let (nodes, installed) = (manager.nodes().await?, manager.service().await?);
    refuse_plugin_networks(&manager).await?;
    let old = installed.as_ref().map(|service| Spec(service.spec.clone()));
    let image = image(&mut manager, args, old.as_ref()).await?;
    let mut spec = Spec::new(old.as_ref().map(|old| &old.0), &image)?;
    spec.place_everywhere()?;
    if args.target.dry_run {
        spec.let_jobs_linger();
    }
    let running = manager.running(installed.as_ref()).await?;
    let has_agent = |node: &Node| running.contains_key(&node.id);
    let timeout = args.target.timeout;

    say(&format!("Checking {} with {}", count(nodes.len(), "node"), image.name));
    let active: Vec<&Node> = nodes.iter().filter(|node| node.obstacle.is_none()).collect();
    let checked = job::run::<Checked>(&manager, &spec, ("check", &[]), &active, timeout).await?;
    preflight::refuse_other_agents(&checked)?;
    let encrypting = checked.iter().find(|(_, it)| it.as_ref().is_ok_and(|it| it.encrypts_docker));
    let encrypting = encrypting.map(|(node, _)| *node);
    if installed.is_some() {
        let changes = checked
            .iter()
            .flat_map(|(node, outcome)| outcome.iter().map(|it| (*node, &it.changes)));
        restrictions::name_changes(&manager, changes).await?;
    }
    warn_of_missing_ipvs(&checked);
    if let Err(error) = warn_of_dns_clients(&manager, &spec, &checked).await {
        say(&format!(
            "Warning: cannot check whether services use Portolan's DNS server: {error:#}"
        ));
    }
    let (mut able, mut unable) = (Vec::new(), Vec::new());
    for (node, outcome) in checked {
        match outcome {
            Ok(_) => able.push(node),
            Err(reason) => unable.push((node, reason)),
        }
    }
    if let Some((node, reason)) = unable.first().filter(|_| able.is_empty()) {
        bail!(
            "{} cannot run on any node ({}: {reason}); name another image with --image, or upgrade first with `portolan swarm install`; the Swarm is unchanged",
            image.name,
            node.name
        );
    }

    if args.target.dry_run {
        for node in &nodes {
            node.say(&match unable.iter().find(|(it, _)| it.id == node.id) {
                Some((_, reason)) => format!("not checked, and would keep Portolan's files and links: {reason}"),
                None if node.obstacle.is_some() => {
                    "not checked, and would keep Portolan's files and links: it is down, drained, paused or not Linux".to_owned()
                }
                None if has_agent(node) => "would have its agent removed and be cleaned up".to_owned(),
                None => "has no agent; anything left by an earlier one would be removed".to_owned(),
            });
        }
        say(
            "Docker would serve the ports and virtual addresses again, so tasks would see Docker's load balancer addresses instead of client addresses.",
        );
        let networks = if encrypting.is_some() { ", including on Docker's networks" } else { "" };
        say(&format!(
            "Portolan's encryption would be turned off{networks}. Its rules, holds and floating addresses would be removed, and its history deleted."
        ));
        say("This was a dry run.");
        return Ok(());
    }
    if let Some(node) = encrypting {
        encryption::open_docker(&manager, &spec, node, timeout).await?;
    }
    if let Some(service) = &installed {
        say(&format!("Removing the service {SERVICE} and returning the ports to Swarm's mesh"));
        manager.engine.remove(&format!("/services/{}", service.id)).await?;
    }
    let released = job::run::<bool>(&manager, &spec, ("release", &[]), &able, timeout).await?;
    let is_released =
        |node: &Node| released.iter().any(|(it, done)| it.id == node.id && done.is_ok());
    let holding = nodes.iter().filter(|node| node.obstacle != Some(Obstacle::Down));
    let holding = names(holding.filter(|node| has_agent(node) && !is_released(node)));
    if !holding.is_empty() {
        say(&format!(
            "Waiting {} s for the fast path to release the ports on {holding}",
            LEASE_DURATION.as_secs()
        ));
        tokio::time::sleep(LEASE_DURATION).await;
    }
    tokio::time::sleep(args.drain).await;

    let mut left = Vec::new();
    for (node, done) in job::run::<bool>(&manager, &spec, ("clean", &[]), &able, timeout).await? {
        match done {
            Ok(_) => node.say("clean"),
            Err(reason) => unable.push((node, reason)),
        }
    }
    for (node, reason) in unable {
        // No agent can have run where the image does not.
        if !has_agent(node) && !able.iter().any(|it| it.id == node.id) && !reason.is_late() {
            node.say(&format!("skipped, and had no agent: {reason}"));
        } else {
            node.say(&format!("not cleaned: {reason}"));
            left.push(node);
        }
    }
    for node in &nodes {
        let state = match node.obstacle {
            None => continue,
            Some(Obstacle::NotLinux) => {
                node.say("skipped: Portolan runs only on Linux");
                continue;
            }
            Some(Obstacle::Down) => "down",
            Some(Obstacle::Drained) => "drained",
            Some(Obstacle::Paused) => "paused",
        };
        node.say(&format!("not cleaned: the node is {state}"));
        left.push(node);
    }
    remove_secrets(&manager, old.as_ref()).await?;
    if !left.is_empty() {
        say("On each node that was not cleaned, run:");
        say(&format!("    {}", spec.clean_command()));
    }
    ensure!(
        left.is_empty(),
        "the service is removed, but parts of Portolan may remain on {}; run the command above there",
        names(left)
    );
    say(&format!(
        "Portolan is removed. The nodes keep its image, {}, and with Docker 20.10 one stopped container (docs/swarm.md).",
        image.name
    ));
    Ok(())
}

/// Names the nodes on which Swarm's mesh cannot take the ports back.
fn warn_of_missing_ipvs(checked: &[(&Node, Outcome<Checked>)]) {
    let lacking = checked.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.lacks_ipvs));
    let lacking = names(lacking.map(|(node, _)| *node));
    if !lacking.is_empty() {
        say(&format!(
            "Warning: IPVS is not loaded on {lacking}. Swarm's own mesh needs it, so published ports and virtual addresses will not answer there; run `modprobe ip_vs` and restart Docker, or install Portolan again."
        ));
    }
}

async fn warn_of_dns_clients(
    manager: &Manager,
    spec: &Spec,
    checked: &[(&Node, Outcome<Checked>)],
) -> Result<()> {
    let default = DEFAULT_DNS_ADDRESS.to_string();
    let server = spec.variable("DNS_ADDRESS").unwrap_or(&default);
    let uses_server = |service: &&Value| {
        let servers = items(service, "/Spec/TaskTemplate/ContainerSpec/DNSConfig/Nameservers");
        servers.iter().any(|address| address == server)
    };

    let services: Vec<Value> = manager.engine.get("/services").await?;
    let clients: Vec<&str> =
        services.iter().filter(uses_server).map(|service| text(service, "/Spec/Name")).collect();
    if !clients.is_empty() {
        say(&format!(
            "Warning: these services use Portolan's DNS server, and cannot resolve outside names without it: {}. Run `docker service update --dns-rm {server}` for each.",
            clients.join(", ")
        ));
    }

    let is_task =
        |name: &str| name.split_once('.').is_some_and(|(service, _)| clients.contains(&service));
    for (node, outcome) in checked {
        let Ok(Checked { dns_clients, .. }) = outcome else { continue };
        let Some(containers) = dns_clients else {
            node.say(&format!(
                "cannot check whether its containers use Portolan's DNS server, {server}"
            ));
            continue;
        };
        let others: Vec<String> =
            containers.iter().filter(|name| !is_task(name)).cloned().collect();
        if !others.is_empty() {
            say(&format!(
                "Warning: these containers on {} use Portolan's DNS server, and cannot resolve names without it: {}. Recreate them without `--dns {server}`.",
                node.name,
                shorten(&others, LISTED_CONTAINERS)
            ));
        }
    }
    Ok(())
}

/// Returns the image for the jobs. The nodes certainly have that of the running agents.
async fn image(manager: &mut Manager, args: &UninstallArgs, old: Option<&Spec>) -> Result<Image> {
    let Some(old) = old.filter(|_| args.target.image.is_none()) else {
        return Image::choose(manager, &args.target, old).await;
    };
    let (name, reference) = (old.image_name().to_owned(), old.image().to_owned());
    if args.target.with_registry_auth {
        manager.engine.set_credentials(credentials::of_image(&name).await?);
    }
    Ok(Image { name, reference, ..Image::default() })
}

/// Fails if the Swarm has networks of Portolan's plugin, which cannot work or be removed without agents.
async fn refuse_plugin_networks(manager: &Manager) -> Result<()> {
    let networks: Vec<Value> = manager.engine.get("/networks").await?;
    let is_ours = |driver: &str| {
        driver.rsplit('/').next().and_then(|name| name.split(':').next()) == Some("portolan")
    };
    let ours = networks.iter().filter(|network| is_ours(text(network, "/Driver")));
    let ours: Vec<&str> = ours.map(|network| text(network, "/Name")).collect();
    ensure!(
        ours.is_empty(),
        "some networks still use Portolan's plugin; move their services to other networks and run `docker network rm {}` first",
        ours.join(" ")
    );
    Ok(())
}

/// Removes the service's key, and the secrets of a rotation: `portolan_key_1` and so on.
async fn remove_secrets(manager: &Manager, old: Option<&Spec>) -> Result<()> {
    let used = old.map_or(&[][..], |old| items(&old.0, "/TaskTemplate/ContainerSpec/Secrets"));
    let key = used.iter().find(|secret| text(secret, "/File/Name") == "/etc/portolan.key");
    let secrets: Option<Vec<Value>> = manager.engine.get("/secrets").await?;
    for secret in secrets.unwrap_or_default() {
        let (id, name) = (text(&secret, "/ID"), text(&secret, "/Spec/Name"));
        let number = name.strip_prefix(SECRET).and_then(|rest| rest.strip_prefix('_'));
        if name == SECRET
            || number.is_some_and(|number| number.parse::<u32>().is_ok())
            || key.is_some_and(|key| text(key, "/SecretID") == id)
        {
            manager.engine.remove(&format!("/secrets/{id}")).await?;
        }
    }
    Ok(())
}
