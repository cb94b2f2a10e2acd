//! Services that labels declare. They are what their living containers say, on all nodes together.

use std::{
    borrow::Cow,
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use portolan_docker::{DesiredState, Origin};
use portolan_model::{
    ComposeNames, Exposure, ServiceId, ServiceView, Standing, TaskState, TaskView,
};

use super::{Finding, Node};

/// The namespace of Nomad that keeps a contested name.
const DEFAULT_NAMESPACE: &str = "default";

impl Node {
    /// Returns the tasks of a service that may still run. Every node that hears from a task's node must count the task.
    /// Otherwise two nodes would overrule one another for ever.
    fn living<'a>(&'a self, id: &ServiceId) -> impl Iterator<Item = &'a TaskView> {
        let is_gone = |view: &TaskView| {
            view.standing == Standing::Lost && self.snapshot.away.contains_key(&view.node)
        };
        self.snapshot.tasks_of(id).filter(move |view| !is_gone(view))
    }

    /// Returns the task whose labels count: the one that was started last.
    fn deciding(&self, id: &ServiceId) -> Option<&TaskView> {
        let declaring =
            self.living(id).filter(|view| exposure(view).is_some() && self.may_declare(view));
        declaring.max_by_key(|view| (view.task.labels.as_ref().map(|it| it.started_ms), view.node))
    }

    fn may_declare(&self, task: &TaskView) -> bool {
        self.snapshot.roles.trusts(task.node)
    }

    /// Returns the clients that the labels which count let in.
    pub(crate) fn deciding_exposure(&self, id: &ServiceId) -> Option<Exposure> {
        exposure(self.deciding(id)?)
    }

    /// Returns true if the labels of this node's containers replace any declaration of a service by labels, even a later one.
    pub(crate) fn has_deciding_labels(&self, id: &ServiceId) -> bool {
        self.deciding(id).is_some_and(|view| view.node == self.identity.id)
    }

    /// Takes the namespace out of the names of Nomad's services, unless another namespace has the same name.
    pub(crate) fn with_short_names<'a>(&mut self, all: &'a DesiredState) -> Cow<'a, DesiredState> {
        self.engine_memory.short_names = all.short_names.clone();
        self.engine_memory
            .short_names
            .retain(|long, _| self.snapshot.tasks_of(long).next().is_none());
        let names = self.engine_memory.short_names.iter();
        let kept = names.filter(|(long, short)| self.keeps_name(all, long, short));
        self.engine_memory.short_names =
            kept.map(|(long, short)| (long.clone(), short.clone())).collect();
        if self.engine_memory.short_names.is_empty() {
            return Cow::Borrowed(all);
        }
        let mut all = all.clone();
        for service in all.services.iter_mut().map(|wanted| &mut wanted.service) {
            if let Some(short) = self.engine_memory.short_names.get(&service.id) {
                (service.id, service.name) = (short.clone(), short.to_string());
            }
        }
        for id in all.tasks.iter_mut().filter_map(|task| task.service.as_mut()) {
            *id = self.engine_memory.short_names.get(id).unwrap_or(id).clone();
        }
        Cow::Owned(all)
    }

    /// Returns true if the namespace of the service `long` has the first claim to the name `short`.
    fn keeps_name(&self, all: &DesiredState, long: &ServiceId, short: &ServiceId) -> bool {
        let here =
            all.tasks.iter().filter_map(|task| task.service.as_ref().zip(task.labels.as_ref()));
        let here = here.filter(|(id, _)| *id == short || all.short_names.get(id) == Some(short));
        let own =
            here.clone().find(|(id, _)| *id == long).and_then(|(_, it)| it.namespace.as_ref());
        let elsewhere = self
            .living(short)
            .filter(|view| view.node != self.identity.id && self.may_declare(view));
        let elsewhere = elsewhere.filter_map(|view| view.task.labels.as_ref());
        let claims = here.map(|(_, labels)| labels).chain(elsewhere).filter_map(|labels| {
            let namespace = labels.namespace.as_ref()?;
            Some((namespace != DEFAULT_NAMESPACE, labels.started_ms, namespace))
        });
        claims.min().map(|(.., namespace)| namespace) == own
    }

    /// Reports the services of this node's containers whose containers contradict one another.
    pub(crate) fn compare_labels(&mut self, wanted: &DesiredState) {
        let labelled = wanted.tasks.iter().filter(|task| task.origin == Origin::Engine);
        let services: BTreeSet<&ServiceId> =
            labelled.filter_map(|it| it.service.as_ref()).collect();
        let views = services.into_iter().filter_map(|id| self.snapshot.services.get(id));
        let names = OnceCell::new();
        let findings = views.flat_map(|view| {
            // Only names on a network can be ambiguous, and collecting them visits all services.
            let names = (!view.service.networks.is_empty())
                .then(|| names.get_or_init(|| ComposeNames::of(&self.snapshot)));
            let texts = [
                self.disagreement(view),
                self.shared_slot(view),
                self.different_images(view),
                names.and_then(|names| names.ambiguity_for(&view.service)),
            ];
            let service = Some(view.service.id.clone());
            texts.into_iter().flatten().map(move |text| Finding {
                service: service.clone(),
                subject: None,
                text,
            })
        });
        let findings: Vec<Finding> = findings.collect();
        self.engine_memory.refusals.extend(findings);
    }

    /// Returns the tasks of a service that are not about to end.
    fn staying<'a>(&'a self, view: &ServiceView) -> impl Iterator<Item = &'a TaskView> {
        let tasks = self.snapshot.tasks_of(&view.service.id);
        tasks.filter(|task| task.state != TaskState::Draining && task.standing < Standing::Silent)
    }

    fn disagreement(&self, view: &ServiceView) -> Option<String> {
        let declaring = || {
            let tasks = self.staying(view).filter(|task| self.may_declare(task));
            tasks.filter_map(|task| Some((task, exposure(task)?)))
        };
        let started = |task: &TaskView| task.task.labels.as_ref().map(|it| it.started_ms);
        let (newest, counts) = declaring().max_by_key(|(task, _)| (started(task), task.node))?;
        let (other, differs) = declaring().find(|(_, other)| *other != counts)?;
        let labels = match (differs.ports == counts.ports, differs.allow == counts.allow) {
            (true, _) => "the label portolan.allow",
            (_, true) => "the ports that portolan.publish opens",
            _ => "the labels portolan.publish and portolan.allow",
        };
        view.service.is_of_labels().then(|| {
            format!(
                "{} and {} disagree on {labels}, and the newer container's labels apply to all; give them the same labels, or different names with portolan.service",
                self.described(other),
                self.described(newest)
            )
        })
    }

    /// Reports a slot that tasks on two nodes have. On one node, a new container may run beside the one that it replaces.
    fn shared_slot(&self, view: &ServiceView) -> Option<String> {
        let mut holders = BTreeMap::new();
        self.staying(view).find_map(|task| {
            let first: &TaskView = holders.entry(task.task.slot).or_insert(task);
            (first.node != task.node).then(|| {
                format!(
                    "{} has the same name as a task on {}, so the name refers to both; change or remove the label portolan.slot",
                    self.described(task),
                    self.snapshot.node_name(&first.node)
                )
            })
        })
    }

    /// Reports containers on two nodes that have probably become one service by accident.
    fn different_images(&self, view: &ServiceView) -> Option<String> {
        let all =
            || self.staying(view).filter_map(|it| Some((it, it.task.labels.as_ref()?.image?)));
        let (first, image) = all().next()?;
        let (other, _) = all().find(|(task, other)| *other != image && task.node != first.node)?;
        Some(format!(
            "{} and {} run different images, but share their clients because they have the same name; rename one, or set portolan.service on both",
            self.described(first),
            self.described(other)
        ))
    }

    fn described(&self, task: &TaskView) -> String {
        format!(
            "{} on {}",
            self.snapshot.task_name(&task.task),
            self.snapshot.node_name(&task.node)
        )
    }
}

fn exposure(task: &TaskView) -> Option<Exposure> {
    task.task.labels.as_ref()?.exposure
}
