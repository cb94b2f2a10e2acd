//! Learns from managers of 0.3 that a service has no rules.
//!
//! Such a manager publishes a service that Portolan does not serve only while it has rules. So the end of the rules looks
//! like the end of the service, and only the manager's list of services tells them apart.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use base::Inputs;
use peers::{Peers, Request, fan_out};
use portolan_model::{Capability, ServiceId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};

use crate::status::Status;

/// The wait before each question, in which all managers learn of a removal.
const QUESTION_DELAY: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct ServicesRequest;

/// A worker lists no services.
#[derive(Serialize, Deserialize)]
struct ListedServices {
    services: BTreeMap<ServiceId, Value>,
}

impl Request for ServicesRequest {
    const NAME: &'static str = "swarm";
    type Response = ListedServices;
}

/// Sends the undeclared services that all managers of 0.3 list.
pub(crate) async fn follow(
    inputs: Inputs,
    peers: Peers,
    mut status: watch::Receiver<Arc<Status>>,
    listed: mpsc::Sender<BTreeSet<ServiceId>>,
) {
    while let Ok(mut services) =
        status.wait_for(|it| !it.undeclared.is_empty()).await.map(|it| it.undeclared.clone())
    {
        sleep(QUESTION_DELAY).await;
        let cx = inputs.context();
        let managers = cx
            .known()
            .and_then(|it| it.observed.engine.swarm.as_ref())
            .map_or(&[][..], |it| &it.managers);
        let is_old =
            |id| cx.snapshot.nodes.get(&id).is_some_and(|it| !it.has(Capability::FilterVerdicts));
        // With `--advertise`, members' addresses may differ from the Swarm's. Then all agents of 0.3 are asked.
        let is_any_known = cx.view.remaining().any(|(_, it)| managers.contains(&it.addr.ip()));
        let asked: Vec<_> = cx
            .view
            .remaining()
            .filter(|(id, it)| is_old(*id) && (!is_any_known || managers.contains(&it.addr.ip())))
            .map(|(_, it)| peers.ask(it, &ServicesRequest))
            .collect();
        let mut answers = fan_out(asked).await;
        answers.retain(|it| is_any_known || !matches!(it, Ok(it) if it.services.is_empty()));
        services.retain(|id| {
            answers.iter().all(|it| it.as_ref().is_ok_and(|it| it.services.contains_key(id)))
        });
        if !answers.is_empty() && listed.send(services).await.is_err() {
            return;
        }
    }
}
