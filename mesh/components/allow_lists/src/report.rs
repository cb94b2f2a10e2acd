//! The progress of the component's tasks, and the problems that follow from it.

use std::{collections::BTreeMap, time::Duration};

use portolan_api::{Code, Problem, Subject};
use portolan_plane::AllowLists;

use crate::{NamedLists, index::AllowListVersion, store::State, users};

/// How long a starting node counts as unready while it waits for lists. After that, a list that no node has must not take all of
/// them out of a load balancer.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// The latest results of the tasks.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// The reason why the stored index could not be read.
    pub lost_index: Option<String>,
    /// The versions that could not be fetched, each with the reason, by the name of the list.
    pub unfetched: BTreeMap<String, (AllowListVersion, String)>,
    /// The revision of the state that was last written, and the result.
    pub saved: Option<(u64, Result<(), String>)>,
    /// The lists that the packet filter was last given, and the result.
    pub filtered: Option<(AllowLists, Result<(), String>)>,
    /// The members whose indexes still differ after several exchanges.
    pub differing: Vec<String>,
}

impl NamedLists {
    /// Returns the lists that let nobody in or are out of date, and the failures of the disk and of exchanges.
    pub fn problems(&self) -> Vec<Problem> {
        let state = self.state();
        let progress = self.progress.borrow().clone();
        let mut problems = progress.problems(&state);

        let snapshot = self.inputs.snapshot();
        let services = users::services(&snapshot);
        let missing = |list: &str| {
            let cause = match state.index.get(list) {
                _ if state.held.contains_key(list) => return None,
                Some(_) => "is damaged or has not arrived",
                None => "does not exist",
            };
            Some(format!("the allow list {list} {cause}, so its clients are blocked"))
        };
        for (users, subject) in
            [(&services, Subject::service as fn(&str) -> _), (&self.containers(), container)]
        {
            for (list, names) in users {
                let Some(observed) = missing(list) else { continue };
                let similar = state.index.similar(list);
                let problem = |name: &String| {
                    let problem = Problem::new(Code::AllowListMissing, subject(name), &observed);
                    match similar {
                        Some(similar) => problem.remedy(format!(
                            "did you mean @{similar}? Otherwise load it with `portolan allow --list {list} -f FILE`"
                        )),
                        None => problem,
                    }
                };
                problems.extend(names.iter().map(problem));
            }
        }

        let planes = self.plane.status();
        let failure = planes.borrow().as_ref().and_then(|planes| planes.allow_list_failure.clone());
        if let Some(failure) = failure.filter(|_| !services.is_empty()) {
            let observed =
                format!("the kernel may have an earlier version of an allow list: {failure}");
            let problem = Problem::of_node(Code::AllowListOutdated, observed);
            problems.push(problem.remedy("the agent will retry; see its log for details"));
        }
        problems
    }

    /// Returns true while a new agent lacks a list that a service uses, and may get it from another member.
    pub fn is_catching_up(&self) -> bool {
        if self.started.elapsed() > CATCH_UP_TIMEOUT || self.members().0.is_empty() {
            return false;
        }

        let state = self.state();
        let may_learn_more = !self.differing_members(&state.index.digest()).is_empty();
        users::services(&self.inputs.snapshot()).keys().any(|list| {
            !state.held.contains_key(list) && (may_learn_more || state.index.get(list).is_some())
        })
    }
}

impl Progress {
    fn problems(&self, state: &State) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, ..) in state.lacking() {
            let Some((_, reason)) = self.unfetched.get(name) else { continue };
            let (code, effect) = if state.held.contains_key(name) {
                (Code::AllowListOutdated, "its previous version still applies")
            } else {
                (Code::AllowListMissing, "it allows nobody")
            };
            let observed =
                format!("cannot fetch the allow list {name}, so {effect} on this node: {reason}");
            let remedy = format!(
                "the agent will retry; if no node has it, run `portolan allow --list {name} -f FILE` again"
            );
            problems.push(Problem::of_node(code, observed).remedy(remedy));
        }

        if let Some((_, Err(reason))) = &self.saved {
            problems.push(Problem::of_node(Code::AllowListsNotSaved, reason));
        }
        if let Some(reason) = self.lost_index.as_ref().filter(|_| state.index.is_empty()) {
            let problem = Problem::of_node(Code::AllowListsDiffer, reason);
            problems
                .push(problem.remedy("load them again with `portolan allow --list NAME -f FILE`"));
        }
        for name in &self.differing {
            let observed =
                "its allow lists still differ from this node's after several attempts to sync them";
            problems.push(Problem::new(
                Code::AllowListsDiffer,
                Subject::member(name, None),
                observed,
            ));
        }
        problems
    }
}

fn container(name: &str) -> Subject {
    Subject::local(format!("container {name}"))
}
