//! The state of one table, which its subject and the keeper share.

use std::{
    io,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::{
    damage::{self, Damage},
    desired::{Desired, Patch},
    namespace::Namespace,
};
use crate::{
    BLOCK_LISTS_TABLE, Definition, Error, RELAY_TABLE,
    netlink::{
        self,
        contents::{self, Contents},
    },
    nft,
    syntax::removal,
};

/// The wait after a failed restoration. For the block lists it doubles up to the second value, because `nft` may lack memory.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// The time that a writer has to repeat a write that has timed out. The keeper would bring back the older contents.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of restorations that wait for the keeper.
const MAX_NOTICES: usize = 8;

#[derive(Debug)]
pub(super) struct Owner {
    pub names: Vec<String>,
    pub namespace: Namespace,
    /// Locked for as long as `nft` runs.
    state: Mutex<State>,
    failure: Mutex<Option<String>>,
    /// The restorations that the keeper has not reported yet.
    notices: Mutex<Vec<String>>,
}

#[derive(Debug, Default)]
enum State {
    /// Nothing was written, and no rules of an earlier agent are known.
    #[default]
    Pending,
    /// An earlier agent has left these contents.
    Inherited(Contents),
    /// No write has worked, and this is the last error.
    Failed(Error),
    Written(Written),
}

#[derive(Debug)]
struct Written {
    desired: Desired,
    /// A reading that is known to be right, with the generation of nftables at which it was last confirmed.
    reference: Option<(Contents, u32)>,
    /// `None` while the table is in force.
    damage: Option<Damage>,
    /// The time of the next attempt after a failure, and the wait before it.
    retry: Option<(Instant, Duration)>,
}

impl Owner {
    pub(super) fn new(names: &[&str], namespace: Namespace) -> Self {
        Self {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            namespace,
            state: Mutex::default(),
            failure: Mutex::default(),
            notices: Mutex::default(),
        }
    }

    pub(super) fn write(&self, desired: Desired, patch: Option<Patch>) -> Result<(), Error> {
        let done = self.with_state(|state| {
            let mut damage = None;
            let mut patch = patch;
            if let State::Written(last) = state {
                // A patch would make unnoticed damage a part of the next reference.
                let is_intact = self.check(last).is_ok() && last.damage.is_none();
                patch = patch.filter(|_| is_intact);
                damage.clone_from(&last.damage);
                if patch.as_ref().is_some_and(Patch::is_empty) {
                    last.desired = desired;
                    return Ok(());
                }
            }
            let mut next = Written { desired, reference: None, damage, retry: None };
            let done = self.commit(&mut next, patch);
            match (&done, state) {
                (Ok(()), state) => *state = State::Written(next),
                (Err(Error::Hung(_)), State::Written(last)) => {
                    last.damage.get_or_insert(Damage::Unfinished);
                    last.retry = Some((Instant::now() + REWRITE_TIMEOUT, RETRY_DELAY.0));
                }
                (Err(error), state @ (State::Pending | State::Failed(_))) => {
                    *state = State::Failed(error.clone());
                }
                _ => {}
            }
            done
        });
        done?.ok_or_else(|| Error::Other("the network namespace no longer exists".to_owned()))
    }

    /// Returns the definitions of the last write, unless a later one has timed out.
    pub(super) fn definitions(&self) -> Option<Vec<Definition>> {
        match &*lock(&self.state) {
            State::Written(last) if last.damage != Some(Damage::Unfinished) => {
                Some(last.desired.tables())
            }
            _ => None,
        }
    }

    pub(super) fn is_damaged(&self) -> bool {
        let found = self.with_state(|state| match state {
            // Nothing compares the table until the write is repeated, and it may have either contents.
            State::Written(Written { damage: Some(Damage::Unfinished), .. }) => {
                Ok(!contents::has_rules(&self.read()?.0))
            }
            State::Written(last) => Ok(last.damage.is_some()),
            _ => Ok(false),
        });
        !matches!(found, Ok(None | Some(false)))
    }

    pub(super) fn is_in_force(&self) -> Result<bool, Error> {
        let found = self.with_state(|state| match state {
            State::Written(written) => {
                self.check(written)?;
                let mut readings = written.reference.iter();
                Ok(written.damage.is_none() && readings.any(|(all, _)| contents::has_rules(all)))
            }
            State::Inherited(before) => Ok(damage::since(before, &self.read()?.0).is_none()),
            State::Pending | State::Failed(_) => {
                let (found, _) = self.read()?;
                let has_rules = contents::has_rules(&found);
                if has_rules {
                    *state = State::Inherited(found);
                }
                Ok(has_rules)
            }
        });
        Ok(found?.unwrap_or(false))
    }

    /// Returns true if the table has to be checked. `generation` is the present one, if it is known. A table that is
    /// just being written needs nothing.
    pub(super) fn is_due(&self, generation: Option<u32>) -> bool {
        let Ok(state) = self.state.try_lock() else { return false };
        let State::Written(written) = &*state else { return false };
        if let Some((at, _)) = written.retry {
            return at <= Instant::now();
        }
        written.damage.is_some()
            || written.reference.as_ref().is_none_or(|(_, known)| Some(*known) != generation)
    }

    /// Checks the table. Returns true if [`Self::keep`] has to restore it, or to update its failure.
    pub(super) fn needs_keeping(&self) -> bool {
        let is_damaged = self.with_state(|state| match state {
            State::Written(written) => self.check(written).map(|()| written.damage.is_some()),
            _ => Ok(false),
        });
        !matches!(is_damaged, Ok(None | Some(false))) || self.failure().is_some()
    }

    /// Checks the table, and restores it if another program has changed it.
    pub(super) fn keep(&self, is_stopped: &AtomicBool) {
        let kept = self.with_state(|state| {
            let State::Written(written) = state else { return Ok(()) };
            if is_stopped.load(Ordering::Relaxed) {
                return Ok(());
            }
            let failure = match (self.check(written), written.damage.clone()) {
                (Err(error), _) => Some(self.unknown(&error)),
                (Ok(()), None) => None,
                (Ok(()), Some(damage)) => self.commit(written, None).err().map(|error| {
                    format!("{}, and it cannot be restored: {error}", self.out_of_force(&damage))
                }),
            };
            let delay = match written.retry {
                Some((_, last)) if self.is_long() => RETRY_DELAY.1.min(2 * last),
                _ => RETRY_DELAY.0,
            };
            written.retry = failure.is_some().then(|| (Instant::now() + delay, delay));
            self.set_failure(failure);
            Ok(())
        });
        match kept {
            Ok(Some(())) => {}
            Ok(None) => self.set_failure(None),
            Err(error) => self.set_failure(Some(self.unknown(&error))),
        }
    }

    /// Compares the table and all its elements with its definition. The keeper restores a table that differs.
    pub(super) fn difference(&self) -> Option<String> {
        let found = self.with_state(|state| {
            let written = match state {
                State::Written(written) => written,
                State::Failed(error) => return Err(error.clone()),
                State::Inherited(before) => return Ok(damage::since(before, &self.read()?.0)),
                State::Pending => return Ok(None),
            };
            self.check(written)?;
            if let (None, Some((now, _))) = (&written.damage, &written.reference) {
                let compare = || damage::in_elements(&written.desired, now);
                // A ban may end during a comparison.
                if compare().map_err(|error| unreadable(&error))?.is_some() {
                    written.damage = compare().map_err(|error| unreadable(&error))?;
                }
            }
            Ok(written.damage.clone())
        });
        match found {
            Ok(damage) => Some(self.out_of_force(&damage??)),
            Err(error) => Some(self.unknown(&error)),
        }
    }

    /// Waits for a restoration that has begun.
    pub(super) fn wait(&self) {
        drop(lock(&self.state));
    }

    /// Leaves the table as it is from now on.
    pub(super) fn release(&self) {
        *lock(&self.state) = State::Pending;
    }

    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    pub(super) fn take_notices(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.notices))
    }

    /// Returns true if `nft` may need seconds for the table.
    pub(super) fn is_long(&self) -> bool {
        self.names == [BLOCK_LISTS_TABLE] || self.names == [RELAY_TABLE]
    }

    /// Runs a function in the table's namespace. Returns `None` if that has ended.
    fn with_state<T: Send>(
        &self,
        work: impl FnOnce(&mut State) -> Result<T, Error> + Send,
    ) -> Result<Option<T>, Error> {
        let entered = self.namespace.run(|| work(&mut lock(&self.state)));
        entered
            .map_err(|error| Error::Other(format!("cannot enter the network namespace: {error}")))?
            .transpose()
    }

    /// Looks for damage, unless some is known already. This is cheap while nothing changes in nftables.
    fn check(&self, written: &mut Written) -> Result<(), Error> {
        let is_current =
            |(_, known): &(_, u32)| contents::generation().is_ok_and(|now| now == *known);
        if written.damage.is_some() || written.reference.as_ref().is_some_and(is_current) {
            return Ok(());
        }
        match self.read() {
            Ok(reading) => written.judge(reading),
            // A kernel without nftables has no table that should be absent.
            Err(_) if written.desired.tables().is_empty() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Writes the desired contents, and reads the result.
    fn commit(&self, written: &mut Written, patch: Option<Patch>) -> Result<(), Error> {
        if let Some(stopgap) = &written.desired.stopgap
            && written.damage.as_ref().is_some_and(|damage| *damage != Damage::Unfinished)
            && self.read().is_ok_and(|(now, _)| damage::lacks_rules(stopgap, &now))
        {
            nft::apply(&(removal(&stopgap.name) + &stopgap.script()))?;
        }

        let before = contents::generation();
        match patch.map(|patch| self.apply_patch(&patch)) {
            Some(Ok(())) => {}
            Some(Err(error @ (Error::Hung(_) | Error::Missing(_)))) => return Err(error),
            Some(Err(_)) | None => self.apply_script(written)?,
        }
        self.set_failure(None);
        if let Some(damage) = written.damage.take().filter(|damage| *damage != Damage::Unfinished) {
            let verb = if self.names.iter().any(|name| netlink::may_exist(name)) {
                "restored"
            } else {
                "removed"
            };
            let notice = format!("{verb} {} because {damage}", self.name());
            tracing::warn!("the agent {notice}");
            let mut notices = lock(&self.notices);
            notices.push(notice);
            notices.truncate(MAX_NOTICES);
        }
        written.reference = None;
        // After an error the keeper reads again, and reports a failure.
        if let Ok((now, after)) = self.read() {
            if before.is_ok_and(|before| after.wrapping_sub(before) == 1) && !now.is_empty() {
                written.reference = Some((now, after));
            } else {
                // Another transaction may have come between the write and the reading.
                written.judge((now, after));
            }
        }
        Ok(())
    }

    fn apply_patch(&self, patch: &Patch) -> Result<(), Error> {
        match patch {
            Patch::Script(script) => nft::apply(script),
            Patch::Elements(changes) => self.names.iter().try_for_each(|name| {
                netlink::change_sets(name, changes).map_err(|error| Error::Other(error.to_string()))
            }),
        }
    }

    fn apply_script(&self, written: &Written) -> Result<(), Error> {
        let tables = written.desired.tables();
        if tables.is_empty() {
            return self.names.iter().filter(|name| netlink::may_exist(name)).try_for_each(
                |name| {
                    netlink::delete(name).map_err(|error| {
                        Error::Other(format!("cannot remove the nftables table {name}: {error}"))
                    })
                },
            );
        }

        let is_in_place = written.desired.is_in_place;
        let is_own = !matches!(written.damage, Some(Damage::Removed | Damage::Redefined));
        let is_removed = |name: &&String| {
            if tables.iter().any(|table| table.name == **name) {
                !(is_in_place && is_own)
            } else {
                netlink::may_exist(name)
            }
        };
        let mut script: String =
            self.names.iter().filter(is_removed).map(|name| removal(name)).collect();
        // This frees each definition before `nft` runs, which needs much memory for a block list.
        for table in tables {
            script += &if is_in_place { table.script_in_place() } else { table.script() };
        }
        nft::apply(&script)
    }

    fn read(&self) -> Result<(Contents, u32), Error> {
        contents::read(&self.names).map_err(|error| unreadable(&error))
    }

    fn set_failure(&self, failure: Option<String>) {
        let mut known = lock(&self.failure);
        if let (None, Some(failure)) = (&*known, &failure) {
            tracing::warn!("{failure}; retrying");
        }
        *known = failure;
    }

    fn name(&self) -> String {
        let name = self.names.first().map_or("", String::as_str);
        match &self.namespace {
            Namespace::Node => format!("the nftables table {name}"),
            Namespace::Container { file, .. } => {
                format!("the nftables table {name} in {}", file.display())
            }
        }
    }

    fn out_of_force(&self, damage: &Damage) -> String {
        format!("{} is not enforced because {damage}", self.name())
    }

    fn unknown(&self, error: &Error) -> String {
        format!("{} may not be enforced: {error}", self.name())
    }
}

impl Written {
    /// Takes a reading as the reference, unless it shows damage.
    fn judge(&mut self, (now, generation): (Contents, u32)) {
        let before = self.reference.as_ref().map(|(before, _)| before);
        if before != Some(&now) {
            let changed = before.and_then(|before| damage::since(before, &now));
            self.damage = changed.or_else(|| damage::against(&self.desired, &now));
        }
        if self.damage.is_none() {
            self.reference = Some((now, generation));
        }
    }
}

fn unreadable(error: &io::Error) -> Error {
    Error::Other(format!("cannot read nftables: {error}"))
}

/// Poisoning is harmless, because the next check compares the state with the kernel.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
