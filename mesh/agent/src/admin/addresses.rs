//! The requests about floating addresses. A new address is declared only after all nodes have looked at it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use futures_util::{StreamExt, future::join_all, stream};
use portolan_api::{AddAddress, AddressRow};
use portolan_model::{
    AddressOptions, MAX_ADDRESSES, MacAddress, Service, ServiceId, Snapshot, parse_floating,
    parse_link,
};
use tokio::time::timeout;

use super::{
    commands::{Answer, ask},
    refusal::{Body, Refusal},
};
use crate::agent::{
    kernel::floating::{Survey, answered_by},
    runner::Command,
    serve::{
        questions::{self, Question},
        views::{Facts, no_candidate},
    },
    shared::Shared,
};

/// The longest wait for one node's answer, and the number of nodes that are asked at once.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
const AT_ONCE: usize = 128;
/// The longest wait until a node holds a new address, or none holds a removed one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn list(State(shared): State<Shared>) -> Json<Vec<AddressRow>> {
    Json(Facts::gather(&shared).await.addresses())
}

pub(super) async fn add(
    State(shared): State<Shared>,
    Body(AddAddress { address, options }): Body<AddAddress>,
) -> Answer<AddressRow> {
    let ip = parse(&address)?;
    if options.nodes.len() > AddressOptions::MAX_NODES {
        let most = AddressOptions::MAX_NODES;
        return Err(Refusal::bad_input(format!("name at most {most} nodes, or none for all")));
    }
    let mut names = options.nodes.iter().map(|name| name.parse::<ServiceId>());
    if let Some(error) = names.find_map(Result::err) {
        return Err(Refusal::bad_input(format!("a node's name: {error}")));
    }
    if let Some(Err(error)) = options.link.as_deref().map(parse_link) {
        return Err(Refusal::bad_input(error.to_string()));
    }
    check(&shared, [(ip, &options)].into()).await?;
    declare(&shared, ip, Some(options.clone()), |snapshot| {
        snapshot.addresses.get(&ip).is_some_and(|view| {
            let holders = snapshot.holders(view);
            let is_right = |node| options.allows(&snapshot.node_name(node));
            let is_held = !holders.is_empty()
                && holders.iter().all(|(node, claim)| is_right(node) && !claim.is_pending);
            view.options.as_ref() == Some(&options)
                && (is_held || view.parts.values().any(|part| part.problem.is_some()))
        })
    })
    .await?;
    row(&shared, ip).await.map(Json)
}

pub(super) async fn remove(
    State(shared): State<Shared>,
    Path(address): Path<String>,
) -> Answer<AddressRow> {
    let ip = parse(&address)?;
    let before = row(&shared, ip).await?;
    if let Some(service) = before.services.first().filter(|_| !before.added) {
        let error = format!(
            "service {service} declares {ip}; remove the address from its stack file or labels"
        );
        return Err(Refusal::new(StatusCode::CONFLICT, error));
    }
    declare(&shared, ip, None, |snapshot| {
        let view = snapshot.addresses.get(&ip);
        view.is_none_or(|view| !view.services.is_empty() || snapshot.holders(view).is_empty())
    })
    .await?;
    Ok(Json(before))
}

/// Refuses a stack file whose services declare an address that the cluster cannot have.
pub(super) async fn check_services(shared: &Shared, services: &[Service]) -> Result<(), Refusal> {
    let declared = services.iter().filter_map(|service| service.floating.as_ref());
    let declared = declared.flat_map(|it| it.ips.iter().map(|ip| (*ip, &it.options)));
    let snapshot = shared.snapshot();
    let known = |ip: &IpAddr| snapshot.addresses.get(ip)?.options.as_ref();
    let new: BTreeMap<_, _> = declared.filter(|(ip, options)| known(ip) != Some(options)).collect();
    if new.is_empty() { Ok(()) } else { check(shared, new).await }
}

async fn check(shared: &Shared, wanted: BTreeMap<IpAddr, &AddressOptions>) -> Result<(), Refusal> {
    let snapshot = shared.snapshot();
    if !snapshot.synced {
        let error = "this node has not heard from its cluster yet; see `portolan status`";
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error));
    }
    let all: BTreeSet<IpAddr> =
        snapshot.floating().map(|(ip, ..)| ip).chain(wanted.keys().copied()).collect();
    if all.len() > MAX_ADDRESSES {
        let error =
            format!("a cluster can have {MAX_ADDRESSES} floating addresses; remove others first");
        return Err(Refusal::new(StatusCode::CONFLICT, error));
    }
    let mut errors = Vec::new();
    // A node answers only a few questions at once.
    for some in Vec::from_iter(wanted).chunks(4) {
        let found = some.iter().map(async |(ip, options)| {
            Some(format!("address {ip}: {}", obstacle(shared, &snapshot, *ip, options).await?))
        });
        errors.extend(join_all(found).await.into_iter().flatten());
    }
    if errors.is_empty() { Ok(()) } else { Err(Refusal::all(StatusCode::CONFLICT, errors)) }
}

/// Returns why the cluster cannot have an address. Nodes that do not answer have no say.
async fn obstacle(
    shared: &Shared,
    snapshot: &Snapshot,
    ip: IpAddr,
    options: &AddressOptions,
) -> Option<String> {
    let is_held = snapshot.addresses.get(&ip).is_some_and(|view| !view.claims().is_empty());
    if let Some(conflict) = snapshot.conflict_with(ip).filter(|_| !is_held) {
        return Some(conflict);
    }
    let is_known = |name: &&String| snapshot.all_nodes().any(|(_, node)| node.name == **name);
    if let Some(name) = options.nodes.iter().find(|name| !is_known(name)) {
        return Some(format!("there is no node '{name}'; `portolan nodes` lists them"));
    }
    let (view, question) =
        (shared.view(), Question::Address { ip, options: options.clone(), is_held });
    let members: Vec<_> =
        view.members.iter().filter(|(_, member)| member.state.is_active()).collect();
    let asked: Vec<_> = members
        .into_iter()
        .map(async |(id, member)| {
            let answer = if *id == view.me {
                shared.floating.survey(&shared.config, (ip, options), is_held).await
            } else {
                let asked = questions::ask(&shared.gossip, (&member.name, member.addr), &question);
                timeout(SURVEY_TIMEOUT, asked).await.ok()?.ok()?.answer
            };
            Some((member.name.clone(), answer))
        })
        .collect();
    let mut answers: Vec<_> = stream::iter(asked).buffer_unordered(AT_ONCE).collect().await;
    answers.sort_by_key(|answer| answer.as_ref().map(|(name, _)| name.clone()));
    let silent = answers.iter().filter(|answer| answer.is_none()).count();
    let (mut has_candidate, mut fault, mut stranger) = (false, None, None);
    for (node, answer) in answers.into_iter().flatten() {
        match answer {
            Survey::Taken(reason) => return Some(format!("node {node}: {reason}")),
            Survey::Failed(reason) => fault = Some(format!("node {node}: {reason}")),
            Survey::Answered(mac) if is_of_member(&shared.snapshot(), ip, mac) => {
                has_candidate = true;
            }
            Survey::Answered(mac) => stranger = Some(answered_by(mac)),
            Survey::Candidate => has_candidate = true,
            Survey::Unfit => {}
        }
    }
    let unheard =
        if silent > 0 { format!("; {silent} nodes did not answer") } else { String::new() };
    stranger.or((!has_candidate).then(|| fault.unwrap_or_else(|| no_candidate(options)) + &unheard))
}

/// Returns true for the Ethernet address of a candidate, which may have taken the address a moment ago.
fn is_of_member(snapshot: &Snapshot, ip: IpAddr, mac: MacAddress) -> bool {
    let mut parts = snapshot.addresses.get(&ip).into_iter().flat_map(|view| view.parts.values());
    parts.any(|part| part.candidate.is_some_and(|it| it.mac == Some(mac)))
}

async fn declare(
    shared: &Shared,
    ip: IpAddr,
    options: Option<AddressOptions>,
    is_settled: impl Fn(&Snapshot) -> bool,
) -> Result<(), Refusal> {
    let done = ask(shared, |reply| Command::Address(ip, options, reply)).await?;
    done.map_err(|errors| Refusal::all(StatusCode::CONFLICT, errors))?;
    // The answer shows how far the nodes have come.
    drop(timeout(SETTLE_TIMEOUT, shared.snapshots.clone().wait_for(|it| is_settled(it))).await);
    Ok(())
}

async fn row(shared: &Shared, ip: IpAddr) -> Result<AddressRow, Refusal> {
    let row = Facts::gather(shared).await.addresses().into_iter().find(|row| row.address == ip);
    row.ok_or_else(|| {
        let error = format!("there is no floating address {ip}; `portolan addresses` lists them");
        Refusal::new(StatusCode::NOT_FOUND, error)
    })
}

fn parse(address: &str) -> Result<IpAddr, Refusal> {
    parse_floating(address).map_err(|error| Refusal::bad_input(error.to_string()))
}
