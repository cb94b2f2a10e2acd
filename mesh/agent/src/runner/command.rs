//! The users' commands to the running agent, and their execution.

use std::{net::IpAddr, path::PathBuf};

use anyhow::Context;
use ipnetwork::Ipv4Network;
use portolan_api::{AddTask, Applied, Apply, Attach, Removed, TaskLocator};
use portolan_model::{AddressOptions, DockerSetting, Setting, TaskId, TaskView, with_causes};
use portolan_node::{AttachState, DriverChange, Joined, origin::hash_of, state::LocalTask};
use tokio::sync::oneshot;

use super::Runner;

/// Lines for the user. Each says what is wrong and how to fix it.
pub(crate) type Refusal = Vec<String>;
/// The channel for the answer to a command.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Refusal>>;

/// A command, with the channel for its answer.
#[derive(Debug)]
pub(crate) enum Command {
    Apply(Apply, Reply<Applied>),
    Remove(String, Reply<Removed>),
    /// Gives a network another subnet. Without a subnet the node chooses one.
    MoveNetwork(String, Option<Ipv4Network>, Reply<Ipv4Network>),
    /// Adds a task. The answer is its ID, once it is attached.
    AddTask(AddTask, Reply<TaskId>),
    Attach(Attach, Reply<TaskId>),
    /// Both answer with the task as it was before.
    RemoveTask(String, Reply<TaskView>),
    DrainTask(String, Reply<TaskView>),
    SetDraining(bool, Reply<()>),
    SetCordoned(bool, Reply<()>),
    /// Sets the cluster's state of encryption, unless it is further already.
    Encryption(Setting, Reply<()>),
    /// The same for Docker's networks.
    DockerEncryption(DockerSetting, Reply<()>),
    /// Returns this node's part of Docker's networks to clear text, because no agent follows.
    GiveUpDockerEncryption,
    /// Declares a floating address, or with `None` removes it.
    Address(IpAddr, Option<AddressOptions>, Reply<()>),
    /// Lists what a restriction of the workers would take away.
    ListVoided(Reply<Vec<String>>),
    /// Applies a request of Docker to its network driver.
    Driver(DriverChange, Reply<()>),
    /// Sets the place where an endpoint's container will be.
    DriverJoin {
        id: TaskId,
        netns: PathBuf,
        reply: Reply<Joined>,
    },
    /// Announces that the node leaves. The answer is the longest drain of its tasks, in
    /// milliseconds.
    Leave(oneshot::Sender<u32>),
}

/// A configured stack file that is not applied yet.
pub(super) struct PendingStack {
    apply: Apply,
    hash: String,
    pub problems: Vec<String>,
}

impl Runner {
    pub(super) fn command(&mut self, command: Command) {
        match command {
            Command::Apply(apply, reply) => {
                let applied = self.change(|r| r.apply(&apply));
                self.answer(reply, applied);
            }
            Command::Remove(name, reply) => {
                let removed = self.change(|r| r.node.remove(&name, base::now_ms()).map_err(one));
                self.answer(reply, removed);
            }
            Command::MoveNetwork(name, subnet, reply) => {
                let moved = self
                    .change(|r| r.node.move_network(&name, subnet, base::now_ms()).map_err(one));
                self.answer(reply, moved);
            }
            Command::AddTask(add, reply) => self.add_task(add, reply),
            Command::Attach(attach, reply) => self.attach(attach, reply),
            Command::RemoveTask(name, reply) => {
                let removed = self.change(|r| {
                    let view = r.node.find_task_view(&name).map_err(one)?;
                    r.node.end_task(&view.task.id).map_err(one)?;
                    Ok(view)
                });
                self.answer(reply, removed);
            }
            Command::DrainTask(name, reply) => {
                let drained = self.change(|r| {
                    let view = r.node.find_task_view(&name).map_err(one)?;
                    r.node.drain_task(&view.task.id, base::now_ms()).map_err(one)?;
                    Ok(view)
                });
                self.answer(reply, drained);
            }
            Command::SetDraining(draining, reply) => {
                self.node.set_draining(draining, base::now_ms());
                self.answer(reply, Ok(()));
            }
            Command::SetCordoned(is_cordoned, reply) => {
                self.node.set_cordoned(is_cordoned);
                self.answer(reply, Ok(()));
            }
            Command::Encryption(setting, reply) => {
                self.node.advance_encryption(setting);
                self.answer(reply, Ok(()));
            }
            Command::DockerEncryption(setting, reply) => {
                self.node.advance_docker_encryption(setting);
                self.answer(reply, Ok(()));
            }
            Command::GiveUpDockerEncryption => self.node.give_up_docker_encryption(),
            Command::Address(ip, options, reply) => {
                self.node.declare_address(ip, options, base::now_ms());
                self.answer(reply, Ok(()));
            }
            Command::ListVoided(reply) => self.answer(reply, Ok(self.node.voided_by_restriction())),
            Command::Driver(change, reply) => {
                let changed = self.change(|r| r.node.driver(change, base::now_ms()).map_err(one));
                self.answer(reply, changed);
            }
            Command::DriverJoin { id, netns, reply } => {
                let joined = self.change(|r| r.node.join_driver_endpoint(&id, netns).map_err(one));
                self.answer(reply, joined);
            }
            Command::Leave(reply) => {
                self.node.set_leaving();
                let _unheard = reply.send(self.node.longest_drain_ms());
            }
        }
    }

    /// Answers a user. A confirmation waits for the next [`Self::step`].
    pub(super) fn answer<T: Send + Sync + 'static>(
        &mut self,
        reply: Reply<T>,
        result: Result<T, Refusal>,
    ) {
        // The user may have gone and then needs no answer.
        if result.is_err() {
            drop(reply.send(result));
        } else {
            self.answers.push(Box::new(|| drop(reply.send(result))));
        }
    }

    /// Answers the users whose task is attached by now, was removed, or cannot get an address.
    /// Removes a task that cannot get an address. [`Self::done`] answers the other users. Returns true if it
    /// has removed a task.
    pub(super) fn answer_waiting(&mut self) -> bool {
        let mut has_removed = false;
        let waiting: Vec<TaskId> = self.waiting.keys().cloned().collect();
        for id in waiting {
            let attached = self.node.attach_states().get(&id) == Some(&AttachState::Attached);
            let answer = match self.node.state().tasks.get(&id) {
                None => Err(format!("task {id} was removed before it was attached")),
                Some(_) if attached => Ok(id.clone()),
                Some(_) if !self.node.snapshot().synced => continue,
                Some(task) => match self.node.lacks_address(task) {
                    Some(reason) => Err(reason),
                    None => continue,
                },
            };
            if answer.is_err() {
                has_removed |= self.node.remove_task(&id).is_some();
            }
            if let Some(reply) = self.waiting.remove(&id) {
                self.answer(reply, answer.map_err(|reason| vec![reason]));
            }
        }
        has_removed
    }

    /// Removes the tasks of processes that ended while no agent ran. Their PIDs may belong to other
    /// processes now.
    pub(super) fn forget_ended_processes(&mut self) {
        let tasks: Vec<_> = self.node.state().tasks.values().cloned().collect();
        // Skip containers, because Docker reports when their processes end, and tasks of stack files, which wait for a
        // new process.
        let others = |task: &&LocalTask| task.file.is_none() && task.docker.is_none();
        for task in tasks.iter().filter(others) {
            if matches!(task.place, TaskLocator::Pid(_))
                && pid_started(&task.place) != task.pid_started
            {
                tracing::info!(task = %task.id, "removing the task because its process exited");
                self.node.remove_task(&task.id);
            }
        }
    }

    /// Makes a change. Changes nothing if it is refused.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let before = self.node.state().clone();
        let result = change(self);
        if result.is_err() {
            self.node.restore(before);
        }
        self.node.refresh(base::now_ms());
        result
    }

    /// Reads the configured stack files. Only files that have changed since they were last applied
    /// are applied again: an old text must not overrule later declarations.
    pub(crate) fn take_stack_files(&mut self, paths: &[PathBuf]) -> anyhow::Result<()> {
        for path in paths {
            let text = std::fs::read_to_string(path)
                .with_context(|| format!("stack: cannot read {}", path.display()))?;
            let source = path.display().to_string();
            let stack = portolan_provider::parse(&text, &source, None).map_err(|problems| {
                let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
                anyhow::anyhow!("stack: {}", lines.join("\n"))
            })?;
            for warning in stack.warnings {
                tracing::warn!(file = source, "{warning}");
            }
            let hash = hash_of(&text);
            if self.node.state().stack_files.get(&source) != Some(&hash) {
                let apply = Apply { text, source, name: None, prune: false };
                self.pending_stacks.push(PendingStack { apply, hash, problems: Vec::new() });
            }
        }
        Ok(())
    }

    /// Applies the waiting stack files once the cluster is known. A file that cannot be applied now
    /// is tried again, because the obstacle may disappear. Returns true if it has tried one.
    pub(super) fn apply_pending_stacks(&mut self) -> bool {
        if !self.node.snapshot().synced || self.pending_stacks.is_empty() {
            return false;
        }
        for mut stack in std::mem::take(&mut self.pending_stacks) {
            let applied = self.change(|r| {
                r.apply(&stack.apply)?;
                let (path, hash) = (stack.apply.source.clone(), stack.hash.clone());
                r.node.note_stack_file(path, hash);
                Ok(())
            });
            match applied {
                Ok(()) => tracing::info!(file = stack.apply.source, "applied the stack file"),
                Err(problems) => {
                    if problems != stack.problems {
                        tracing::warn!(
                            file = stack.apply.source,
                            ?problems,
                            "cannot apply the stack file; trying again"
                        );
                    }
                    stack.problems = problems;
                    self.pending_stacks.push(stack);
                }
            }
        }
        true
    }

    fn add_task(&mut self, add: AddTask, reply: Reply<TaskId>) {
        let AddTask { service, place, slot, weight } = add;
        let result = self.change(|r| {
            if let Some(id) = r.node.repeat_task(&service, &place, slot, weight) {
                return Ok(id);
            }
            let (id, started) = (new_task_id().map_err(|e| vec![e])?, pid_started(&place));
            let id = r.node.recovered_at(&place, portolan_overlay::processes()).unwrap_or(id);
            r.node.add_task(id.clone(), &service, place, slot, weight, None).map_err(one)?;
            r.node.set_pid_started(&id, started);
            Ok(id)
        });
        self.answer_added(result, reply);
    }

    fn attach(&mut self, attach: Attach, reply: Reply<TaskId>) {
        let result = self.change(|r| {
            let (id, started) = (new_task_id().map_err(|e| vec![e])?, pid_started(&attach.place));
            r.node.attach(id.clone(), &attach.network, attach.place).map_err(one)?;
            r.node.set_pid_started(&id, started);
            Ok(id)
        });
        self.answer_added(result, reply);
    }

    /// Answers once a new task is attached, or at once if it was refused.
    fn answer_added(&mut self, added: Result<TaskId, Refusal>, reply: Reply<TaskId>) {
        match added {
            Ok(id) => drop(self.waiting.insert(id, reply)),
            Err(refusal) => drop(reply.send(Err(refusal))),
        }
    }

    /// Applies a stack file and updates its tasks on this node.
    fn apply(&mut self, apply: &Apply) -> Result<Applied, Refusal> {
        let stack = portolan_provider::parse(&apply.text, &apply.source, apply.name.as_deref())
            .map_err(|problems| problems.iter().map(ToString::to_string).collect::<Vec<_>>())?;
        let (now_ms, records) = (base::now_ms(), self.node.needed_records());
        let mut applied = self
            .node
            .apply(&stack, apply.prune, now_ms)
            .map_err(|errors| errors.iter().map(|e| with_causes(e)).collect::<Vec<_>>())?;
        self.node.refresh(now_ms);
        let file = stack.name.clone().unwrap_or_else(|| apply.source.clone());
        self.node
            .set_static_tasks(&file, &stack.tasks, now_ms)
            .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>())?;
        self.node.check_room(records).map_err(one)?;
        self.node.refresh(now_ms);
        let snapshot = self.node.snapshot();
        let state = self.node.state();
        let here = state.tasks.values().filter(|task| task.file.as_deref() == Some(&file));
        applied.tasks = here
            .filter_map(|task| snapshot.tasks.get(&task.id))
            .map(|view| snapshot.task_name(&view.task))
            .collect();
        if !snapshot.encryption().stage.encrypts() {
            let asking = stack.networks.iter().filter(|network| network.encrypted);
            applied.warnings.extend(asking.map(|network| {
                format!(
                    "network {} asks for encryption, which is off; run `portolan encryption on`",
                    network.name
                )
            }));
        }
        applied.problems = (stack.services.iter())
            .filter_map(|service| snapshot.services.get(&service.id))
            .flat_map(|view| {
                view.problems.iter().map(|p| format!("service {}: {p}", view.service.name))
            })
            .collect();
        Ok(applied)
    }
}

fn one(error: impl std::error::Error) -> Refusal {
    vec![with_causes(&error)]
}

/// Returns the start of the process of a place, in clock ticks since boot (proc(5), stat, field
/// 22).
pub(crate) fn pid_started(place: &TaskLocator) -> Option<u64> {
    let TaskLocator::Pid(pid) = place else { return None };
    let process = portolan_overlay::processes().join(pid.to_string());
    let stat = std::fs::read_to_string(process.join("stat")).ok()?;
    // The second field is the program's name in parentheses, and can contain any characters.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19)?.parse().ok()
}

/// Creates a random task ID of 60 bits. It consists of letters and digits, like the IDs of other
/// engines.
fn new_task_id() -> Result<TaskId, String> {
    const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let mut random = [0_u8; 12];
    getrandom::fill(&mut random)
        .map_err(|e| format!("cannot get random numbers from the kernel: {e}"))?;
    let id: String = random
        .iter()
        .filter_map(|byte| ALPHABET.get(usize::from(byte % 32)))
        .map(|letter| char::from(*letter))
        .collect();
    id.parse().map_err(|e| format!("{e}"))
}
