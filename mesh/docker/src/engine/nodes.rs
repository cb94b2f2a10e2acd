//! Questions to a manager about single nodes of its Swarm.
//!
//! A manager passes such a question to the Swarm's leader, and fails if there is none. So the answer is a statement of
//! the Swarm, unlike the absence of a node from a list.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use serde_json::{Value, json};

use super::{Client, EngineError, http};

/// A connection to the engine of a manager.
#[derive(Debug)]
pub struct NodeLookup {
    client: Client,
    swarm: String,
}

/// A node that the Swarm lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedNode {
    /// The host name.
    pub name: String,
    /// True if the node is a manager, or is about to become one.
    pub is_manager: bool,
    /// True if the node's engine is connected to the Swarm.
    pub is_ready: bool,
    /// The address from which the node's engine connects, and the one that it advertises as a manager.
    pub addresses: Vec<IpAddr>,
}

impl NodeLookup {
    /// Connects to an engine, and asks for the id of its Swarm. Only a manager of a Swarm with a leader knows that.
    pub async fn connect(socket: &Path) -> Result<Self, EngineError> {
        let client = Client::connect(socket).await?;
        let swarm = text(&client.get("/swarm").await?, "/ID").to_owned();
        if swarm.is_empty() {
            return Err(broken("/swarm", "it has no id"));
        }
        Ok(Self { client, swarm })
    }

    /// Returns the id of the Swarm.
    pub fn swarm(&self) -> &str {
        &self.swarm
    }

    /// Returns the node with an id, or `None` if the Swarm says that it has no such node.
    pub async fn node(&self, id: &str) -> Result<Option<ListedNode>, EngineError> {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Ok(None);
        }
        let path = format!("/nodes/{id}");
        match self.client.get(&path).await {
            Err(error @ EngineError::Refused { status: 404, .. }) => {
                // A proxy in front of the socket also answers 404, to paths that it does not know. So the list has to agree.
                let filters = http::escape(&json!({"id": [id]}).to_string());
                let listed = self.client.get(&format!("/nodes?filters={filters}")).await?;
                if lacks(&listed, id) { Ok(None) } else { Err(error) }
            }
            answer => interpret(id, &path, &answer?),
        }
    }
}

/// Returns true if an answer is a list of nodes, and none has this id.
fn lacks(listed: &Value, id: &str) -> bool {
    listed.as_array().is_some_and(|nodes| nodes.iter().all(|node| text(node, "/ID") != id))
}

fn interpret(id: &str, path: &str, node: &Value) -> Result<Option<ListedNode>, EngineError> {
    match text(node, "/ID") {
        "" => return Err(broken(path, "it has no id")),
        // The engine has no node with this id, and has found one by its host name or the beginning of its id.
        other if other != id => return Ok(None),
        _ => {}
    }
    let is_manager = match text(node, "/Spec/Role") {
        "manager" => true,
        "worker" => false,
        _ => return Err(broken(path, "it has no role")),
    };
    let of_manager = text(node, "/ManagerStatus/Addr").parse().map(|at: SocketAddr| at.ip());
    let addresses = of_manager.into_iter().chain(text(node, "/Status/Addr").parse());
    Ok(Some(ListedNode {
        name: text(node, "/Description/Hostname").to_owned(),
        is_manager,
        is_ready: text(node, "/Status/State") == "ready",
        addresses: addresses.filter(|ip| !ip.is_unspecified() && !ip.is_loopback()).collect(),
    }))
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn broken(path: &str, reason: &str) -> EngineError {
    EngineError::Broken { path: path.to_owned(), source: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_counts_only_if_it_is_about_the_node() {
        assert!(lacks(&json!([]), "abc") && lacks(&json!([{"ID": "abcd"}]), "abc"));
        assert!(!lacks(&json!([{"ID": "abc"}]), "abc") && !lacks(&json!({}), "abc"));
        assert!(interpret("abc", "", &json!({})).is_err());
        assert!(interpret("abc", "", &json!({"ID": "abc"})).is_err());

        let node = json!({"ID": "abc", "Spec": {"Role": "manager"},
            "Status": {"State": "ready", "Addr": "0.0.0.0"}, "ManagerStatus": {"Addr": "10.0.0.1:2377"}});
        let addresses = vec![IpAddr::from([10, 0, 0, 1])];
        let expected =
            ListedNode { name: String::new(), is_manager: true, is_ready: true, addresses };
        assert_eq!(interpret("abc", "", &node).unwrap(), Some(expected));
        assert_eq!(interpret("ab", "", &node).unwrap(), None);
    }
}
