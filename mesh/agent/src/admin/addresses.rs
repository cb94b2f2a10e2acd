//! The requests about floating addresses. A new address is declared only after all nodes have looked at it.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use portolan_api::{AddAddress, AddressRow};
use portolan_model::{AddressOptions, Service, ServiceId, Snapshot, parse_floating, parse_link};
use tokio::time::timeout;

use super::refusal::{Answer, Body, Refusal, ask, needs_signer};
use crate::{runner::Command, shared::Shared, views::Facts};

/// The longest wait until a node holds a new address, or none holds a removed one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn list(State(shared): State<Shared>) -> Json<Vec<AddressRow>> {
    Json(Facts::gather(&shared).await.addresses())
}

pub(super) async fn add(
    State(shared): State<Shared>,
    Body(AddAddress { address, options }): Body<AddAddress>,
) -> Answer<AddressRow> {
    needs_signer(&shared, "adding a floating address")?;
    let ip = parse(&address)?;
    if options.nodes.len() > AddressOptions::MAX_NODES {
        let most = AddressOptions::MAX_NODES;
        return Err(Refusal::bad_input(format!(
            "name at most {most} nodes, or none to allow all nodes"
        )));
    }
    let mut names = options.nodes.iter().map(|name| name.parse::<ServiceId>());
    if let Some(error) = names.find_map(Result::err) {
        return Err(Refusal::bad_input(format!("invalid node name: {error}")));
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
    let mut added = row(&shared, ip).await?;
    drop_excluded_candidates(&mut added);
    Ok(Json(added))
}

/// Drops the candidates that the new settings exclude. They withdraw only once gossip has reached them.
fn drop_excluded_candidates(row: &mut AddressRow) {
    row.candidates.retain(|node| row.options.allows(node) || row.holders.contains(node));
}

pub(super) async fn remove(
    State(shared): State<Shared>,
    Path(address): Path<String>,
) -> Answer<AddressRow> {
    needs_signer(&shared, "removing a floating address")?;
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
        let error = "this node has not received the cluster's state yet; see `portolan status`";
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error));
    }
    let errors =
        floating::check(&shared.components.floating, &shared.inputs, &shared.peers, wanted).await;
    if errors.is_empty() { Ok(()) } else { Err(Refusal::all(StatusCode::CONFLICT, errors)) }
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
    drop(
        timeout(SETTLE_TIMEOUT, shared.inputs.snapshots.clone().wait_for(|it| is_settled(it)))
            .await,
    );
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_excluded_node_is_a_candidate_only_while_it_holds_the_address() {
        let candidates = |nodes: &[&str]| {
            let row = json!({
                "address": "192.0.2.100", "nodes": nodes, "added": true, "services": [],
                "holders": ["n1"], "candidates": ["n1", "n2", "n3"], "problems": [],
            });
            let mut row: AddressRow = serde_json::from_value(row).unwrap();
            drop_excluded_candidates(&mut row);
            row.candidates
        };
        assert_eq!(candidates(&[]), ["n1", "n2", "n3"]);
        assert_eq!(candidates(&["n1"]), ["n1"]);
        assert_eq!(candidates(&["n2"]), ["n1", "n2"]);
    }
}
