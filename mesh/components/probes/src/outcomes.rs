//! Finds the frontends whose clients keep failing, from the planes' counters and without knowing the cause.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    time::Duration,
};

use forwarding::planes::PlanesStats;
use portolan_model::{Protocol, ServiceId, ServiceState, Snapshot, TaskId};
use portolan_plane::{BackendStats, Frontend, FrontendStats, Outcomes, PlaneKind};
use tokio::time::Instant;

/// The number of readings that are judged together: half a minute.
const WINDOW: usize = 3;
/// The least number of failed flows in a window that is a problem, and their least share as a divisor.
const LEAST: i64 = 5;
const SHARE: i64 = 10;

/// The results of the last window.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Clients {
    pub failing: BTreeMap<Frontend, Failing>,
    /// The frontends that have served a client.
    pub served: BTreeSet<Frontend>,
    /// True if the relay has lacked room for a flow, however few they were.
    pub has_lacked_room: bool,
    /// The length of the window. It grows if the planes' thread is slow to answer.
    pub period: Duration,
}

/// A frontend whose clients fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failing {
    pub service: ServiceId,
    pub flows: i64,
    pub failed: i64,
    /// The way in which most of them have failed.
    pub fate: Fate,
    /// The tasks at which they have failed.
    pub tasks: BTreeSet<TaskId>,
    /// The same as [`Outcomes::refused_port`].
    pub refused_port: u16,
    /// True if the frontend has ever served a client.
    pub has_served: bool,
    /// True if a single outage explains the failures, so that they are over once the service serves again.
    pub is_caused_by_outage: bool,
}

/// The end of a flow that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    Unanswered,
    Refused,
    /// The service has tasks, but none takes new flows.
    WithoutTask,
    /// The relay has no room.
    Limited,
    /// The task has answered, and the client has not heard it. A forged client looks the same.
    Unheard,
}

/// The new flows of a frontend between two readings.
#[derive(Debug, Default)]
struct Step {
    flows: i64,
    failed: BTreeMap<(Fate, Option<TaskId>), i64>,
    refused_port: u16,
}

#[derive(Debug)]
struct Window {
    service: ServiceId,
    /// The newest step is the last.
    steps: VecDeque<Step>,
    is_failing: bool,
    /// One bit for each of the last steps in which the service had no task only for a while. The newest is the lowest.
    gaps: u8,
    /// The same for the readings at which the service did not serve.
    outages: u8,
    /// The refusals while the service had no task at all, in this step and the one before. They count if a task comes soon.
    taskless: [i64; 2],
}

/// Compares the readings of the counters.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    last: HashMap<PlaneKind, HashMap<Frontend, FrontendStats>>,
    /// Only frontends with flows have a window.
    windows: BTreeMap<Frontend, Window>,
    /// The times of the readings that bound the steps of the windows.
    read_at: VecDeque<Instant>,
}

impl Judge {
    /// Takes the next reading. The first one of a plane serves only for comparison.
    pub(crate) fn read(
        &mut self,
        stats: PlanesStats,
        snapshot: &Snapshot,
        now: Instant,
    ) -> Clients {
        if self.read_at.len() > WINDOW {
            self.read_at.pop_front();
        }
        self.read_at.push_back(now);
        for window in self.windows.values_mut() {
            window.taskless = [0, window.taskless[0]];
            window.steps.pop_front();
            window.steps.push_back(Step::default());
        }
        // A range of ports has many frontends.
        let mut states: BTreeMap<ServiceId, Option<ServiceState>> = BTreeMap::new();
        let mut state_of = |id: &ServiceId| {
            *states
                .entry(id.clone())
                .or_insert_with(|| Some(snapshot.service_state(snapshot.services.get(id)?)))
        };
        let last = std::mem::take(&mut self.last);
        for (plane, stats) in stats.planes {
            let used = stats.frontends.into_iter().filter(is_used);
            let used: Vec<FrontendStats> = used.collect();
            if let Some(last) = last.get(&plane) {
                for stats in &used {
                    let should_serve = state_of(&stats.service)
                        .is_some_and(|state| state == ServiceState::Serving || state.is_down());
                    // The relay refuses a forbidden caller itself. On the fast path the task ignores it.
                    let may_ignore = |task: &TaskId| {
                        plane == PlaneKind::Ebpf
                            && !stats.frontend.is_published()
                            && lists_callers(snapshot, task)
                    };
                    self.add(stats, last.get(&stats.frontend), should_serve, may_ignore);
                }
            }
            self.last.insert(plane, used.into_iter().map(|it| (it.frontend.clone(), it)).collect());
        }
        let is_served =
            |frontend: &Frontend| self.last.values().any(|all| all.contains_key(frontend));
        self.windows.retain(|frontend, window| {
            is_served(frontend) && window.steps.iter().any(|step| !step.is_empty())
        });
        let period = self.read_at.front().map_or(Duration::ZERO, |first| now - *first);
        let mut clients = Clients { period, ..Clients::default() };
        for (frontend, window) in &mut self.windows {
            window.gaps =
                window.gaps << 1 | u8::from(window.steps.back().is_some_and(Step::has_gap));
            let is_serving = state_of(&window.service) == Some(ServiceState::Serving);
            window.outages = window.outages << 1 | u8::from(!is_serving);
            clients.has_lacked_room |=
                window.steps.iter().any(|step| step.sum(|fate| fate == Fate::Limited) > 0);
            let failing = window.judge(|fate| fate != Fate::Unheard, SHARE);
            let failing = failing.or_else(|| window.judge(|fate| fate == Fate::Unheard, 2));
            window.is_failing = failing.is_some();
            if let Some(failing) = failing {
                let has_served =
                    self.last.values().filter_map(|all| all.get(frontend)).any(has_served);
                clients.failing.insert(frontend.clone(), Failing { has_served, ..failing });
            } else if window.steps.iter().any(|step| step.flows > step.sum(|_| true)) {
                clients.served.insert(frontend.clone());
            }
        }
        clients
    }

    fn add(
        &mut self,
        now: &FrontendStats,
        before: Option<&FrontendStats>,
        should_serve: bool,
        may_ignore: impl Fn(&TaskId) -> bool,
    ) {
        let window = self.windows.entry(now.frontend.clone()).or_insert_with(|| Window {
            service: now.service.clone(),
            steps: (0..WINDOW).map(|_| Step::default()).collect(),
            is_failing: false,
            gaps: 0,
            outages: 0,
            taskless: [0; 2],
        });
        window.service.clone_from(&now.service);
        let Some(step) = window.steps.back_mut() else { return };
        let rows = before.iter().flat_map(|before| &before.backends);
        let rows: HashMap<&TaskId, &BackendStats> = rows.map(|(task, _, it)| (task, it)).collect();
        for (task, name, stats) in &now.backends {
            // Counters that have fallen have begun again at zero.
            let before = rows.get(task).filter(|before| {
                before.flows <= stats.flows && before.connect_failures <= stats.connect_failures
            });
            let new = stats.outcomes.since(before.map_or_else(Outcomes::default, |it| it.outcomes));
            if new.refused > 0 || new.unanswered > 0 && now.frontend.protocol == Protocol::Tcp {
                tracing::debug!(
                    frontend = %now.frontend,
                    task = name,
                    flows = new.begun,
                    refused = new.refused,
                    unanswered = new.unanswered,
                    is_avoided = stats.quarantined,
                    "new flows to a task have failed"
                );
            }
            step.flows += new.begun;
            if now.frontend.protocol == Protocol::Tcp && !may_ignore(task) {
                // Linux sends each client about one ICMP error a second (`icmp_ratelimit`). So a firewall that rejects a busy
                // client leaves most of its SYNs unanswered.
                let fate = if new.refused > 0 { Fate::Refused } else { Fate::Unanswered };
                step.count(fate, Some(task), new.unanswered);
            }
            step.count(Fate::Refused, Some(task), new.refused);
            step.count(Fate::Unheard, Some(task), new.unheard);
            if new.refused > 0 {
                step.refused_port = new.refused_port;
            }
        }
        let frontend = &now.frontend;
        for (reason, fate) in [("no_backend", Fate::WithoutTask), ("limit", Fate::Limited)] {
            let (now, before) = (refused(now, reason), before.map_or(0, |it| refused(it, reason)));
            let new = now.checked_sub(before).unwrap_or(now).cast_signed();
            if new > 0 {
                tracing::debug!(%frontend, reason, flows = new, "new flows were refused");
            }
            if should_serve {
                let new = new + std::mem::take(&mut window.taskless).iter().sum::<i64>();
                step.flows += new;
                step.count(fate, None, new);
            } else if fate == Fate::WithoutTask {
                window.taskless[0] += new;
            }
        }
    }
}

fn lists_callers(snapshot: &Snapshot, task: &TaskId) -> bool {
    snapshot.tasks.get(task).is_some_and(|task| portolan_plane::ignores_callers(snapshot, task))
}

fn refused(stats: &FrontendStats, reason: &str) -> u64 {
    stats.refused.iter().find(|(name, _)| *name == reason).map_or(0, |(_, count)| *count)
}

fn is_used(stats: &FrontendStats) -> bool {
    stats.refused.iter().any(|(_, count)| *count > 0)
        || stats.backends.iter().any(|(.., it)| it.outcomes != Outcomes::default())
}

fn has_served(stats: &FrontendStats) -> bool {
    let is_tcp = stats.frontend.protocol == Protocol::Tcp;
    stats.backends.iter().any(|(.., it)| {
        let Outcomes { begun, unanswered, refused, .. } = it.outcomes;
        if is_tcp { begun > unanswered + refused } else { it.bytes_out > 0 || begun > 2 * refused }
    })
}

impl Step {
    fn count(&mut self, fate: Fate, task: Option<&TaskId>, new: i64) {
        if new != 0 {
            *self.failed.entry((fate, task.cloned())).or_default() += new;
        }
    }

    fn sum(&self, counts: impl Fn(Fate) -> bool) -> i64 {
        self.failed.iter().filter(|((fate, _), _)| counts(*fate)).map(|(_, count)| count).sum()
    }

    fn has_gap(&self) -> bool {
        self.sum(|fate| fate == Fate::WithoutTask) > 0 && self.flows > self.sum(|_| true)
    }

    fn is_empty(&self) -> bool {
        self.flows == 0 && self.failed.is_empty()
    }
}

impl Window {
    /// Returns the failures of some kinds if they are a problem. A problem begins if flows have failed at both ends of
    /// the window, so that a short gap is none. It ends once clients are served, unless gaps keep coming, as in a crash loop.
    fn judge(&self, counts: impl Fn(Fate) -> bool + Copy, share: i64) -> Option<Failing> {
        let (oldest, newest) = self.steps.front().zip(self.steps.back())?;
        // One gap may touch two steps in a row.
        let recurs =
            self.gaps.checked_ilog2().is_some_and(|oldest| oldest > self.gaps.trailing_zeros() + 1);
        let lasts = if recurs && self.gaps.count_ones() >= if self.is_failing { 2 } else { 3 } {
            true
        } else if self.is_failing {
            newest.flows <= 0 || newest.sum(counts) * share * 2 >= newest.flows
        } else {
            oldest.sum(counts) > 0 && newest.sum(counts) > 0
        };
        let failed: i64 = self.steps.iter().map(|step| step.sum(counts)).sum();
        let flows: i64 = self.steps.iter().map(|step| step.flows).sum();
        if !lasts || failed < LEAST || failed * share < flows {
            return None;
        }
        let all = self.steps.iter().flat_map(|step| &step.failed);
        let (mut fates, mut tasks) = (BTreeMap::<Fate, i64>::new(), BTreeMap::<_, i64>::new());
        for ((fate, task), count) in all.filter(|((fate, _), _)| counts(*fate)) {
            *fates.entry(*fate).or_default() += count;
            *tasks.entry(task).or_default() += count;
        }
        let most = tasks.values().copied().max()?;
        let tasks = tasks.into_iter().filter(|(_, count)| count * SHARE > most);
        let mut ports = self.steps.iter().rev().map(|step| step.refused_port);
        Some(Failing {
            service: self.service.clone(),
            // One UDP flow may be refused many times.
            flows: flows.max(failed),
            failed,
            fate: fates.into_iter().max_by_key(|(_, count)| *count)?.0,
            tasks: tasks.filter_map(|(task, _)| task.clone()).collect(),
            refused_port: ports.find(|port| *port != 0).unwrap_or(0),
            has_served: false,
            // A long outage has a gap at each of its ends.
            is_caused_by_outage: !(recurs && self.gaps.count_ones() >= 3)
                && self.outages.trailing_zeros() as usize <= WINDOW,
        })
    }
}

#[cfg(test)]
mod tests {
    use portolan_plane::{PlaneStats, contract};

    use super::*;

    /// Reads steps of (flows, unanswered, refused for want of a task). Returns an `x` for each step with a problem.
    /// In a step with a negative number of flows, the counters cannot be read.
    fn judged(protocol: Protocol, service: &str, steps: &[(i64, i64, u64)]) -> String {
        let (mut judge, snapshot) = (Judge::default(), portolan_fixtures::context().snapshot);
        let (mut outcomes, mut without_task) = (Outcomes::default(), 0);
        let read = [(1000, 1000, 1000)].iter().chain(steps).map(|&(begun, unanswered, refused)| {
            outcomes += Outcomes { begun, unanswered, ..Outcomes::default() };
            without_task += refused;
            let stats = BackendStats { outcomes, ..BackendStats::default() };
            let frontend = FrontendStats {
                frontend: contract::spec(8080, protocol, &[]).frontend,
                service: service.parse().unwrap(),
                service_name: service.to_owned(),
                backends: vec![("t1".parse().unwrap(), "web.1".to_owned(), stats)],
                retries: 0,
                refused: vec![("no_backend", without_task), ("not_allowed", 100 * without_task)],
                idle_timeouts: 0,
                held: portolan_plane::Held::default(),
            };
            let plane = PlaneStats { frontends: vec![frontend], ..PlaneStats::default() };
            let planes = if begun < 0 { Vec::new() } else { vec![(PlaneKind::Ebpf, plane)] };
            let stats = PlanesStats { planes, ..PlanesStats::default() };
            if judge.read(stats, &snapshot, Instant::now()).failing.is_empty() { '.' } else { 'x' }
        });
        read.skip(1).collect()
    }

    fn tcp(steps: &[(i64, i64)]) -> String {
        let steps: Vec<_> = steps.iter().map(|&(flows, failed)| (flows, failed, 0)).collect();
        judged(Protocol::Tcp, "web", &steps)
    }

    #[test]
    fn counters_that_return_after_a_failed_reading_are_not_new_failures() {
        assert_eq!(tcp(&[(50, 0), (-1, 0), (50, 0), (50, 0), (50, 1)]), ".....");
        assert_eq!(tcp(&[(-1, 0), (9, 9), (9, 9), (9, 9), (9, 9)]), "....x");
    }

    #[test]
    fn one_flow_without_room_is_reported_for_a_window() {
        let mut judge = Judge::default();
        let snapshot = portolan_fixtures::context().snapshot;
        let lacked_room = [0, 0, 1, 1, 1, 1].map(|refused| {
            let frontend = FrontendStats {
                frontend: contract::spec(8080, Protocol::Tcp, &[]).frontend,
                service: "web".parse().unwrap(),
                service_name: "web".to_owned(),
                backends: Vec::new(),
                retries: 0,
                refused: vec![("limit", refused)],
                idle_timeouts: 0,
                held: portolan_plane::Held::default(),
            };
            let plane = PlaneStats { frontends: vec![frontend], ..PlaneStats::default() };
            let planes = vec![(PlaneKind::Relay, plane)];
            let stats = PlanesStats { planes, ..PlanesStats::default() };
            judge.read(stats, &snapshot, Instant::now()).has_lacked_room
        });
        assert_eq!(lacked_room, [false, false, true, true, true, false]);
    }

    #[test]
    fn the_failures_of_an_outage_are_known_as_such_until_it_has_left_the_window() {
        let failed =
            || Step { flows: 9, failed: [((Fate::Refused, None), 9)].into(), refused_port: 0 };
        let is_caused_by_outage = |outages| {
            let window = Window {
                service: "web".parse().unwrap(),
                steps: (0..WINDOW).map(|_| failed()).collect(),
                is_failing: false,
                gaps: 0,
                outages,
                taskless: [0; 2],
            };
            window.judge(|_| true, SHARE).unwrap().is_caused_by_outage
        };
        assert_eq!(
            [0, 0b110, 0b1000, 0b1_0000].map(is_caused_by_outage),
            [false, true, true, false]
        );
    }

    #[test]
    fn a_window_is_as_long_as_its_readings_took() {
        let (mut judge, snapshot, begin) =
            (Judge::default(), portolan_fixtures::context().snapshot, Instant::now());
        let periods = [0, 10, 20, 30, 40, 95].map(|second| {
            judge
                .read(PlanesStats::default(), &snapshot, begin + Duration::from_secs(second))
                .period
                .as_secs()
        });
        assert_eq!(periods, [0, 10, 20, 30, 30, 75]);
    }

    #[test]
    fn a_tenth_of_the_flows_over_half_a_minute_is_a_problem_until_clients_are_served() {
        assert_eq!(tcp(&[(20, 2), (20, 2), (20, 2), (20, 2), (20, 0)]), "..xx.");
        assert_eq!(tcp(&[(100, 9); 5]), ".....");
        assert_eq!(tcp(&[(1, 1); 5]), ".....", "fewer than five");
        assert_eq!(tcp(&[(9, 9), (9, 9), (9, 9), (0, 0), (0, 0), (0, 0)]), "..xxx.");
    }

    #[test]
    fn a_short_gap_and_flows_on_their_way_are_no_problem() {
        assert_eq!(tcp(&[(50, 0), (50, 30), (50, 30), (50, 0), (50, 0)]), ".....");
        assert_eq!(tcp(&[(50, 20), (50, -20), (50, 10), (50, -10)]), "....");
    }

    #[test]
    fn a_crash_loop_stays_a_problem_between_its_gaps() {
        let steps =
            [20, 0, 20, 0, 10, 10, 0, 20, 0, 0, 0].map(|failed| (40 - failed, 0, failed as u64));
        assert_eq!(judged(Protocol::Tcp, "web", &steps), "..xxxxxxxx.");
    }

    #[test]
    fn udp_needs_no_answers_and_a_service_without_tasks_no_clients() {
        assert_eq!(judged(Protocol::Udp, "web", &[(50, 50, 0); 4]), "....");
        assert_eq!(judged(Protocol::Tcp, "scaled-down", &[(0, 0, 50); 4]), "....");
        assert_eq!(judged(Protocol::Tcp, "web", &[(0, 0, 50); 4]), "..xx");
    }
}
