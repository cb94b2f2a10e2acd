//! Checks new addresses before they are declared. All nodes look at each of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use base::Inputs;
use futures_util::future::join_all;
use peers::Peers;
use portolan_model::{AddressOptions, MAX_ADDRESSES, MacAddress, Snapshot};

use crate::{
    Floating,
    election::answered_by,
    report::no_candidate,
    survey::{AddressRequest, Survey},
};

/// Returns the reasons why the cluster cannot have these addresses.
pub async fn check(
    floating: &Floating,
    inputs: &Inputs,
    peers: &Peers,
    wanted: BTreeMap<IpAddr, &AddressOptions>,
) -> Vec<String> {
    let snapshot = inputs.snapshot();
    let all: BTreeSet<IpAddr> =
        snapshot.floating().map(|(ip, ..)| ip).chain(wanted.keys().copied()).collect();
    if all.len() > MAX_ADDRESSES {
        let error = format!(
            "a cluster can have at most {MAX_ADDRESSES} floating addresses; remove others first"
        );
        return vec![error];
    }
    let mut errors = Vec::new();
    // A node answers only a few questions at once.
    for some in Vec::from_iter(wanted).chunks(4) {
        let found = some.iter().map(async |(ip, options)| {
            let reason = obstacle(floating, inputs, peers, *ip, options).await?;
            Some(format!("address {ip}: {reason}"))
        });
        errors.extend(join_all(found).await.into_iter().flatten());
    }
    errors
}

/// Returns why the cluster cannot have an address. Nodes that do not answer have no say.
async fn obstacle(
    floating: &Floating,
    inputs: &Inputs,
    peers: &Peers,
    ip: IpAddr,
    options: &AddressOptions,
) -> Option<String> {
    let snapshot = inputs.snapshot();
    let is_held = snapshot.addresses.get(&ip).is_some_and(|view| !view.claims().is_empty());
    if let Some(conflict) = snapshot.conflict_with(ip).filter(|_| !is_held) {
        return Some(conflict);
    }
    let is_known = |name: &&String| snapshot.all_nodes().any(|(_, node)| node.name == **name);
    if let Some(name) = options.nodes.iter().find(|name| !is_known(name)) {
        return Some(format!("there is no node '{name}'; `portolan nodes` lists them"));
    }
    let request = AddressRequest { ip, options: options.clone(), is_held };
    let others = peers.ask_living(&request);
    let (own, mut answers) = tokio::join!(floating.survey(&inputs.config, &request), others);
    answers.push((inputs.config.name.clone(), Ok(own)));
    answers.sort_by(|(one, _), (other, _)| one.cmp(other));
    let silent = answers.iter().filter(|(_, answer)| answer.is_err()).count();
    let (mut has_candidate, mut fault, mut stranger) = (false, None, None);
    for (node, answer) in answers {
        let Ok(answer) = answer else { continue };
        match answer {
            Survey::Taken(reason) => return Some(format!("node {node}: {reason}")),
            Survey::Failed(reason) => fault = Some(format!("node {node}: {reason}")),
            Survey::Answered(mac) if is_of_member(&inputs.snapshot(), ip, mac) => {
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
