//! Network namespaces on one machine that act as nodes.
//!
//! A [`Lab`] is an underlay: a bridge in its own namespace, connected to [`Node`]s by veth pairs.
//! Programs run in nodes as [`Process`]es. [`Lab::cut`], [`Lab::loss`] and [`Lab::link_down`] break
//! the network. [`Load`], [`http_get`], [`udp_ask`] and [`ask_from`] generate traffic, the last one
//! from many addresses at once:
//!
//! ```no_run
//! # use portolan_testbed::{Lab, http_get, nginx};
//! # fn main() -> anyhow::Result<()> {
//! let lab = Lab::unique("doc")?;
//! let (n1, c1) = (lab.node("n1")?, lab.client("c1")?);
//! let _web = nginx(&n1, 80, "hello")?;
//! assert_eq!(http_get(&c1, "10.77.0.11:80")?.body, "hello");
//! lab.cut(&n1)?;
//! assert!(http_get(&c1, "10.77.0.11:80").is_err());
//! # Ok(())
//! # }
//! ```
//!
//! Drop removes everything: processes, namespaces and files. If the owner was killed, [`sweep`]
//! removes the remains. Every new lab calls it. Nothing changes in the caller's namespace, so labs
//! can run side by side.
//!
//! This crate needs root, and runs the programs `ip` and `nft`. All that it knows of Portolan is
//! the path of its [`binary()`].

mod binary;
mod bpf;
mod clients;
mod docker;
mod forward;
mod http;
mod iproute;
mod lab;
mod load;
mod namespace;
mod netns;
mod process;
mod programs;
mod protocol;
mod servers;
mod udp;
mod user_namespace;
mod wait;

pub use binary::binary;
pub use bpf::detach_link;
pub use clients::{Asked, UdpClients, ask_from};
pub use docker::{Engine, Swarm};
pub use forward::Forward;
pub use http::{Response, http_get};
pub use lab::{Lab, Node};
pub use load::{Check, Failure, Load, LoadOptions, Record, Report};
pub use namespace::{Namespace, sweep};
pub use process::{Output, Process, Signal, output_within};
pub use programs::require;
pub use protocol::Protocol;
pub use servers::{UdpWho, nginx, redis};
pub use udp::{udp_ask, udp_exchange};
pub use user_namespace::in_user_namespace;
pub use wait::{deadline, wait_until};
