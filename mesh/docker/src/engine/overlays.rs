//! What the API says about an overlay network on this node, for comparison with the kernel.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    str::FromStr,
};

use serde_json::Value;

use super::{Client, EngineError};

/// This node's part in an overlay network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverlayUse {
    /// The ids of the containers that are attached on this node. Docker's balancer counts as one. `None` if the engine
    /// does not say.
    pub containers: Option<BTreeSet<String>>,
    /// False if the engine lists no other node on the network.
    pub has_peers: bool,
}

/// An overlay network's endpoints on all nodes, as far as Docker's gossip has brought them here. Workers know them too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverlayEndpoints {
    /// The addresses of the tasks behind virtual addresses.
    pub balanced: BTreeSet<Ipv4Addr>,
    /// The data path addresses of their nodes, including this one.
    pub nodes: BTreeSet<IpAddr>,
}

/// Asks the engine about the overlay network with this id. A network that it has removed is unused.
///
/// # Errors
/// The engine cannot be asked, or does not answer.
pub async fn overlay_use(socket: &Path, id: &str) -> Result<OverlayUse, EngineError> {
    let network = inspect(socket, &format!("/networks/{id}")).await?;
    if network.is_null() {
        return Ok(OverlayUse { containers: Some(BTreeSet::new()), has_peers: false });
    }
    let containers = network.get("Containers").and_then(Value::as_object);
    Ok(OverlayUse {
        containers: containers.map(|all| all.keys().cloned().collect()),
        // The list includes this node, so an empty one says nothing.
        has_peers: items(&network, "Peers").count() != 1,
    })
}

/// Lists the endpoints of the overlay network with this id.
///
/// Ask sparingly: this request adds an error to Docker's log for each node's balancer.
///
/// # Errors
/// The engine cannot be asked, or does not answer.
pub async fn overlay_endpoints(socket: &Path, id: &str) -> Result<OverlayEndpoints, EngineError> {
    let network = inspect(socket, &format!("/networks/{id}?verbose=true")).await?;
    let services = network.get("Services").and_then(Value::as_object);

    let mut endpoints = OverlayEndpoints::default();
    for service in services.into_iter().flat_map(|services| services.values()) {
        let has_vip = address::<Ipv4Addr>(service, "/VIP").is_some();
        for task in items(service, "Tasks") {
            endpoints.nodes.extend(address::<IpAddr>(task, "/Info/Host IP"));
            if has_vip {
                endpoints.balanced.extend(address::<Ipv4Addr>(task, "/EndpointIP"));
            }
        }
    }
    Ok(endpoints)
}

async fn inspect(socket: &Path, path: &str) -> Result<Value, EngineError> {
    match Client::connect(socket).await?.get(path).await {
        Err(error) if error.is_absent() => Ok(Value::Null),
        answer => answer,
    }
}

fn items<'a>(object: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object.get(key).and_then(Value::as_array).into_iter().flatten()
}

fn address<T: FromStr>(object: &Value, pointer: &str) -> Option<T> {
    object.pointer(pointer)?.as_str()?.parse().ok()
}
