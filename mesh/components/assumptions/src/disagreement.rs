//! The ways in which the kernel can differ from what Docker's API implies, and what each one breaks.

use portolan_api::{Code, Problem};
use portolan_overlay::Balancer;

/// An assumption that does not hold. Networks are given by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disagreement {
    /// A security module or an unknown `--exec-root` hides all namespaces. That is an error only if encryption needs
    /// them.
    Hidden,
    NoNamespace {
        network: String,
    },
    NoContainerLink {
        network: String,
    },
    NoVxlan {
        network: String,
    },
    OtherPort {
        network: String,
        port: u16,
        reported: u16,
    },
    NoSubnet {
        network: String,
    },
    NoRemotes {
        network: String,
    },
    NoNeighbours {
        network: String,
    },
    NoBalancer {
        network: String,
    },
    NoTasksInBalancer {
        network: String,
        balancer: Balancer,
    },
    UnknownFirewall {
        name: String,
    },
    UnknownFilter {
        name: String,
    },
    UnreadTranslation {
        port: u16,
    },
    UnknownMeshTarget {
        port: u16,
    },
    OtherBridge {
        network: String,
        expected: String,
        found: String,
    },
    OtherCgroups,
}

const CALLS_FAIL: &str =
    "services with `from` refuse calls by name from this node, `docker_vips` has no effect here";
const NO_ENCRYPTION: &str = "Docker's networks cannot be encrypted on this node";
const NO_DRAINING: &str = "a stopping task gets clients until its stop signal";

impl Disagreement {
    /// Returns true if the encryption of Docker's networks would rest on a guess.
    pub(crate) const fn blocks_encryption(&self) -> bool {
        matches!(
            self,
            Self::Hidden
                | Self::NoNamespace { .. }
                | Self::NoContainerLink { .. }
                | Self::NoVxlan { .. }
                | Self::OtherPort { .. }
                | Self::NoSubnet { .. }
                | Self::NoRemotes { .. }
        )
    }

    /// Returns the name of the assumption in `README.md`. It is the subject of the problem.
    pub(crate) const fn assumption(&self) -> &'static str {
        match self {
            Self::Hidden => "Docker's namespace directory",
            Self::NoNamespace { .. } => "Docker's overlay namespaces",
            Self::NoContainerLink { .. } => "Docker's container links",
            Self::NoVxlan { .. } => "Docker's VXLAN links",
            Self::OtherPort { .. } => "Docker's data path port",
            Self::NoSubnet { .. } => "Docker's overlay bridges",
            Self::NoRemotes { .. } => "Docker's forwarding entries",
            Self::NoNeighbours { .. } => "Docker's neighbour entries",
            Self::NoBalancer { .. } => "Docker's balancer namespaces",
            Self::NoTasksInBalancer { .. } => "Docker's balancer tables",
            Self::UnknownFirewall { .. } => "Docker's firewall back end",
            Self::UnknownFilter { .. } => "Docker's filter rules",
            Self::UnreadTranslation { .. } => "Docker's NAT rules",
            Self::UnknownMeshTarget { .. } => "Docker's mesh rules",
            Self::OtherBridge { .. } => "Docker's bridge names",
            Self::OtherCgroups => "Docker's cgroups",
        }
    }

    pub(crate) fn problem(&self, version: &str) -> Problem {
        let observed = format!("Docker {version} {}, so {}", self.evidence(), self.consequence());
        let problem = Problem::new(Code::EngineNotUnderstood, self.assumption(), observed);
        match self.local_remedy() {
            Some(first) => {
                let remedy = format!("{first}; if the error stays, {}", problem.remedy);
                problem.remedy(remedy)
            }
            None => problem,
        }
    }

    fn evidence(&self) -> String {
        match self {
            Self::Hidden => {
                "uses overlay networks here, but Portolan cannot read its namespaces".to_owned()
            }
            Self::NoNamespace { network } => {
                format!(
                    "uses the overlay network {network} here, but Portolan cannot find its namespace"
                )
            }
            Self::NoContainerLink { network } => {
                format!(
                    "has containers on the network {network}, but no link leads from its namespace to them"
                )
            }
            Self::NoVxlan { network } => {
                format!(
                    "uses the overlay network {network} here, but its namespace has no VXLAN link"
                )
            }
            Self::OtherPort { network, port, reported } => {
                format!(
                    "reports the data path port {reported}, but the network {network} uses port {port}"
                )
            }
            Self::NoSubnet { network } => {
                format!(
                    "uses the overlay network {network} here, but its namespace has no address in its subnet"
                )
            }
            Self::NoRemotes { network } => {
                format!(
                    "lists other nodes on the network {network}, but its VXLAN link has no entry for them"
                )
            }
            Self::NoNeighbours { network } => {
                format!(
                    "lists other nodes on the network {network}, but its namespace has no neighbour entry"
                )
            }
            Self::NoBalancer { network } => {
                format!(
                    "has tasks on the network {network}, but Portolan cannot find its balancer's namespace"
                )
            }
            Self::NoTasksInBalancer { network, balancer } => {
                let place = match balancer {
                    Balancer::Ipvs => "IPVS",
                    Balancer::Nftables => "the balancer's nftables map",
                };
                format!(
                    "lists tasks behind a virtual address on the network {network}, but they are not in {place}"
                )
            }
            Self::UnknownFirewall { name } => {
                format!("uses the firewall back end {name}, which Portolan does not know")
            }
            Self::UnknownFilter { name } => {
                format!("filters forwarded packets in {name}, which Portolan does not know")
            }
            Self::UnreadTranslation { port } => {
                format!("publishes port {port} with a NAT rule that Portolan cannot read")
            }
            Self::UnknownMeshTarget { port } => {
                format!(
                    "forwards the Swarm's port {port} to an address that is on none of its bridges"
                )
            }
            Self::OtherBridge { network, expected, found } => {
                format!("has the network {network} on the bridge {found} instead of {expected}")
            }
            Self::OtherCgroups => "runs its containers in cgroups that lack their IDs".to_owned(),
        }
    }

    fn consequence(&self) -> String {
        match self {
            Self::NoNamespace { .. } | Self::NoContainerLink { .. } => {
                format!("{CALLS_FAIL}, calls to a dead node are not aborted, and {NO_ENCRYPTION}")
            }
            Self::NoVxlan { .. } | Self::OtherPort { .. } => NO_ENCRYPTION.to_owned(),
            Self::NoSubnet { .. } => {
                format!("its containers' MTU cannot be lowered, and {NO_ENCRYPTION}")
            }
            Self::Hidden | Self::NoRemotes { .. } => {
                format!("unencrypted pairs of nodes go unnoticed, and {NO_ENCRYPTION}")
            }
            Self::NoNeighbours { .. } => "calls by name avoid the tasks on other nodes".to_owned(),
            Self::NoBalancer { .. } => NO_DRAINING.to_owned(),
            Self::NoTasksInBalancer { .. } => {
                format!("{NO_DRAINING}, and Docker's own mesh and virtual addresses may not work")
            }
            Self::UnknownFirewall { .. } | Self::UnknownFilter { .. } => {
                "Portolan may misjudge which clients the firewall admits".to_owned()
            }
            Self::UnreadTranslation { .. } | Self::UnknownMeshTarget { .. } => {
                "Portolan cannot tell what serves the port, and restrictions may miss its clients"
                    .to_owned()
            }
            Self::OtherBridge { .. } => {
                "bans and restrictions may miss clients that Docker forwards to it".to_owned()
            }
            Self::OtherCgroups => {
                "containers that Docker restarts get their rules only once it answers".to_owned()
            }
        }
    }

    /// Returns a remedy for the causes other than a change in Docker.
    fn local_remedy(&self) -> Option<String> {
        match self {
            Self::NoTasksInBalancer { balancer: Balancer::Nftables, .. } => Some(
                "restart Docker, after installing an nft newer than 1.0.6 if its log shows that nft failed".into(),
            ),
            Self::NoTasksInBalancer { balancer: Balancer::Ipvs, .. } => {
                Some("restart Docker, after fixing any IPVS error in its log".into())
            }
            Self::Hidden => Some("if Docker has its own --exec-root, run any container on this node".into()),
            Self::OtherBridge { expected, .. } => Some(format!(
                "if you created that network, recreate it with `-o com.docker.network.bridge.name={expected}`"
            )),
            _ => None,
        }
    }
}
