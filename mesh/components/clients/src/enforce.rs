//! Passes the bans to the planes and the packet filter, and ends them on time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_plane::{BanList, Clients as Addresses};
use tokio::{task::block_in_place, time::sleep};

use crate::{
    Clients,
    filter::{Filter, Scope},
    ledger::Ledger,
    monotonic_ms,
    report::Progress,
    rest_after,
};

/// The interval at which a failure is retried, and a lost table noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Clients {
    pub(crate) async fn enforce(mut self) {
        let (mut changes, mut planes) = (self.ledger.subscribe(), self.forwarding.plane.status());
        let (mut filter, mut applied, mut next_end, mut count) = (Filter::new(), None, 0, 0);
        loop {
            if next_end <= monotonic_ms() {
                self.change(Ledger::expire);
            }
            let (ledger, begun) = (changes.borrow_and_update().clone(), Instant::now());
            let inputs = (ledger.revision, self.exempt());
            if applied.as_ref() != Some(&inputs) {
                self.update_planes(&ledger, &inputs.1);
                (applied, next_end, count) =
                    (Some(inputs), ledger.next_end(), ledger.bans().count());
            }
            let list = self.list.borrow().clone();
            // The table of an earlier agent stays until the node's interfaces and ports are known.
            let scope = if count == 0 { Some(Scope::default()) } else { self.scope() };
            let filtered =
                scope.map(|scope| block_in_place(|| filter.apply(list, scope, monotonic_ms())));
            let is_starting = filtered.is_none()
                || planes.borrow_and_update().as_ref().is_none_or(|it| it.fast.loading);
            let failure =
                self.forwarding.plane.confirm_bans().await.and(filtered.unwrap_or(Ok(()))).err();
            let is_active = count > 0 || failure.is_some() || is_starting;
            self.status.send_modify(|it| {
                let revision = if is_starting { it.enforced.revision } else { ledger.revision };
                it.enforced.advance(Progress { revision, failure });
                it.bans = count;
            });
            rest_after(begun).await;
            let until_end = Duration::from_millis(next_end.saturating_sub(monotonic_ms()));
            tokio::select! {
                _ = changes.changed() => {}
                Ok(()) = self.inputs.snapshots.changed(), if is_active => {}
                Ok(()) = planes.changed(), if is_active => {}
                Ok(()) = self.entrances.status.changed(), if is_active => {}
                () = sleep(until_end.min(if is_active { CHECK_INTERVAL } else { Duration::from_hours(1) })) => {}
            }
        }
    }

    pub(crate) fn update_planes(&self, ledger: &Ledger, exempt: &Addresses) {
        let list = BanList::new(ledger.bans().map(|(_, ban, end)| (ban.range, end)), exempt);
        let spared: Vec<_> = list
            .prefixes()
            .iter()
            .filter(|(_, end)| **end == 0)
            .map(|(prefix, _)| *prefix)
            .collect();
        self.change(|ledger, _| {
            ledger.revision += u64::from(ledger.exempt != spared);
            ledger.exempt = spared;
        });
        if **self.list.borrow() != list {
            self.list.send_replace(Arc::new(list));
        }
        self.forwarding.plane.set_bans(self.list.borrow().clone());
    }

    fn scope(&self) -> Option<Scope> {
        let ports = self.entrances.status.borrow().as_ref()?.proxied_ports();
        let overlay = self.forwarding.overlay.status();
        let overlay = overlay.borrow();
        let bridges =
            overlay.node_network.as_ref()?.cards.iter().filter(|(_, it)| it.has_containers);
        Some(Scope { bridges: bridges.map(|(name, _)| name.clone()).collect(), ports })
    }
}
