//! The calls that go to the own addresses of a service's tasks, as those of Traefik do. A canary gets no share of them.

use std::{collections::BTreeMap, time::Duration};

use portolan_api::{Code, Problem, Subject};
use portolan_ebpf::CallCounts;
use portolan_model::{ServiceId, Snapshot};
use tokio::time::Instant;

use crate::names::Pair;

/// The time for which such a call is reported. It spans two lists of the open connections.
pub(crate) const REPORT_WINDOW: Duration = Duration::from_secs(130);

/// The latest direct call of each caller to each service, with its port.
#[derive(Debug, Default)]
pub(crate) struct DirectCalls(BTreeMap<(ServiceId, String), (u16, Instant)>);

impl DirectCalls {
    /// Notes what is new of a call. `total` are all its counters in the kernel.
    pub(crate) fn note(
        &mut self,
        pair: &Pair,
        port: u16,
        news: &CallCounts,
        total: &CallCounts,
        now: Instant,
    ) {
        let Some(task) = &pair.task else { return };
        // A proxy may send all its requests through one old connection.
        let has_only_direct = total.not_by_vip >= total.connections.max(1);
        if !task.may_replace_vip || news.not_by_vip > 0 || has_only_direct {
            self.0.insert((task.service.clone(), pair.from.clone()), (port, now));
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, at)| now - *at < REPORT_WINDOW);
    }

    /// Returns a problem for each canary of a service that is called directly.
    pub(crate) fn problems(&self, snapshot: &Snapshot) -> Vec<Problem> {
        let mut all = Vec::new();
        for ((service, caller), (port, _)) in &self.0 {
            let Some(primary) = snapshot.services.get(service) else { continue };
            let canaries = primary.links.canaries.iter();
            let canaries = canaries.filter_map(|(id, _)| snapshot.services.get(id));
            let name = &primary.service.name;
            // The members of a clustered application call each other.
            for canary in canaries.filter(|canary| canary.service.name != *caller) {
                let observed = format!(
                    "as a canary of {name}, it gets no share of the calls from {caller} to port {port}, which go directly to task addresses"
                );
                let remedy = format!(
                    "have {caller} call the virtual address of {name} (docs/deployments.md#a-canary-behind-a-proxy); this clears two minutes after the last such call"
                );
                let subject = Subject::service(&canary.service.name);
                all.push(Problem::new(Code::CanaryIncomplete, subject, observed).remedy(remedy));
            }
        }
        all
    }
}
