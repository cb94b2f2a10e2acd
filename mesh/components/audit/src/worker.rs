//! The tasks that one worker publishes, and what the Swarm has said about them. This has no clock and no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use imbl::{OrdMap, ordmap::DiffItem};
use portolan_docker::SwarmTask;
use portolan_gossip::Owner;
use portolan_model::{NodeId, Record, RecordKey, ServiceId, Snapshot, TaskId, Verdict};
use sha2::{Digest as _, Sha256};

/// The time for which a manager's summary may differ before this node asks. Mostly one of the two only lags.
const SUMMARY_DELAY: Duration = Duration::from_millis(1500);
/// The longest wait between two such questions.
const MAX_PAUSE: Duration = Duration::from_secs(6);
/// The time in which a living agent withdraws a task that has ended while it was away.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in which the rest of the first set of records arrives.
const FIRST_SET_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of doubtful acts from which a worker is distrusted. An honest one may commit some, around a crash.
const MAX_STRIKES: u32 = 3;
/// The number of remembered ids of void tasks, and of tasks with a lowered weight.
const MAX_VOIDED: usize = 10_000;

/// A task that a worker publishes for a service.
#[derive(Debug)]
struct Claim {
    service: ServiceId,
    weight: u16,
    status: Status,
    /// True if the task was there before this node began to look, and so may have ended long ago.
    is_inherited: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    /// This node does not know the service.
    Unserved,
    /// Neither the service nor the worker belongs to the Swarm.
    Exempt,
    Unchecked,
    Confirmed {
        /// True if the Swarm is to be asked again.
        is_due: bool,
    },
    Ended,
    /// The Swarm has never confirmed the task. Has the time since which its agent is alive, and could withdraw it.
    Unknown(Option<Instant>),
}

/// The state of the check of one worker.
#[derive(Debug)]
pub(crate) struct Worker {
    node: NodeId,
    /// The verdict of the last agent, until the first records are read.
    stored: Option<Verdict>,
    records: Option<OrdMap<Bytes, Bytes>>,
    /// The time of the first look at the records, until a whole set has come.
    first_set: Option<Instant>,
    /// The worker's id in the Swarm, which changes when it joins again.
    swarm_id: Option<String>,
    claims: BTreeMap<TaskId, Claim>,
    /// The tasks that have been void.
    voided: BTreeSet<TaskId>,
    /// The greatest weights of tasks that have had more. They outlast a claim, so that publishing it anew gains nothing.
    max_weights: BTreeMap<TaskId, u16>,
    strikes: u32,
    /// The number of tasks that were withdrawn before anybody checked them.
    evasions: u32,
    /// While no manager's summary fits: the time of the next question, and the pause after it.
    disagreement: Option<(Instant, Duration)>,
    /// The results of [`Self::hash`], until a claim changes.
    hashes: [Option<[u8; 32]>; 2],
    /// True if some claim is neither confirmed nor exempt, or is due.
    is_open: bool,
}

impl Worker {
    pub(crate) fn new(node: NodeId, stored: Option<Verdict>) -> Self {
        Self {
            node,
            strikes: if matches!(stored, Some(Verdict::Only(_))) { MAX_STRIKES } else { 0 },
            stored,
            records: None,
            first_set: None,
            swarm_id: None,
            claims: BTreeMap::new(),
            voided: BTreeSet::new(),
            max_weights: BTreeMap::new(),
            evasions: 0,
            disagreement: None,
            hashes: [None; 2],
            is_open: false,
        }
    }

    /// Takes the weights that the last agent has lowered.
    pub(crate) fn adopt_weights(&mut self, lowered: BTreeMap<TaskId, u16>) {
        self.max_weights = lowered;
    }

    pub(crate) const fn is_distrusted(&self) -> bool {
        self.strikes >= MAX_STRIKES
    }

    pub(crate) const fn distrust(&mut self) {
        self.strikes = MAX_STRIKES;
    }

    /// Takes the worker's present records.
    pub(crate) fn observe(
        &mut self,
        Owner { records, complete, .. }: &Owner,
        snapshot: &Snapshot,
        is_alive: bool,
        now: Instant,
    ) {
        let before = self.records.replace(records.clone());
        let first_set = if before.is_none() { Some(now) } else { self.first_set };
        let is_inherited = first_set.is_some_and(|since| now < since + FIRST_SET_TIMEOUT);
        self.first_set = first_set.filter(|_| !complete);
        let swarm_id = snapshot.roles.workers.get(&self.node).cloned().flatten();
        if std::mem::replace(&mut self.swarm_id, swarm_id) != self.swarm_id && before.is_some() {
            self.voided.clear();
            self.claims
                .values_mut()
                .filter(|it| it.is_void())
                .for_each(|it| it.status = Status::Unserved);
        }
        for change in before.unwrap_or_default().diff(records) {
            let (key, value) = match change {
                DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
                    (key, Some(value))
                }
                DiffItem::Remove(key, _) => (key, None),
            };
            let Ok(Some(key)) = RecordKey::decode(key) else { continue };
            let RecordKey::Task(id) = &key else { continue };
            let claim = match value.map(|it| Record::decode(&key, it)) {
                Some(Ok(Record::Task(task))) => task.service.map(|service| (service, task.weight)),
                _ => None,
            };
            self.replace(id, claim, is_inherited);
        }
        self.stored = None;
        if self.is_open {
            self.review(snapshot, is_alive, now);
        }
    }

    fn replace(&mut self, id: &TaskId, claim: Option<(ServiceId, u16)>, is_inherited: bool) {
        if self.claims.get(id).map(|it| (&it.service, it.weight))
            == claim.as_ref().map(|it| (&it.0, it.1))
        {
            return;
        }
        (self.hashes, self.is_open) = ([None; 2], true);
        let old = self.claims.remove(id);
        self.evasions = self
            .evasions
            .saturating_add(old.is_some_and(|it| it.status == Status::Unchecked).into());
        let Some((service, weight)) = claim else { return };
        let status = match &self.stored {
            Some(Verdict::Only(all)) if all.get(id) == Some(&(service.clone(), weight)) => {
                Status::Confirmed { is_due: false }
            }
            Some(Verdict::Except(void)) if void.contains(id) => Status::Unknown(None),
            _ if self.voided.contains(id) => {
                self.strikes = self.strikes.saturating_add(1);
                Status::Ended
            }
            _ => Status::Unserved,
        };
        self.claims.insert(id.clone(), Claim { service, weight, status, is_inherited });
    }

    /// Looks up the services of new claims, and distrusts a living worker that does not withdraw an unknown task.
    fn review(&mut self, snapshot: &Snapshot, is_alive: bool, now: Instant) {
        let is_in_swarm = snapshot.roles.workers.get(&self.node).is_some_and(Option::is_some);
        self.is_open = false;
        for claim in self.claims.values_mut() {
            match &mut claim.status {
                Status::Unserved => {
                    if let Some(view) = snapshot.services.get(&claim.service) {
                        let is_checked = is_in_swarm || view.service.is_of_swarm();
                        claim.status = if is_checked { Status::Unchecked } else { Status::Exempt };
                        self.hashes = [None; 2];
                    }
                }
                Status::Unknown(since) => {
                    *since = since.or(Some(now)).filter(|_| is_alive);
                    if since.is_some_and(|since| now >= since + WITHDRAWAL_TIMEOUT) {
                        self.strikes = MAX_STRIKES;
                    }
                }
                _ => {}
            }
            self.is_open |=
                !matches!(claim.status, Status::Exempt | Status::Confirmed { is_due: false });
        }
    }

    /// Returns the hash of the confirmed tasks, or of these and the unchecked ones.
    pub(crate) fn hash(&mut self, has_unchecked: bool) -> [u8; 32] {
        let [confirmed, all] = &mut self.hashes;
        *if has_unchecked { all } else { confirmed }.get_or_insert_with(|| {
            let mut hash = Sha256::new();
            for (id, Claim { service, weight, status, .. }) in &self.claims {
                if matches!(status, Status::Confirmed { .. })
                    || has_unchecked && *status == Status::Unchecked
                {
                    for part in [
                        id.as_str().as_bytes(),
                        b" ",
                        service.as_str().as_bytes(),
                        b" ",
                        &weight.to_be_bytes(),
                    ] {
                        hash.update(part);
                    }
                    // A node that has not lowered the weight yet must differ from the manager, and ask it.
                    if let Some(most) = self.max_weights.get(id).filter(|most| *most < weight) {
                        hash.update(most.to_be_bytes());
                    }
                }
            }
            hash.finalize().into()
        })
    }

    /// Compares the tasks with the hashes of the living managers. Returns true if it is time to ask one of them.
    pub(crate) fn compare(&mut self, hashes: &[[u8; 32]], now: Instant) -> bool {
        if hashes.contains(&self.hash(true)) {
            self.disagreement = None;
            if self.is_open {
                self.hashes = [None; 2];
                let open = self.claims.values_mut().filter(|it| it.is_asked());
                open.for_each(|it| it.status = Status::Confirmed { is_due: false });
            }
            return false;
        }
        let (due, pause) = *self.disagreement.get_or_insert((now + SUMMARY_DELAY, SUMMARY_DELAY));
        if now >= due {
            self.disagreement = Some((now + pause, MAX_PAUSE.min(pause * 2)));
            self.recheck(|_| true);
            return true;
        }
        let is_asking = self.is_open
            && self.claims.values().any(|it| it.status == Status::Confirmed { is_due: true });
        is_asking || self.is_distrusted() || self.evasions >= MAX_STRIKES
    }

    /// Makes the confirmed tasks of some services due again.
    pub(crate) fn recheck(&mut self, is_doubtful: impl Fn(&ServiceId) -> bool) {
        for claim in self.claims.values_mut() {
            if let Status::Confirmed { is_due } = &mut claim.status
                && is_doubtful(&claim.service)
            {
                (*is_due, self.is_open) = (true, true);
            }
        }
    }

    /// Returns the tasks about which to ask the Swarm, the unchecked ones first.
    pub(crate) fn questions(&self) -> impl Iterator<Item = &TaskId> {
        let with = move |status: Status| {
            let all = self.is_open.then_some(&self.claims).into_iter().flatten();
            all.filter(move |(_, it)| it.status == status).map(|(id, _)| id)
        };
        with(Status::Unchecked).chain(with(Status::Confirmed { is_due: true }))
    }

    /// Takes the Swarm's answer about the tasks in `asked`.
    pub(crate) fn judge(
        &mut self,
        asked: &[TaskId],
        listed: &BTreeMap<TaskId, SwarmTask>,
        snapshot: &Snapshot,
        is_alive: bool,
    ) {
        let roles = &snapshot.roles;
        let is_members = |node: &String| {
            roles.workers.values().flatten().chain(&roles.manager_ids).any(|it| it == node)
        };
        // A manager learns the id a moment after the move to identities.
        let is_own = |node: &String| {
            self.swarm_id.as_ref().map_or_else(|| !is_members(node), |own| own == node)
        };
        let mut strikes = 0;
        for id in asked {
            let Some(claim) = self.claims.get_mut(id).filter(|it| it.is_asked()) else { continue };
            // A greater weight is a lie only if the task's own label rules it out. Otherwise it may come from the image.
            let fits = |task: &SwarmTask| {
                task.service == claim.service.as_str()
                    && (claim.weight <= task.max_weight || !task.has_own_weight)
            };
            let has_served = claim.is_inherited || claim.status != Status::Unchecked;
            let may_serve = |it: &SwarmTask| !it.has_ended && (has_served || !it.is_given_up);
            claim.status = match listed.get(id).filter(|it| fits(it)) {
                Some(task) if is_own(&task.node) && may_serve(task) => {
                    if claim.weight > task.max_weight || self.max_weights.contains_key(id) {
                        self.max_weights.insert(id.clone(), task.max_weight);
                    }
                    Status::Confirmed { is_due: false }
                }
                // A worker that has joined the Swarm again is admitted under its new id a moment later.
                Some(task) if is_own(&task.node) || !is_members(&task.node) => Status::Ended,
                None if claim.status != Status::Unchecked => Status::Ended,
                _ => {
                    // The records of an agent that is away may be old.
                    strikes = strikes.max(if claim.is_inherited {
                        0
                    } else if is_alive {
                        MAX_STRIKES
                    } else {
                        1
                    });
                    Status::Unknown(None)
                }
            };
            if claim.is_void() {
                self.voided.insert(id.clone());
            }
        }
        while self.voided.len() > MAX_VOIDED {
            self.voided.pop_first();
        }
        if self.max_weights.len() > MAX_VOIDED {
            self.max_weights.retain(|id, _| self.claims.contains_key(id));
        }
        self.strikes = self.strikes.saturating_add(strikes);
        self.hashes = [None; 2];
    }

    /// Returns true if time alone may change something.
    pub(crate) fn is_waiting(&self) -> bool {
        let lingers =
            || self.claims.values().any(|it| matches!(it.status, Status::Unknown(Some(_))));
        self.disagreement.is_some() || self.is_open && !self.is_distrusted() && lingers()
    }

    /// Returns the tasks that count with less weight than they are published with, each with that lower weight.
    pub(crate) fn lowered_weights(&self) -> BTreeMap<TaskId, u16> {
        let mut lowered = self.max_weights.clone();
        if self.records.is_some() {
            lowered
                .retain(|id, most| self.claims.get(id).is_some_and(|claim| claim.weight > *most));
        }
        // Otherwise a worker could end its task, and draw the clients again with each successor until that is checked.
        if self.is_open && self.max_weights.values().any(|most| *most < u16::MAX) {
            let unchecked =
                self.claims.iter().filter(|(_, claim)| claim.status == Status::Unchecked);
            for (id, _) in unchecked.filter(|(_, claim)| claim.weight > 1) {
                lowered.entry(id.clone()).or_insert(1);
            }
        }
        lowered
    }

    /// Returns the tasks that count, or `None` if all do.
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        if self.records.is_none() {
            return self.stored.clone();
        }
        if self.is_distrusted() {
            let right = self
                .claims
                .iter()
                .filter(|(_, it)| matches!(it.status, Status::Exempt | Status::Confirmed { .. }));
            return Some(Verdict::Only(
                right.map(|(id, it)| (id.clone(), (it.service.clone(), it.weight))).collect(),
            ));
        }
        let all = self.is_open.then_some(&self.claims).into_iter().flatten();
        let void: BTreeSet<TaskId> =
            all.filter(|(_, it)| it.is_void()).map(|(id, _)| id.clone()).collect();
        (!void.is_empty()).then_some(Verdict::Except(void))
    }
}

impl Claim {
    const fn is_asked(&self) -> bool {
        matches!(self.status, Status::Unchecked | Status::Confirmed { is_due: true })
    }

    const fn is_void(&self) -> bool {
        matches!(self.status, Status::Ended | Status::Unknown(_))
    }
}
