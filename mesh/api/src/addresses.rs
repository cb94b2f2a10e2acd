//! The types of the requests about floating addresses.

use std::net::IpAddr;

use portolan_model::AddressOptions;
use serde::{Deserialize, Serialize};

/// A request to add a floating address, or to replace its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddAddress {
    /// The address.
    pub address: String,
    /// The settings.
    #[serde(flatten)]
    pub options: AddressOptions,
}

/// A floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRow {
    /// The address.
    pub address: IpAddr,
    /// The settings that count.
    #[serde(flatten)]
    pub options: AddressOptions,
    /// True if `portolan address add` has declared it.
    pub added: bool,
    /// The services that declare it.
    pub services: Vec<String>,
    /// The names of the nodes that hold it. Only a routed address has several for long.
    pub holders: Vec<String>,
    /// The names of the nodes that could hold it now, including the holders.
    pub candidates: Vec<String>,
    /// The last move, while the address has a holder.
    pub moved: Option<AddressMove>,
    /// The problems of the address.
    pub problems: Vec<String>,
    /// The services with `local_first` that draw it to their tasks.
    #[serde(default)]
    pub drawn_by: Vec<String>,
    /// Why it is not on the node of such a task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<AddressDelay>,
}

/// Why an address has not followed a task. Its clients are served all the same, through the holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressDelay {
    /// The node that the reason is about: usually that of the task.
    pub node: String,
    /// `no_healthy_task`, `settling`, `update`, `fault`, `failed`, `no_candidate`, `not_ready`, `serves_less`,
    /// `no_fast_path` or `other_service`.
    pub reason: String,
    /// The reason, for people.
    pub text: String,
}

/// The arrival of an address at its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressMove {
    /// The time in Unix milliseconds, by the holder's clock.
    pub at_ms: u64,
    /// The seconds since then.
    pub age_s: u64,
    /// The previous holder, if the cluster still knows it.
    pub from: Option<String>,
    /// `new`, `drain`, `stop`, `not_ready`, `no_task`, `no_route`, `local_first`, `excluded`, `link`, `silent`, `unanswered` or `command`.
    pub reason: String,
    /// The reason, for people.
    pub text: String,
}
