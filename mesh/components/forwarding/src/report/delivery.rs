//! The tasks that do not get their clients at the engine's address, although they should.

use base::service_problem;
use portolan_api::{Code, Problem};

use super::Report;

impl Report<'_> {
    pub(super) fn delivery_problems(&self) -> impl Iterator<Item = Problem> {
        let snapshot = &self.cx.snapshot;
        self.status.overlay.refused_deliveries.iter().filter_map(|(id, reason)| {
            let task = &snapshot.tasks.get(id)?.task;
            let view = snapshot.services.get(task.service.as_ref()?)?;
            let observed = format!(
                "clients of {} arrive on Portolan's interface instead of the engine's, so they cannot reach a server bound to one address or interface: {reason}",
                snapshot.task_name(task)
            );
            Some(service_problem(Code::DeliveryRefused, view, observed))
        })
    }
}
