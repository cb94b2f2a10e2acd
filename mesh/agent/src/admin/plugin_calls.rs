//! Docker's calls to its network driver. Each is answered after the request has been carried out.

use std::{
    collections::BTreeSet,
    path::{Path as FilePath, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json,
    body::Bytes,
    extract::{Path, State},
    http::StatusCode,
};
use portolan_model::{MacAddress, NetworkName, Snapshot, TaskId, claims};
use portolan_node::{DriverChange, Joined, check_driver_network, state::DriverNetwork};
use portolan_overlay::{AttachEndpoint, Plug};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    plugin_protocol::{self, Call, CallError},
    refusal::{Answer, Refusal, ask},
};
use crate::{runner::Command, shared::Shared};

/// The time that a call waits for missing knowledge, such as the cluster after a start or a network
/// that another node has just declared. Docker gives a call 30 seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn handle(
    State(shared): State<Shared>,
    Path(call): Path<String>,
    body: Bytes,
) -> Answer<Value> {
    Ok(Json(answer(&shared, Call::parse(&call, &body)?).await?))
}

async fn answer(shared: &Shared, call: Call) -> Result<Value, Refusal> {
    match call {
        Call::AllocateNetwork(id, network) => {
            let snapshot = fits(shared, &network).await?;
            // Use the ID as the name, because it is the same on all managers.
            let name: NetworkName = id
                .parse()
                .map_err(|error| Refusal::bad_input(format!("invalid network ID: {error}")))?;
            let vni = network.vni;
            let vni = vni.unwrap_or_else(|| claims::vni(&snapshot, &name));
            Ok(plugin_protocol::allocated(vni))
        }
        Call::CreateNetwork(id, network) => {
            fits(shared, &network).await?;
            done(shared, DriverChange::AddNetwork(id, network)).await
        }
        Call::DeleteNetwork(id) => done(shared, DriverChange::RemoveNetwork(id)).await,
        Call::CreateEndpoint { id, network, address, mac: chosen } => {
            let mac = chosen.unwrap_or_else(|| MacAddress::of_address(address));
            let change = DriverChange::AddEndpoint { id, network, address, mac };
            done(shared, change).await?;
            Ok(plugin_protocol::created(chosen.is_none().then_some(mac)))
        }
        Call::Join { id, netns } => {
            let joined = wait_until_joined(shared, &id, &netns).await?;
            let plugged = plug(shared, &id, netns, joined).await;
            if plugged.is_err() {
                done(shared, DriverChange::Leave(id)).await?;
            }
            plugged
        }
        Call::Leave(id) => {
            // First make sure that nobody sends packets to the container any more.
            done(shared, DriverChange::Leave(id.clone())).await?;
            let detached = shared.components.forwarding.overlay.detach(id).await;
            detached.map(|()| json!({})).map_err(failed)
        }
        Call::DeleteEndpoint(id) => done(shared, DriverChange::RemoveEndpoint(id)).await,
    }
}

/// Waits until a network conflicts with no other one. A conflicting network may be about to be
/// removed.
async fn fits(shared: &Shared, network: &DriverNetwork) -> Result<Arc<Snapshot>, Refusal> {
    let known = |s: &Snapshot| s.synced && check_driver_network(s, network).is_ok();
    if let Some(snapshot) = until(shared, known).await {
        return Ok(snapshot);
    }
    check_driver_network(&shared.snapshot(), network)
        .map_err(|error| Refusal::new(StatusCode::CONFLICT, error.to_string()))?;
    Err(Refusal::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "the agent has not received the cluster's state yet; try again, and see `portolan status`",
    ))
}

/// Waits for a snapshot that meets a condition. Returns `None` after a timeout.
async fn until(shared: &Shared, is_so: impl Fn(&Snapshot) -> bool) -> Option<Arc<Snapshot>> {
    let mut snapshots = shared.inputs.snapshots.clone();
    let found = timeout(CALL_TIMEOUT, snapshots.wait_for(|snapshot| is_so(snapshot))).await;
    found.ok()?.ok().map(|snapshot| Arc::clone(&snapshot))
}

/// Joins an endpoint to its network as soon as this node knows the network.
async fn wait_until_joined(
    shared: &Shared,
    id: &TaskId,
    netns: &FilePath,
) -> Result<Joined, Refusal> {
    let until = Instant::now() + CALL_TIMEOUT;
    let mut snapshots = shared.inputs.snapshots.clone();
    loop {
        snapshots.mark_unchanged();
        let (id, netns) = (id.clone(), netns.to_owned());
        let joined = ask(shared, |reply| Command::DriverJoin { id, netns, reply }).await?;
        match joined {
            Ok(joined) => return Ok(joined),
            Err(errors) => {
                let changed = timeout_at(until, snapshots.changed()).await;
                if !matches!(changed, Ok(Ok(()))) {
                    let status = StatusCode::CONFLICT;
                    return Err(Refusal::all(status, errors));
                }
            }
        }
    }
}

/// Creates the link once the node has an address on the network.
async fn plug(
    shared: &Shared,
    id: &TaskId,
    netns: PathBuf,
    joined: Joined,
) -> Result<Value, Refusal> {
    let present = until(shared, |snapshot| endpoint(snapshot, &joined).is_some()).await;
    let endpoint = present.and_then(|snapshot| endpoint(&snapshot, &joined));
    let endpoint = endpoint.ok_or_else(|| {
        let network = &joined.network;
        let message =
            format!("this node has no address on network {network} yet; see `portolan networks`");
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })?;
    let plug = Plug { id: id.clone(), endpoint: endpoint.clone(), netns };
    let link = shared.components.forwarding.overlay.plug(plug).await.map_err(failed)?;
    // Wait until the fast path knows the container, before it runs. Otherwise the fast path could
    // not handle its packets.
    shared.components.forwarding.plane.configured().await;
    Ok(plugin_protocol::join_answer(&link, &endpoint))
}

fn endpoint(snapshot: &Snapshot, joined: &Joined) -> Option<AttachEndpoint> {
    let view = snapshot.networks.get(&joined.network)?;
    let status = view.problems.is_empty().then_some(view)?;
    Some(AttachEndpoint {
        network: joined.network.clone(),
        vni: status.network.vni,
        subnet: status.network.subnet,
        own_range: status.network.own_range,
        gateway: status.gateway(&snapshot.me)?,
        address: joined.address,
        mac: joined.mac,
        udp: BTreeSet::new(),
        udp_timeout: portolan_model::UdpTimeout::Default,
        delivery: portolan_overlay::DeliveryRequest::default(),
        ipv6: BTreeSet::new(),
    })
}

async fn done(shared: &Shared, change: DriverChange) -> Result<Value, Refusal> {
    let done = ask(shared, |reply| Command::Driver(change, reply)).await?;
    let status = StatusCode::CONFLICT;
    done.map(|()| json!({})).map_err(|errors| Refusal::all(status, errors))
}

fn failed(error: String) -> Refusal {
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error)
}

impl From<CallError> for Refusal {
    fn from(error: CallError) -> Self {
        Self::bad_input(error.to_string())
    }
}
