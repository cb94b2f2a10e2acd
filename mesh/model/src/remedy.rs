//! The remedies whose wording depends on the way in which the agent is deployed.

use std::{fmt, sync::OnceLock};

const REPAIR: &str = "run `portolan swarm install` on a manager";
const RAISE_FILE_LIMIT: &str =
    "raise the limit with `docker service update --ulimit-add nofile=1048576 portolan_agent`";

static CURRENT: OnceLock<Deployment> = OnceLock::new();

/// The way in which an agent runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deployment {
    /// Under systemd, or by hand.
    Process,
    /// As a service of a Swarm, which has no flags and no unit.
    Service,
}

impl Deployment {
    /// Declares this process's deployment. The program calls it once, at its start; later calls change nothing.
    pub fn make_current(self) {
        CURRENT.get_or_init(|| self);
    }

    /// Returns the declared deployment, or [`Self::Process`].
    pub fn current() -> Self {
        CURRENT.get().copied().unwrap_or(Self::Process)
    }
}

macro_rules! remedies {
    ($($name:ident = $process:literal, $service:expr;)*) => {
        /// An action of the operator. `Display` words it for the [current](Deployment::current) deployment.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Remedy {
            $(#[doc = concat!("For a process: ", $process, ".")] $name,)*
        }

        impl Remedy {
            /// Returns the wording for a deployment.
            pub const fn text_for(self, deployment: Deployment) -> &'static str {
                match (self, deployment) {
                    $((Self::$name, Deployment::Process) => $process,
                    (Self::$name, Deployment::Service) => $service,)*
                }
            }
        }
    };
}

impl Remedy {
    /// Returns the wording for the current deployment.
    pub fn text(self) -> &'static str {
        self.text_for(Deployment::current())
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

// Each remedy has its wording for a process, and then for a service.
remedies! {
    RaiseFileLimit = "raise the limit (LimitNOFILE=)",
        RAISE_FILE_LIMIT;
    RaiseFileLimitEverywhere = "raise the limit on every node (LimitNOFILE= in the unit, --ulimit nofile= in Docker) and restart the agents",
        RAISE_FILE_LIMIT;
    Reload = "restart the agent in place with `systemctl reload portolan` or SIGHUP",
        "restart the agent with `docker service update --force portolan_agent`";
    DropInheritedBans = "stop the agent, delete the tables portolan_bans and portolan_lists with `nft delete table inet NAME` if they exist, and start the agent",
        "drain the node, which stops all its tasks; delete the tables portolan_bans and portolan_lists with `nft delete table inet NAME` if they exist; and make the node active again";
    StartDocker = "start Docker (`systemctl start docker`)",
        "start Docker";
    FilterDrainedNode = "start an agent there, or block these ports in its firewall (docs/host.md)",
        "make it active, run `portolan swarm install` on a manager and drain it again, or block these ports in its firewall (docs/host.md)";
    StartPeerAgent = "start its agent, or read that agent's log",
        "check whether the node is drained (Swarm runs no agent on drained nodes); if not, run `docker service ps --no-trunc portolan_agent` on a manager";
    StartOrCleanPeer = "start the agent, or run `portolan leave --clean` there",
        "see `docker service ps --no-trunc portolan_agent` on a manager";
    Rejoin = "clean it with `portolan leave --clean`, or start the agent with a new --join-token",
        "make the node leave the Swarm and rejoin it (docs/security.md)";
    ChooseSigner = "choose a signer whose `portolan identity` is correct; on each node that differs from it, start the agent with a new --join-token",
        REPAIR;
    RenewAdmission = "start the agent with a new --join-token",
        REPAIR;
    ReplaceSigners = "docs/security.md explains how to replace lost signers",
        REPAIR;
    LeaveOtherCluster = "if this machine was in another cluster, run `portolan leave --clean` here",
        REPAIR;
    CompareIdentities = "compare `portolan identity` on both nodes",
        REPAIR;
    CompareIdentitiesAndKeys = "compare `portolan identity` and `portolan keys` with those of a member",
        REPAIR;
    AdmitPeer = "`portolan status` on that node shows how to get it admitted",
        REPAIR;
    CheckManager = "run `portolan status` on a manager for details",
        "if the managers' agents are running, run `portolan swarm install` on a manager";
    RestoreName = "start the agent with that --name, or if this machine is a clone, give it a new --join-token",
        "restore that host name, or if the machine is a clone, remove its portolan_state volume";
    GetAdmission = "start this agent with a --join-token, which `portolan join-token` prints on a signer; in a Swarm, a manager's agent admits the node",
        "a manager's agent admits the node; if none does, run `portolan swarm install` on a manager";
    GiveToken = "give it a --join-token",
        REPAIR;
    UseSwarmAddress = "let the node reach the managers from that address, or admit it with a --join-token",
        "let the node reach the managers from that address";
    RenameClone = "give it a unique name (--name)",
        "give it a unique host name";
    RenameThisNode = "give this node another --name",
        "give this machine another host name";
    ChooseName = "choose another --name",
        "choose another host name and run `portolan swarm install` on a manager";
    ChangeAddress = "set another one with --advertise",
        "join the Swarm again with another --advertise-addr";
    SetPublicAddress = "set --public-address",
        "run its agent as a unit with a public_address (docs/install.md)";
    MatchCluster = "give both nodes the same --cluster",
        "give both nodes the same PORTOLAN_CLUSTER";
    ChangeDataPathPort = "give the mesh another port with --data-path-port",
        "give the mesh another port with PORTOLAN_DATA_PATH_PORT";
    UnsetDataPathPort = "leave out --data-path-port",
        "leave out PORTOLAN_DATA_PATH_PORT";
    UnsetGossipPort = "leave out --gossip-port",
        "leave out PORTOLAN_GOSSIP_PORT";
    ChangeWireGuardPort = "give WireGuard another port with --wireguard-port",
        "give WireGuard another port with PORTOLAN_WIREGUARD_PORT";
    ChangeHttpAddress = "choose another address with --http",
        "choose another address with PORTOLAN_HTTP";
}
