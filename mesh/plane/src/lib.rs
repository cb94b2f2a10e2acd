//! The path from a snapshot to the planes, which forward traffic. [`frontends`] computes what a node has to serve,
//! [`Plan`] is the difference to what a plane serves now, and [`Reconciler`] applies it. [`Planes`] drives the
//! relay and the fast path together. A plane implements [`DataPlane`] and makes no decisions.
//!
//! This crate does no I/O. Every plane has to pass the suite in [`contract`]. [`FakePlane`] and [`FaultyPlane`] pass it
//! too, which shows that the suite asks for no more than the contract.

mod allow_lists;
mod allowed;
mod backends;
pub mod balancing;
mod ban_list;
mod callers;
mod client_stats;
pub mod contract;
mod data_plane;
mod desired;
mod desired_cache;
mod engine_ports;
mod fake;
mod frontend;
mod frontend_status;
mod hold;
mod plan;
mod planes;
pub mod port_test;
mod reconciler;
mod remainder;
mod waits;

pub use allow_lists::AllowLists;
pub use allowed::Allowed;
pub use ban_list::BanList;
pub use callers::ignores_callers;
pub use client_stats::{CLIENT_REFUSALS, ClientStats, LastMinute};
pub use data_plane::{
    BackendStats, ConnectTimes, DataPlane, Failure, FlowView, FrontendStats, OpError, Outcomes,
    PlaneKind, PlaneStats, Unavailable,
};
pub use desired::frontends;
pub use engine_ports::EnginePorts;
pub use fake::{FakePlane, FaultyPlane};
pub use frontend::{
    Backend, BackendState, Frontend, FrontendAddress, FrontendSpec, Frontends, Policy, Sources,
    TaskCallers,
};
pub use frontend_status::{FrontendStatus, Server, Way};
pub use hold::{Held, Hold, HoldSettings, Ipv6Clients};
pub use plan::{Op, Plan};
pub use planes::Planes;
pub use portolan_firewall::{Clients, Verdict};
pub use reconciler::{PlaneStatus, Reconciler};
pub use remainder::{Remainder, Remainders};
