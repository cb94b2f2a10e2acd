//! What containers get from their DNS server: every container asks for every name, with every type and transport.
//!
//! Some containers keep Docker's default. The others name the site's resolver, and their replacements name Portolan's
//! DNS server instead. No answer needs IPVS, so the engine under test is always the reference.

mod dig;
mod site;

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Context, Result, ensure};
use portolan_testbed::wait_until;

use crate::{
    answers::{Answer, Answers, Selection},
    container::Container,
    netns::in_parallel,
    networks::{FOREIGN, GATEWAY_BRIDGE, INGRESS},
    workload::{Kind, Network, PUBLIC_PORT, Workload},
    world::{CHANGE_TIMEOUT, World},
};
use dig::{Query, Response, Transport};

pub(crate) use dig::NO_RESPONSE;
pub(crate) use site::start_resolvers;

const OVERLAY: &str = "names";
const BRIDGE: Network = Network::bridge("office", "--subnet 172.30.4.0/24");
/// The alias of both containers on the bridge.
const ALIAS: &str = "desk";
const TYPES: [&str; 5] = ["A", "AAAA", "MX", "SRV", "TXT"];
/// The length of a task's id, which is part of its container's name.
const TASK_ID_LENGTH: usize = 25;

/// Each workload publishes a port, so that an agent adds its interface and rules to the container.
pub(crate) fn workloads() -> Vec<Workload> {
    let task = |name, node| Workload::probe(name, Kind::Task(node)).on(OVERLAY);
    let container = |name| Workload::probe(name, Kind::Container(0));
    let desk = |name| container(name).attached(BRIDGE).options(&format!("--network-alias {ALIAS}"));

    let workloads = [
        task("default-task", 0),
        task("switched-task", 1).resolver(site::RESOLVER),
        desk("default-desk"),
        desk("switched-desk").resolver(site::RESOLVER),
        // On the default bridge, Docker's own resolver is not in between.
        container("switched-plain").resolver(site::RESOLVER),
    ];
    workloads.into_iter().zip(8301..).map(|(load, port)| load.publish(port, PUBLIC_PORT)).collect()
}

/// Waits until each container resolves a name of the site and those of its network's workloads. This is the control.
pub(crate) fn wait_resolved(world: &World) -> Result<()> {
    let workloads = workloads();
    for (workload, container) in workloads.iter().zip(world.containers_of(&workloads)?) {
        let peers =
            workloads.iter().filter(|it| it.network.is_some() && it.network == workload.network);
        let names = peers.map(|peer| peer.name.as_str()).chain([site::HOST]);
        let queries: Vec<Query> = names.map(|name| Query::new(name, name, "A")).collect();

        wait_until(CHANGE_TIMEOUT, format!("{} resolves its names", workload.name), || {
            let responses = dig::ask(&container, Transport::Udp, &queries)?;
            ensure!(responses.iter().all(|it| !it.records.is_empty()), "{responses:?}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

pub(crate) fn observe(world: &World, is_selected: Selection) -> Result<Answers> {
    let workloads = workloads();
    let containers = world.containers_of(&workloads)?;
    let owners = owners(world, &containers)?;
    let queries = queries(world, &workloads, &containers, &owners)?;

    let batches = containers.iter().flat_map(|asker| Transport::ALL.map(|way| (asker, way)));
    let answers = in_parallel(batches, |(asker, transport)| {
        let question = |query: &Query| {
            format!("{} asks for {} of {} over {transport:?}", asker.name, query.kind, query.title)
        };
        let mut selected = queries.clone();
        selected.retain(|query| is_selected(&question(query)));

        let responses = dig::ask(asker, transport, &selected)?;
        let values = responses.iter().map(|it| Answer::new(describe(world, &owners, it)));
        Ok(selected.iter().map(question).zip(values).collect::<Answers>())
    })?;
    Ok(answers.into_iter().flatten().collect())
}

/// Returns the workload of each address on a user's network or the default bridge.
fn owners(world: &World, containers: &[Container]) -> Result<BTreeMap<IpAddr, String>> {
    let mut owners = BTreeMap::new();
    for container in containers {
        for address in container.netns().addresses()? {
            if ![FOREIGN, GATEWAY_BRIDGE, INGRESS].contains(&world.networks.name(address)) {
                owners.insert(address, container.name.clone());
            }
        }
    }
    Ok(owners)
}

fn queries(
    world: &World,
    workloads: &[Workload],
    containers: &[Container],
    owners: &BTreeMap<IpAddr, String>,
) -> Result<Vec<Query>> {
    let mut fixed: Vec<String> = site::NAMES.map(str::to_owned).into();
    fixed.push(ALIAS.to_owned());
    for Workload { name, network, .. } in workloads {
        fixed.extend([name.clone(), name.to_uppercase(), format!("tasks.{name}")]);
        fixed.extend(network.map(|network| format!("{name}.{}", network.name)));
    }

    // Each name has a title, which stays the same when its container is replaced.
    let mut names: Vec<(String, String)> = fixed.into_iter().map(|it| (it.clone(), it)).collect();
    for container in containers {
        let host_name = container.read("/etc/hostname")?.trim().to_owned();
        names.push((format!("{}'s host name", container.name), host_name));
    }

    let mut queries = Vec::new();
    for (title, name) in &names {
        queries.extend(TYPES.map(|kind| Query::new(title, name, kind)));
    }
    let client = (IpAddr::from(world.cluster.client.ipv4()), "another machine".to_owned());
    for (address, owner) in owners.clone().into_iter().chain([client]) {
        let name = dig::reverse_name(address).context("no container here has an IPv6 address")?;
        queries.push(Query::new(&format!("{owner}'s address"), &name, "PTR"));
    }
    Ok(queries)
}

/// Returns a response without the addresses and ids that change with each container.
fn describe(world: &World, owners: &BTreeMap<IpAddr, String>, response: &Response) -> String {
    // Servers differ in how many records they leave in a truncated response, and clients discard them all.
    if response.is_truncated {
        return "truncated".to_owned();
    }

    let describe_data = |data: &str| {
        let Ok(address) = data.parse::<IpAddr>() else {
            let labels = data.split('.').filter(|label| label.len() != TASK_ID_LENGTH);
            return labels.collect::<Vec<_>>().join(".");
        };
        match (owners.get(&address), world.networks.name(address)) {
            (Some(owner), _) => format!("of {owner}"),
            (None, OVERLAY) => "of a service".to_owned(),
            (None, _) => address.to_string(),
        }
    };
    let records = response.records.iter();
    let mut records: Vec<_> =
        records.map(|(kind, data)| format!(", {kind} {}", describe_data(data))).collect();
    records.sort_unstable();
    format!("{}{}", response.status, records.concat())
}
