//! The requests for which this agent also asks other agents.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
};
use peers::fan_out;
use portolan_api::{
    Arrived, CallVerdict, Check, EventFilter, Events, ExplainedPart, ExplainedService, Explanation,
    NodePorts, NodeService, PeerRow, TraceFrontend,
};
use portolan_gossip::Member;
use portolan_model::{NodeId, Remedy, ServiceId};
use probes::{
    path_test::{self, PacketsRequest},
    port_test,
};
use serde::Deserialize;
use tokio::time::Instant;

use super::refusal::Refusal;
use crate::{
    callers, record_diff,
    requests::{self, RecordsRequest, ServiceRequest},
    shared::Shared,
    sources::join,
    views::{Facts, Subject},
};

/// The most parts of a range that `explain` judges.
const MAX_PARTS: usize = 32;

pub(super) async fn events(
    State(shared): State<Shared>,
    query: Result<Query<EventFilter>, QueryRejection>,
) -> Result<Json<Events>, Refusal> {
    let Query(filter) = query.map_err(|e| Refusal::bad_input(e.body_text()))?;
    Ok(Json(requests::cluster_events(&shared, filter).await))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExplainQuery {
    what: String,
}

pub(super) async fn explain(
    State(shared): State<Shared>,
    query: Result<Query<ExplainQuery>, QueryRejection>,
) -> Result<Json<Explanation>, Refusal> {
    let Query(query) = query.map_err(|e| Refusal::bad_input(e.body_text()))?;
    let facts = requests::facts_with_swarm(&shared).await;
    let mut explanation = Explanation::default();
    match facts.subject(&query.what) {
        Subject::Unknown(near) => match facts.left_to_docker_by(&query.what) {
            Some(name) => {
                return Err(Refusal::new(
                    axum::http::StatusCode::CONFLICT,
                    format!(
                        "service {name} is left to Docker because of the label portolan.enable=false or `portolan swarm install --only`; its allow list and bans still apply, and `portolan explain ADDRESS` shows which ports a client can reach; `docker service ps {name}` shows its tasks"
                    ),
                ));
            }
            None => match (facts.explained_unserved(&query.what), facts.unread_engine()) {
                (Some(service), _) => explanation.services.push(service),
                (None, Some(problem)) => {
                    let error = format!("cannot tell whether {} exists: {problem}", query.what);
                    return Err(Refusal::new(axum::http::StatusCode::CONFLICT, error));
                }
                (None, None) => explanation.near = near,
            },
        },
        Subject::Range(range) => {
            let (clients, mut parts) = (&shared.components.clients, Vec::<ExplainedPart>::new());
            for (at, [first, last]) in
                facts.parts(range, &clients.banned(range)).into_iter().enumerate()
            {
                let client = (at < MAX_PARTS).then(|| client(&shared, &facts, first));
                match parts.last_mut() {
                    Some(part) if part.client == client => part.last = last,
                    _ => parts.push(ExplainedPart { first, last, client }),
                }
            }
            explanation.parts = parts;
        }
        Subject::Client(ip) => {
            let mut client = client(&shared, &facts, ip);
            client.not_enforced.extend(facts.unfiltered_nodes_for(ip, !client.bans.is_empty()));
            explanation.client = Some(client);
        }
        Subject::Services(ids, port) => {
            for id in ids {
                explanation.services.extend(service(&shared, &facts, &id, port).await);
            }
        }
    }
    Ok(Json(explanation))
}

fn client(shared: &Shared, facts: &Facts, ip: std::net::IpAddr) -> portolan_api::ExplainedClient {
    let mut client = facts.entrances().client(ip, shared.components.clients.bans_of(ip));
    for allowed_by in &mut client.allowed_by {
        allowed_by.entry = shared.components.allow_lists.entry_of(&allowed_by.list, ip);
    }
    client
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CallQuery {
    from: String,
    to: String,
}

pub(super) async fn explain_call(
    State(shared): State<Shared>,
    query: Result<Query<CallQuery>, QueryRejection>,
) -> Result<Json<Vec<CallVerdict>>, Refusal> {
    let Query(query) = query.map_err(|e| Refusal::bad_input(e.body_text()))?;
    let serves_vips = shared.components.forwarding.serves_docker_vips();
    let verdicts = shared.components.policy.explain(&query.from, &query.to, serves_vips).await;
    let mut verdicts = verdicts.map_err(Refusal::bad_input)?;
    callers::explain_calls(&shared, &mut verdicts).await;
    Ok(Json(verdicts))
}

async fn service(
    shared: &Shared,
    facts: &Facts,
    id: &ServiceId,
    port: Option<TraceFrontend>,
) -> Option<ExplainedService> {
    let mut explained = facts.explained(id)?;
    explained.nodes.push(facts.node_service(
        id,
        port,
        &shared.components.forwarding.plane.stats().await,
    ));
    let answers = shared.peers.ask_all(&ServiceRequest { id: id.clone(), port }).await;
    explained.nodes.extend(answers.into_iter().map(|(node, answer)| {
        answer.unwrap_or_else(|reason| NodeService {
            sides: Vec::new(),
            node,
            ports: Vec::new(),
            problems: vec![reason],
            entrances: Vec::new(),
            is_silent: true,
        })
    }));
    for node in &mut explained.nodes {
        facts.add_host_ports(id, port, node);
    }
    explained.nodes.extend(facts.unfiltered_nodes_of(id));
    callers::explain_service(shared, facts, id, &mut explained).await;
    Some(explained)
}

/// The time for which a difference is checked again, because changes take some time to spread
/// through the cluster and into the kernel.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn verify(State(shared): State<Shared>) -> Json<Vec<Check>> {
    // The first checks may wait long for a busy thread.
    let mut first_end = None;
    loop {
        let checks = checks(&shared).await;
        let agree = checks.iter().all(|check| check.differences.is_empty());
        if agree || first_end.get_or_insert_with(Instant::now).elapsed() > SETTLE_TIMEOUT {
            return Json(checks);
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

pub(super) async fn verify_ports(State(shared): State<Shared>) -> Json<Vec<NodePorts>> {
    let mut nodes = port_test::of_all_nodes(&shared.components.probes).await;
    if let Some(own) = nodes.iter_mut().find(|it| it.node == shared.inputs.config.name) {
        own.untested_ports = requests::facts_with_swarm(&shared).await.untested_ports();
    }
    Json(nodes)
}

async fn checks(shared: &Shared) -> Vec<Check> {
    let facts = Facts::gather(shared).await;
    let check = |name: &str, differences, remedy: &str| Check {
        name: name.to_owned(),
        differences,
        remedy: remedy.to_owned(),
    };
    let reload = &format!("{}, so that it reprograms the kernel", Remedy::Reload);
    vec![
        check(
            "services and planes",
            facts.forwarding().unlike_planes(),
            "each line says what to do",
        ),
        check(
            "overlay and kernel",
            shared.components.forwarding.overlay.differences().await,
            reload,
        ),
        check(
            "fast path and kernel",
            shared.components.forwarding.plane.differences().await,
            reload,
        ),
        check(
            "tables and kernel",
            shared.components.tables.differences(),
            "the agent restores them; if it cannot, `portolan problems` says why",
        ),
        check(
            "records and other nodes",
            unlike_peers(shared, &facts).await,
            "`portolan netcheck` tests the connections between the nodes",
        ),
    ]
}

/// Returns the records that differ from those of other members.
async fn unlike_peers(shared: &Shared, facts: &Facts) -> Vec<String> {
    let request = RecordsRequest { hash: facts.cx.view.table_hash };
    let answers = shared.peers.ask_living(&request).await;
    let lines = answers.into_iter().flat_map(|(name, answer)| match answer {
        Err(reason) => vec![reason],
        Ok(table) if table.hash == request.hash => Vec::new(),
        Ok(table) => {
            let differing = record_diff::differing(&facts.cx.view, &table.records).into_iter();
            differing.map(|record| format!("member {name} differs in {record}")).collect()
        }
    });
    lines.collect()
}

pub(super) async fn netcheck(State(shared): State<Shared>) -> Json<Vec<PeerRow>> {
    let facts = Facts::gather(&shared).await;
    let others = facts.cx.view.remaining().filter(|(id, _)| *id != facts.cx.view.me);
    let members = others.map(|(id, member)| ways(&shared, &facts, id, member));
    let mut rows = fan_out(members).await;
    // A node with another key never becomes a member.
    let (seeds, _) = join::look_up(&shared.inputs.config.join).await;
    let known =
        |seed: &SocketAddr| facts.cx.view.members.values().any(|member| member.addr == *seed);
    let strangers = seeds.into_iter().filter(|seed| !known(seed));
    let strangers = strangers.chain(facts.missing_agents()).collect::<BTreeSet<_>>().into_iter();
    rows.extend(fan_out(strangers.map(|seed| stranger(&shared, seed))).await);
    Json(rows)
}

/// Tests the ways from and to a member.
async fn ways(shared: &Shared, facts: &Facts, id: NodeId, member: &Member) -> PeerRow {
    let request = PacketsRequest { from: shared.inputs.config.name.clone() };
    let asked = shared.peers.ask_at(&member.name, member.addr, &request);
    let (from, answer) =
        path_test::exchange(&shared.components.probes, id, Instant::now(), asked).await;
    let mut row = PeerRow {
        node: member.name.clone(),
        address: member.addr.ip().to_string(),
        delay_ms: None,
        from,
        to: None,
        tunnel: facts
            .components
            .forwarding
            .tunnel_peers
            .get(&id)
            .and_then(|peer| peer.endpoint)
            .filter(|_| facts.encryption().is_encrypted()),
        problems: Vec::new(),
        local_problems: Vec::new(),
    };
    match answer {
        Err(reason) => row.local_problems.push(reason),
        Ok((answer, round_trip)) => {
            row.delay_ms = Some(round_trip.as_secs_f64() * 1000.0);
            row.to = Some(answer.arrived);
            row.local_problems = facts.packet_problems(id, from);
            let theirs = answer.problems.into_iter();
            row.problems.extend(theirs.map(|problem| format!("{}: {problem}", member.name)));
        }
    }
    row.problems.splice(..0, row.local_problems.clone());
    row
}

/// Asks a node that this node should join but that is not a member.
async fn stranger(shared: &Shared, seed: SocketAddr) -> PeerRow {
    let name = seed.to_string();
    let answer = shared.peers.ask_at(&name, seed, &RecordsRequest { hash: 0 }).await;
    let delay = answer.as_ref().ok().map(|(_, round_trip)| round_trip.as_secs_f64() * 1000.0);
    let problem = answer.err().unwrap_or_else(|| {
        format!("{name} answers, but is not a member; run `portolan status` there")
    });
    PeerRow {
        node: name,
        address: seed.ip().to_string(),
        delay_ms: delay,
        from: Arrived::default(),
        to: None,
        tunnel: None,
        problems: vec![problem.clone()],
        local_problems: vec![problem],
    }
}
