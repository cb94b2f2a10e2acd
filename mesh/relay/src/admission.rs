//! Limits on the number of flows. No single service or client can use up the whole limit.

use std::{net::IpAddr, sync::Arc};

use portolan_model::{
    ServiceId,
    shares::{Share, Shares, source},
};

use crate::{client_table::Charge, served::Served};

/// A service may hold up to eight times as many flows as there are free places. So a single service gets at most 89%
/// of the limit.
const SERVICE_FACTOR: usize = 8;
/// A client may hold up to four times as many flows as there are free places, which is at most 80% of the limit.
/// Clients are often proxies for many others.
const CLIENT_FACTOR: usize = 4;

/// Admits flows up to a limit.
#[derive(Debug)]
pub(crate) struct Admission {
    services: Arc<Shares<ServiceId>>,
    clients: Arc<Shares<IpAddr>>,
}

/// A flow's share of the limit. Dropping it frees the share.
#[derive(Debug)]
pub(crate) struct Admitted {
    _service: Share<ServiceId>,
    _client: Share<IpAddr>,
    /// `None` unless the flow is one of a published port.
    pub(crate) charge: Option<Charge>,
}

impl Admission {
    /// Creates a limit for concurrent flows.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            services: Shares::new(limit, SERVICE_FACTOR),
            clients: Shares::new(limit, CLIENT_FACTOR),
        }
    }

    /// Admits a new flow. Returns `None` if the relay, the service or the client is at its limit.
    pub(crate) fn admit(
        &self,
        served: &Served,
        client: IpAddr,
        charge: Option<Charge>,
    ) -> Option<Admitted> {
        Some(Admitted {
            charge,
            _service: self.services.take(served.route().spec.service.clone())?,
            _client: self.clients.take(source(client))?,
        })
    }
}
