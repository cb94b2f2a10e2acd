//! Sums up the counters of each port's tasks, for `task_metrics = false`.

use std::collections::{BTreeMap, HashMap};

use portolan_model::TaskId;
use portolan_plane::{BackendStats, Frontend, FrontendStats, PlaneKind};

use crate::planes::PlanesStats;

/// The sums of all ports. They keep the counts of tasks that have ended, because Prometheus takes a falling counter for a restart.
#[derive(Debug, Default)]
pub(crate) struct TaskSums(HashMap<(PlaneKind, Frontend, Option<String>), Sum>);

#[derive(Debug, Default)]
struct Sum {
    total: BackendStats,
    last: HashMap<TaskId, BackendStats>,
}

impl TaskSums {
    /// Replaces the tasks of each port by one without a name, and those of each canary by another.
    pub(crate) fn fold(&mut self, stats: &mut PlanesStats) {
        let lent = &stats.canary_tasks;
        for (plane, stats) in &mut stats.planes {
            let mut before: HashMap<_, _> = self.0.extract_if(|(of, ..), _| of == plane).collect();
            for FrontendStats { frontend, backends, .. } in &mut stats.frontends {
                let mut sides: BTreeMap<Option<String>, Vec<_>> = BTreeMap::new();
                for row in backends.drain(..) {
                    sides.entry(lent.get(&row.0).cloned()).or_default().push(row);
                }
                for (side, mut rows) in sides {
                    let key = (*plane, frontend.clone(), side);
                    let mut sum = before.remove(&key).unwrap_or_default();
                    sum.fold(&mut rows);
                    backends.extend(rows);
                    self.0.insert(key, sum);
                }
            }
        }
    }
}

impl Sum {
    fn fold(&mut self, backends: &mut Vec<(TaskId, String, BackendStats)>) {
        let (mut before, total) = (std::mem::take(&mut self.last), &mut self.total);
        let since = |now: u64, last: u64| now.checked_sub(last).unwrap_or(now);
        total.active = 0;
        for (task, _, now) in backends.drain(..) {
            let last = before.remove(&task).unwrap_or_default();
            total.active += now.active;
            total.flows += since(now.flows, last.flows);
            total.bytes_in += since(now.bytes_in, last.bytes_in);
            total.bytes_out += since(now.bytes_out, last.bytes_out);
            total.connect_failures += since(now.connect_failures, last.connect_failures);
            self.last.insert(task, now);
        }
        backends
            .extend(self.last.keys().next().map(|any| (any.clone(), String::new(), total.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_keeps_the_flows_of_a_task_that_has_ended() {
        let mut sum = Sum::default();
        let mut fold = |tasks: [(&str, u64); 2]| {
            let mut all = tasks
                .map(|(id, flows)| {
                    (
                        id.parse().unwrap(),
                        id.into(),
                        BackendStats { flows, active: 1, ..BackendStats::default() },
                    )
                })
                .to_vec();
            sum.fold(&mut all);
            all.into_iter().map(|(_, name, it)| (name, it.flows, it.active)).collect::<Vec<_>>()
        };
        assert_eq!(fold([("a", 5), ("b", 7)]), [(String::new(), 12, 2)]);
        assert_eq!(fold([("b", 8), ("c", 2)]), [(String::new(), 15, 2)]);
    }
}
