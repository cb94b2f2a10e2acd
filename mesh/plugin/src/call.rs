//! Docker's calls. The plugin answers some of them itself and passes the others to the agent.

use std::{fmt, str::FromStr, time::Duration};

use serde_json::{Value, json};

/// The media type of answers since Docker 1.11.
pub(crate) const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// The prefix of the media types that this plugin supports.
const PROTOCOL: &str = "application/vnd.docker.plugins.v1";

/// The scope of networks: one engine or a Swarm. Docker asks for it once, when the plugin is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// A manager of the Swarm creates a network, and all nodes can use it.
    Global,
    /// Each engine creates its own networks.
    Local,
}

/// An invalid value of `SCOPE`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("SCOPE is '{0}'; set it to global on the nodes of a Swarm, and to local on other engines")]
pub struct UnknownScope(String);

impl FromStr for Scope {
    type Err = UnknownScope;

    fn from_str(text: &str) -> Result<Self, UnknownScope> {
        match text {
            "global" => Ok(Self::Global),
            "local" => Ok(Self::Local),
            _ => Err(UnknownScope(text.to_owned())),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Global => "global",
            Self::Local => "local",
        })
    }
}

/// The way in which a call is handled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// The plugin gives this answer.
    Answer(Value),
    /// The agent answers.
    Agent {
        /// The name of the call, without `NetworkDriver.`.
        name: &'static str,
        /// The time to wait for an agent that is not running.
        patience: Duration,
    },
    /// This version does not know the call.
    Unknown(String),
}

/// The time to wait for an agent in calls that create something. Docker waits for 30 seconds, but users do not want to
/// wait that long.
const SETTING_UP: Duration = Duration::from_secs(10);
/// The time to wait for an agent in calls that remove something. Docker continues without an answer. If a node is being
/// taken down, its agent may have ended already.
const TAKING_DOWN: Duration = Duration::from_secs(2);

/// The option in which a Swarm stores the VNI that the agent has chosen for a network.
const VNI_OPTION: &str = "portolan.vni";

/// Returns the answer to a call that allocates a network which has a VNI already.
///
/// A new leader allocates all networks again, perhaps before an agent runs. After an error it would forget their addresses.
pub(crate) fn allocated_before(name: &str, body: &[u8]) -> Option<Value> {
    let call: Value = serde_json::from_slice(body).ok().filter(|_| name == "AllocateNetwork")?;
    let vni: u32 = call.get("Options")?.get(VNI_OPTION)?.as_str()?.parse().ok()?;
    (1..1 << 24).contains(&vni).then(|| json!({ "Options": { VNI_OPTION: vni.to_string() } }))
}

impl Call {
    /// Determines the call by the request's path and its `Accept` header.
    pub fn of(path: &str, accepts: Option<&str>, scope: Scope) -> Self {
        let agent = |name, patience| Self::Agent { name, patience };
        let done = || Self::Answer(json!({}));
        if let Some(other) = accepts.filter(|kind| !kind.contains(PROTOCOL) && *kind != "*/*") {
            return Self::Unknown(format!("answers of type {other}"));
        }
        match path {
            "/Plugin.Activate" => Self::Answer(json!({ "Implements": ["NetworkDriver"] })),
            "/NetworkDriver.GetCapabilities" => {
                let scope = scope.to_string();
                Self::Answer(json!({ "Scope": scope, "ConnectivityScope": "global" }))
            }
            "/NetworkDriver.AllocateNetwork" => agent("AllocateNetwork", SETTING_UP),
            "/NetworkDriver.CreateNetwork" => agent("CreateNetwork", SETTING_UP),
            "/NetworkDriver.DeleteNetwork" => agent("DeleteNetwork", TAKING_DOWN),
            "/NetworkDriver.CreateEndpoint" => agent("CreateEndpoint", SETTING_UP),
            "/NetworkDriver.Join" => agent("Join", SETTING_UP),
            "/NetworkDriver.Leave" => agent("Leave", TAKING_DOWN),
            "/NetworkDriver.DeleteEndpoint" => agent("DeleteEndpoint", TAKING_DOWN),
            "/NetworkDriver.EndpointOperInfo" => Self::Answer(json!({ "Value": {} })),
            // VNIs need not be released. Agents tell one another where tasks are. The ports are published by other
            // means than the network driver.
            "/NetworkDriver.FreeNetwork"
            | "/NetworkDriver.DiscoverNew"
            | "/NetworkDriver.DiscoverDelete"
            | "/NetworkDriver.ProgramExternalConnectivity"
            | "/NetworkDriver.RevokeExternalConnectivity" => done(),
            other => Self::Unknown(other.trim_start_matches('/').to_owned()),
        }
    }
}
