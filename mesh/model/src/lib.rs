//! The data model of Portolan: identifiers, the records that nodes publish, the [`Catalog`] that
//! merges the records of all nodes, and the [`Snapshot`] that every other part of the agent reads.
//!
//! This crate does no I/O, reads no clock and starts no thread. Callers pass the time as
//! milliseconds since the Unix epoch. Nothing is random. The functions in [`claims`] choose
//! addresses, VNIs and ports. They give the same answer on every node that sees the same snapshot.

mod canary;
mod capability;
mod catalog;
mod causes;
mod cbor;
mod changes;
pub mod claims;
mod client_limits;
mod closed_ports;
mod compose_names;
mod container;
mod delivery;
mod docker_encryption;
mod encryption;
mod first_check;
mod floating;
mod id;
mod ingress;
mod ipv6;
mod labelled;
mod link;
mod listeners;
mod mistake;
mod open_ports;
mod origin;
mod placement;
mod port;
mod ranges;
mod record;
mod remedy;
mod restrictions;
mod roles;
mod rotation;
mod rules;
mod service;
pub mod shares;
mod snapshot;
mod standing;
mod udp_timeout;

pub use canary::{Canary, CanaryLinks, SideTask};
pub use capability::Capability;
pub use catalog::Catalog;
pub use causes::with_causes;
pub use changes::{changed_keys, differences};
pub use client_limits::{ClientLimits, ClientRate};
pub use closed_ports::ClosedPorts;
pub use compose_names::ComposeNames;
pub use container::{Container, Scope};
pub use delivery::Delivery;
pub use docker_encryption::{
    DockerGoal, DockerPart, DockerPhase, DockerSetting, DockerUnfit, DockerWays, Vtep,
};
pub use encryption::{Encryption, Setting, Stage, TUNNEL_RANGE, TunnelAddress, TunnelEnd};
pub use first_check::{CheckTimes, FirstCheck};
pub use floating::{
    AddressDeclaration, AddressError, AddressMode, AddressOptions, AddressPart, AddressView,
    Attraction, Candidate, Claim, DrawingService, Fitness, Floating, HostService, HostServices,
    MAX_ADDRESSES, MoveDelay, ServiceAddresses, Shortfall, parse_floating, parse_link,
};
pub use id::{NameError, NetworkName, NodeId, ServiceId, TaskId};
pub use ingress::{
    IngressCalls, IngressGrant, IngressPolicy, IngressVerdict, Isolation, OpenCalls,
};
pub use ipv6::{ipv6_of, ipv6_prefix};
pub use labelled::{Exposure, Labelled, StandIn};
pub use link::{Card, GateLinks, NetworkLink, SourceCheck, TaskLink};
pub use listeners::Listeners;
pub use mistake::{Explain, Mistake};
pub use open_ports::OpenPorts;
pub use origin::ServiceOrigin;
pub use placement::Placement;
pub use port::{PortHolders, Protocol, PublishMode, PublishedPort};
pub use ranges::private_ranges;
pub use record::{
    DecodeError, DockerAddress, EncodeError, Endpoint, MAX_RECORD_BYTES, MacAddress, Network, Node,
    NodeSlices, NodeState, Record, RecordKey, Slice, Task, TaskState,
};
pub use remedy::{Deployment, Remedy};
pub use restrictions::{
    DirectPort, MAX_LIST_NAME, PortBinding, PortBindings, Restrictions, is_list_name,
};
pub use roles::{Roles, Verdict, Verdicts};
pub use rotation::{Availability, Rotation, ServiceState, TaskRoute};
pub use rules::{
    Beyond, CompiledPolicy, Directory, Grant, NOT_INTERNET, NetworkContext, Peer, Ports, Rule,
    RuleError, Rules, Side, Subnet, Target, Workload, is_internet, is_workload_name,
};
pub use service::{
    Balancing, EndpointMode, HealthCheck, HealthProbe, PlaneChoice, ProxyProtocol, Service,
    ServiceNetwork,
};
pub use snapshot::{NetworkView, Problem, ServiceView, Snapshot, TaskView};
pub use standing::{Reach, Standing};
pub use udp_timeout::UdpTimeout;

/// The name of the built-in network. Through it, every node reaches the tasks of published ports.
pub const INGRESS_NETWORK: &str = "ingress";
/// The VNI of the built-in network.
pub const INGRESS_VNI: u32 = 4096;
