//! Explains to the other parts of the agent why tasks and declarations of this node are not served.

use std::collections::BTreeMap;

use portolan_api::{Code, Problem, Subject};
use portolan_model::{ServiceId, TaskId};
use portolan_node::{AttachState, Finding};

use super::Runner;

/// The explanations that the runner gives to the other parts of the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reasons {
    /// The problems of this node's tasks. Some of these tasks still serve.
    pub tasks: BTreeMap<TaskId, String>,
    /// The reasons why tasks of this node's Docker engine are not in rotation. They need not be
    /// problems.
    pub containers: BTreeMap<TaskId, String>,
    /// The problems of services as Docker declares them.
    pub services: BTreeMap<ServiceId, Vec<Finding>>,
    /// All other problems.
    pub problems: Vec<Problem>,
}

impl Runner {
    pub(super) fn publish_reasons(&mut self) {
        let tasks = &self.node.state().tasks;
        self.attachments.incomplete.retain(|id, _| tasks.contains_key(id));
        let snapshot = self.node.snapshot();
        let tasks = self.node.state().tasks.values();
        let tasks = tasks.filter(|_| snapshot.synced);
        let lacking = tasks.filter_map(|task| {
            let twin = snapshot.tasks.get(&task.id);
            let twin = twin.filter(|twin| twin.node != snapshot.me);
            let reason = twin.map(|twin| {
                let other = snapshot.node_name(&twin.node);
                format!("node {other} has a task with the same ID, and only that one is served; if one machine is a clone of the other, recreate this task")
            });
            Some((task.id.clone(), reason.or_else(|| self.node.lacks_address(task))?))
        });
        let states = self.node.attach_states().iter();
        let pending = states.filter_map(|(id, state)| match state {
            AttachState::Pending(reason) => Some((id.clone(), reason.clone())),
            AttachState::Attached => None,
        });

        let stacks = self.pending_stacks.iter().flat_map(|stack| &stack.problems);
        let states = [
            (Code::StateNotSaved, self.disk().problem()),
            (Code::TooManyRecords, self.node.lacks_room()),
            (Code::StateLost, self.node.recovery_notice()),
        ];
        let own = (self.notices.iter().map(|line| (Code::StateRestored, line)))
            .chain(states.iter().filter_map(|(code, line)| Some((*code, line.as_ref()?))))
            .chain(self.publisher.problems().iter().map(|line| (Code::RecordsNotPublished, line)))
            .chain(stacks.map(|line| (Code::StackNotApplied, line)))
            .map(|(code, line)| Problem::of_node(code, line));

        let mut services: BTreeMap<ServiceId, Vec<Finding>> = BTreeMap::new();
        let mut engine = Vec::new();
        for finding in self.node.docker_findings() {
            if let Some(id) = &finding.service {
                services.entry(id.clone()).or_default().push(finding);
            } else {
                let subject = finding.subject.as_deref().unwrap_or(Problem::THIS_NODE);
                engine.push(Problem::new(
                    Code::DockerObjectInvalid,
                    Subject::local(subject),
                    finding.text,
                ));
            }
        }

        let lost = self.node.lost_declarations().into_iter();
        engine.extend(
            lost.map(|(name, text)| {
                Problem::new(Code::DeclarationLost, Subject::service(name), text)
            }),
        );
        let refused = self.node.refused().into_iter();
        engine.extend(refused.map(|refusal| {
            let subject = Subject::local(refusal.subject).of_service(refusal.service.as_deref());
            Problem::new(Code::NeedsManager, subject, refusal.reason).remedy(refusal.remedy)
        }));

        let tasks = self.node.state().tasks.keys();
        let containers = tasks.filter_map(|id| {
            Some((id.clone(), self.node.why_waiting(id).or_else(|| self.health.failure(id))?))
        });
        let reasons = Reasons {
            tasks: lacking.chain(self.attachments.incomplete.clone()).chain(pending).collect(),
            containers: containers.collect(),
            services,
            problems: own.chain(engine).collect(),
        };
        base::publish(&self.wires.reasons, reasons);
    }
}
