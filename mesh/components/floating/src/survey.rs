//! Finds out if this node could hold an address, before an operator declares it.

use std::net::IpAddr;

use peers::Request;
use portolan_config::Config;
use portolan_model::{AddressMode, AddressOptions, MacAddress, with_causes};
use portolan_overlay::{Leases, Misfit, Neighbours};
use serde::{Deserialize, Serialize};

use crate::{
    election::FAST_PROBE_INTERVAL,
    wire::{RateLimiter, Urgency},
};

/// The number of probes.
const PROBES: u32 = 3;

/// Asks if a node could hold a floating address.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddressRequest {
    /// The address.
    pub ip: IpAddr,
    /// The options with which it is to be declared.
    pub options: AddressOptions,
    /// True if a member answers for the address already.
    pub is_held: bool,
}

impl Request for AddressRequest {
    const NAME: &'static str = "address";
    type Response = Survey;
}

/// A node's answer about an address. Agents send it to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Survey {
    /// The node could hold the address.
    Candidate,
    /// The node has no link for it, or the settings leave it out.
    Unfit,
    /// The node cannot tell, for this reason.
    Failed(String),
    /// No node must hold the address, for this reason.
    Taken(String),
    /// The machine with this Ethernet address has the address. It may be a member that says so itself.
    Answered(MacAddress),
}

/// Looks at the node's links, and asks the machines on the address's subnet unless a member holds it.
pub(super) async fn survey(
    config: &Config,
    limiter: &RateLimiter,
    request: &AddressRequest,
) -> Survey {
    let (ip, options, is_held) = (request.ip, &request.options, request.is_held);
    let place = match Leases::open(config.advertise).map(|mut leases| leases.place(ip, options)) {
        Ok(Ok(place)) => place,
        Ok(Err(Misfit::NoLink)) => return Survey::Unfit,
        Ok(Err(misfit @ Misfit::StrictArp(_))) => return Survey::Failed(misfit.to_string()),
        Ok(Err(misfit)) => return Survey::Taken(misfit.to_string()),
        Err(error) => return Survey::Failed(with_causes(&error)),
    };
    if let Some(station) = place.station.filter(|_| !is_held) {
        // A node may be giving the address up just now.
        tokio::time::sleep(3 * FAST_PROBE_INTERVAL).await;
        let neighbours = match Neighbours::open(station) {
            Ok(neighbours) => neighbours,
            Err(error) => return Survey::Failed(no_socket(&error)),
        };
        let mut sent = 0;
        // The node that has asked waits for 3 s.
        for _ in 0..20 {
            if limiter.admits(Urgency::Probe) {
                // A probe that cannot be sent stays unanswered.
                drop(neighbours.ask(ip));
                sent += 1;
            }
            tokio::time::sleep(FAST_PROBE_INTERVAL).await;
            if let Some(heard) = neighbours.heard().into_iter().find(|heard| heard.ip == ip) {
                return Survey::Answered(heard.mac);
            }
            if sent == PROBES {
                break;
            }
        }
    }
    if may_hold(config, options) { Survey::Candidate } else { Survey::Unfit }
}

/// Returns true if the settings of the node and of an address let the node hold it.
pub(super) fn may_hold(config: &Config, options: &AddressOptions) -> bool {
    options.allows(&config.name)
        && (options.mode != AddressMode::Command || config.address_command.is_some())
}

pub(super) fn no_socket(error: &std::io::Error) -> String {
    format!("cannot open a raw socket: {error}; give the agent CAP_NET_RAW")
}
