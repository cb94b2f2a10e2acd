//! Draws a trace from a seed.

mod fitting;

use std::collections::BTreeSet;

use rand::{
    RngExt, SeedableRng,
    rngs::SmallRng,
    seq::{IndexedRandom, SliceRandom},
};

use crate::{
    coverage::Coverage,
    known::Judge,
    model::{
        Absence, Damage, Firewall, Floating, Group, ListDamage, NODES, Name, Network, Setting,
        Setup, State, Step, Table, Task, TaskId, Transition, WorldKind,
    },
    novelty::Novelty,
    trace::Trace,
};

/// Creates a step that may or may not apply to the state.
type Candidate = fn(&mut Drawer) -> Step;

/// The steps that every seed draws, each with its weight.
const BASIC: &[(u32, Candidate)] = &[
    (16, |draw| Step::Set(draw.pick(&Name::ALL), draw.setting())),
    (8, Drawer::unset),
    (16, Drawer::replace),
    (5, |draw| Step::StartTask(draw.new_task_id(), draw.task())),
    (5, |draw| Step::RemoveTask(draw.task_id())),
    (1, |_| Step::Rest),
];

/// The features of which each seed draws a part. A feature has the steps that turn it on and off.
const OPTIONAL: &[&[(u32, Candidate)]] = &[
    &[(2, |draw| Step::SetWithMistake(draw.pick(&Name::ALL), draw.setting()))],
    &[(2, |draw| Step::Remove(draw.pick(&Name::ALL)))],
    &[(2, |draw| Step::MoveNetwork(draw.pick(&[Network::Ingress, Network::App])))],
    &[(6, |draw| Step::DrainTask(draw.task_id()))],
    &[(4, |draw| Step::LoseTask(draw.task_id())), (3, |draw| Step::KillTask(draw.task_id()))],
    &[(2, |draw| Step::Mute(draw.task_id(), true)), (8, |draw| Step::Mute(draw.task_id(), false))],
    &[(6, |draw| Step::Sick(draw.task_id(), true)), (10, |draw| Step::Sick(draw.task_id(), false))],
    &[(3, |draw| Step::Attach(draw.node())), (3, |_| Step::Detach)],
    &[(2, |draw| Step::Rerun(draw.node()))],
    &[
        (3, |draw| Step::JailBan(draw.node())),
        (1, |draw| Step::Unban(Group::Regular, draw.node())),
        (1, |draw| Step::BriefBan(draw.group())),
    ],
    &[(5, |draw| Step::List(Some(draw.group()))), (1, |_| Step::List(None))],
    &[(6, |draw| Step::Exempt(draw.group(), draw.chance(0.4)))],
    &[(8, |draw| {
        Step::Firewall(
            draw.node(),
            draw.pick(&[
                Firewall::Input,
                Firewall::InputTcp,
                Firewall::InputUdp,
                Firewall::DockerUser,
                Firewall::DockerUser,
            ]),
            draw.chance(0.5),
        )
    })],
    &[(6, |draw| Step::Firewall(draw.node(), Firewall::Ipset, draw.chance(0.6)))],
    &[(4, |draw| Step::Firewall(draw.node(), Firewall::DefaultDrop, draw.chance(0.4)))],
    &[(5, |draw| Step::Firewall(draw.node(), Firewall::ForwardLimit, draw.chance(0.5)))],
    &[
        (3, |draw| {
            Step::Address(Some(Floating {
                is_exclusive: draw.chance(0.3),
                spares_first: draw.chance(0.3),
            }))
        }),
        (1, |_| Step::Address(None)),
    ],
    &[(5, |draw| Step::Cordon(draw.node(), draw.chance(0.4)))],
    &[
        (4, |draw| Step::RestrictWorkers(draw.chance(0.8))),
        (2, |draw| Step::SetOnWorker(draw.pick(&Name::ALL), draw.setting())),
        (2, |draw| Step::Signer(draw.node(), draw.chance(0.5))),
    ],
    &[
        (2, |draw| Step::Restart(draw.node())),
        (1, |draw| Step::Crash(draw.node())),
        (3, |draw| Step::DamageFile(draw.node(), draw.pick(&[0, 1, 2, 3]), draw.chance(0.5))),
    ],
    &[(2, |draw| Step::SwitchPlane(draw.node()))],
    &[(2, |draw| Step::Reboot(draw.node()))],
    &[(2, |draw| Step::Reinstall(draw.node()))],
];

/// Like [`OPTIONAL`], for the features that more seeds draw, because rare commands beside restrictions show most faults.
const LIKELY: &[&[(u32, Candidate)]] = &[
    &[(12, Drawer::halt)],
    &[(8, |draw| Step::Update(draw.pick(&Name::ALL)))],
    &[
        (6, |draw| Step::Ban(draw.group(), draw.node())),
        (4, |draw| Step::Unban(draw.group(), draw.node())),
    ],
    &[(6, Drawer::tamper), (3, |draw| Step::TamperInTask(draw.task_id(), draw.damage()))],
    &[(3, |draw| Step::Drain(draw.node(), true)), (6, |draw| Step::Drain(draw.node(), false))],
    &[(5, |draw| Step::Reload(draw.node()))],
    &[
        (5, |draw| Step::AllowList(Some(draw.group()), draw.chance(0.7))),
        (1, |_| Step::AllowList(None, false)),
        (4, |draw| Step::DamageList(draw.node(), draw.pick(&ListDamage::ALL))),
    ],
];

/// The steps that apply only to some setups or states, and are then always drawn.
const CONDITIONAL: &[(u32, Candidate)] = &[
    (4, |draw| Step::Upgrade(draw.node())),
    (8, |draw| Step::Encrypt(draw.chance(0.9))),
    (16, |_| Step::Resume),
    (6, |draw| Step::FillDisk(draw.node(), draw.chance(0.4))),
    (8, |draw| Step::RollingUpdate(draw.pick(&Name::ALL))),
];

/// The parts of a setup that depend on the machine, not on the seed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Machine {
    pub world: WorldKind,
    pub has_modules: bool,
    /// True if the program of the last release is at hand.
    pub has_previous: bool,
}

/// The number of applicable steps among which the most novel one is taken.
const CHOICES: usize = 10;

/// Draws the traces of one run. Later ones prefer what the earlier ones have not tried.
pub(crate) struct Traces<'a> {
    machine: Machine,
    judge: &'a Judge,
    novelty: Novelty,
    coverage: Coverage,
}

impl<'a> Traces<'a> {
    pub(crate) fn new(machine: Machine, judge: &'a Judge) -> Self {
        Self { machine, judge, novelty: Novelty::default(), coverage: Coverage::default() }
    }

    /// Draws a trace. Each seed uses a part of the features, so that rare pairs of them meet often.
    pub(crate) fn draw(&mut self, seed: u64, length: usize) -> Trace {
        let mut random = SmallRng::seed_from_u64(seed);
        let setup = setup(&mut random, self.machine);
        let mut candidates = [BASIC, CONDITIONAL].concat();
        candidates.extend(OPTIONAL.iter().filter(|_| random.random_bool(0.55)).copied().flatten());
        candidates.extend(LIKELY.iter().filter(|_| random.random_bool(0.7)).copied().flatten());
        let mut keys: BTreeSet<&str> = Setting::all().into_iter().map(Setting::key).collect();
        keys.retain(|key| {
            random.random_bool(0.6) || *key == "canary_of" && setup.world == WorldKind::Swarm
        });
        // Restrictions are in every list, and weigh double.
        let keys = keys.into_iter().chain(["allow", "from", "ports"]);

        let mut drawer = Drawer { random, state: State::new(&setup), keys: keys.collect() };
        let steps = (0..length).map(|_| self.next_step(&mut drawer, &candidates)).collect();
        Trace { setup, steps }
    }

    fn next_step(&mut self, drawer: &mut Drawer, candidates: &[(u32, Candidate)]) -> Step {
        let mut best = (Step::Rest, drawer.state.clone());
        let mut best_rate = None;
        let mut choices = 0;
        let mut urgent = drawer
            .urgent_step()
            .or_else(|| self.rare_step(drawer, candidates))
            .or_else(|| drawer.holding_step())
            .or_else(|| drawer.fitting_step());
        // A blind draw also repeats a step in another state, which the pairs do not tell apart.
        let wanted = if urgent.is_some() || drawer.chance(0.4) { 1 } else { CHOICES };
        while choices < wanted {
            let step = urgent.take().unwrap_or_else(|| drawer.step(candidates));
            let Some((after, _)) = drawer.state.after(&step) else { continue };
            let change = Transition { before: &drawer.state, step: &step, after: &after };
            if self.judge.skips(change) {
                continue;
            }
            choices += 1;
            let rate = Some(self.novelty.rate(change));
            if rate > best_rate {
                best_rate = rate;
                best = (step, after);
            }
        }
        let (step, after) = best;
        let change = Transition { before: &drawer.state, step: &step, after: &after };
        self.novelty.note(change);
        self.coverage.add(change, false);
        drawer.state = after;
        step
    }

    /// Sometimes returns the step that brings the most features together for the first time, whatever its weight and cost. By those
    /// alone, a reboot or a rest would come once in a thousand steps, and meet few features.
    fn rare_step(&self, drawer: &mut Drawer, candidates: &[(u32, Candidate)]) -> Option<Step> {
        if !drawer.chance(0.25) {
            return None;
        }
        let mut steps: Vec<Step> =
            candidates.iter().map(|(_, candidate)| candidate(drawer)).collect();
        steps.shuffle(&mut drawer.random);
        steps.into_iter().max_by_key(|step| {
            let (after, _) = drawer.state.after(step)?;
            Some(self.coverage.count_new(Transition { before: &drawer.state, step, after: &after }))
        })
    }
}

fn setup(random: &mut SmallRng, machine: Machine) -> Setup {
    let Machine { world, has_modules, has_previous } = machine;
    let vpn = random.random_bool(0.4);
    if world == WorldKind::Swarm {
        // The installer chooses the agents' settings.
        return Setup {
            world,
            has_modules,
            docker: (0..NODES).collect(),
            vpn,
            hold: true,
            ipv6_auto: true,
            ..Setup::default()
        };
    }
    let mut some_nodes = |shares: &[f64]| {
        let share = shares.choose(random).copied().unwrap_or_default();
        (0..NODES).filter(|_| random.random_bool(share)).collect()
    };
    Setup {
        world,
        has_modules,
        relay: some_nodes(&[0.0, 0.0, 0.4, 0.4, 1.0]),
        previous: some_nodes(if has_previous { &[0.0, 0.0, 0.0, 0.0, 0.8] } else { &[] }),
        docker: some_nodes(&[0.0, 0.6, 1.0, 1.0]),
        vpn,
        hold: random.random_bool(0.8),
        ipv6_auto: random.random_bool(0.6),
        direct_server_return: random.random_bool(0.25),
        slow_nft: random.random_bool(0.5),
        small_disks: random.random_bool(0.4),
    }
}

struct Drawer {
    random: SmallRng,
    state: State,
    /// The options that this seed uses.
    keys: Vec<&'static str>,
}

impl Drawer {
    fn step(&mut self, candidates: &[(u32, Candidate)]) -> Step {
        let chosen = candidates.choose_weighted(&mut self.random, |(weight, _)| *weight);
        chosen.map_or(Step::Rest, |(_, candidate)| candidate(self))
    }

    /// Often returns a step that leads out of a state in which little can be checked.
    fn urgent_step(&mut self) -> Option<Step> {
        let name = self.pick(&Name::ALL);
        if self.state.away.is_some() {
            return self.chance(0.25).then_some(Step::Resume);
        }
        if let Some(missing) = Name::ALL
            .into_iter()
            .find(|other| *other <= name && !self.state.services.contains_key(other))
        {
            return Some(self.create(missing));
        }
        if self.state.setup.has_modules
            && !self.state.is_encrypted
            && !self.state.tasks.is_empty()
            && self.chance(0.4)
        {
            return Some(Step::Encrypt(true));
        }
        // A blue-green switch ends with a primary that has no task.
        let tasks: Vec<TaskId> = self.state.tasks_behind(name).collect();
        if let [first, .., last] = tasks[..]
            && first.service() != last.service()
            && self.chance(if self.state.is_swarm() { 0.8 } else { 0.25 })
        {
            return Some(Step::RemoveTask(first));
        }
        // A Swarm has the most ways to an outage, and too few steps to find them by chance.
        if let [last] = tasks[..]
            && self.state.is_swarm()
            && self.chance(0.4)
        {
            let absence = self.pick(&[Absence::DockerStopped, Absence::DockerDrained]);
            let losses = [
                Step::LoseTask(last),
                Step::Update(last.service()),
                Step::Halt(last.node(), absence),
            ];
            return losses.choose(&mut self.random).cloned();
        }
        let chance = match tasks.len() {
            0 => 0.9,
            1 => 0.2,
            _ => 0.0,
        };
        self.chance(chance).then(|| Step::StartTask(TaskId(name, self.node()), self.task()))
    }

    /// Sometimes takes a task away from a service whose clients get in, and would wait for the next task.
    fn holding_step(&mut self) -> Option<Step> {
        let tasks = self.chance(0.78).then(|| fitting::tasks_with_holdable_clients(&self.state))?;
        let id = *tasks.choose(&mut self.random)?;
        let is_alone = self.state.tasks_behind(id.service()).count() == 1;
        Some(if is_alone && self.chance(0.7) {
            Step::Update(id.service())
        } else {
            Step::RemoveTask(id)
        })
    }

    /// Sometimes returns a step that puts an option to use.
    fn fitting_step(&mut self) -> Option<Step> {
        let name = self.pick(&Name::ALL);
        let groups = self.chance(0.3).then(|| fitting::steps(&self.state, name))?;
        groups.choose(&mut self.random)?.choose(&mut self.random).cloned()
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.random.random_range(0..items.len())]
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    fn node(&mut self) -> usize {
        self.random.random_range(0..NODES)
    }

    fn group(&mut self) -> Group {
        self.pick(&[
            Group::Strangers,
            Group::Strangers,
            Group::Regular,
            Group::Regular,
            Group::Friends,
            Group::Vpn,
        ])
    }

    fn setting(&mut self) -> Setting {
        let key = self.pick(&self.keys.clone());
        self.value(key)
    }

    fn value(&mut self, key: &str) -> Setting {
        let values: Vec<Setting> =
            Setting::all().into_iter().filter(|setting| setting.key() == key).collect();
        self.pick(&values)
    }

    /// Declares a service with many options at once, because each further step would cost time.
    fn create(&mut self, name: Name) -> Step {
        let mut wanted: Vec<Setting> = (0..9).map(|_| self.setting()).collect();
        if name == Name::Next && self.keys.contains(&"canary_of") {
            // Other restrictions than the primary's would make it no canary. Later steps draw those.
            let restrictions =
                ["allow", "client_address", "client_connections", "client_rate", "from", "policy"];
            wanted.retain(|setting| !restrictions.contains(&setting.key()));
            let primary = self.state.services.get(&Name::Web);
            wanted.extend(["from", "policy"].iter().filter_map(|key| primary?.get(key)));
            wanted.push(self.value("canary_of"));
            // Most canaries have no port of their own.
            if self.chance(0.7) {
                wanted.insert(0, Setting::Unpublished);
            }
        }
        let mut settings: Vec<Setting> = Vec::new();
        for setting in wanted {
            let is_new = settings.iter().all(|other| other.key() != setting.key());
            if is_new
                && self
                    .state
                    .after(&Step::Create(name, [&settings[..], &[setting]].concat()))
                    .is_some()
            {
                settings.push(setting);
            }
        }
        Step::Create(name, settings)
    }

    /// Gives an option that a service has another value.
    fn replace(&mut self) -> Step {
        let Step::Unset(name, old) = self.unset() else { return Step::Resume };
        Step::Set(name, self.value(old.key()))
    }

    fn unset(&mut self) -> Step {
        let services = self.state.services.iter();
        let all = services.flat_map(|(name, service)| {
            service.settings.values().map(|setting| Step::Unset(*name, *setting))
        });
        all.collect::<Vec<_>>().choose(&mut self.random).cloned().unwrap_or(Step::Resume)
    }

    fn new_task_id(&mut self) -> TaskId {
        TaskId(self.pick(&Name::ALL), self.random.random_range(0..=NODES))
    }

    fn task_id(&mut self) -> TaskId {
        let ids: Vec<TaskId> = self.state.tasks.keys().copied().collect();
        if ids.is_empty() { self.new_task_id() } else { self.pick(&ids) }
    }

    fn task(&mut self) -> Task {
        let is_swarm = self.state.is_swarm();
        Task {
            is_external: !is_swarm && self.chance(0.07),
            is_ipv4_only: self.chance(0.2),
            is_mute: self.chance(0.05),
            is_sick: self.chance(0.2),
            weight: if is_swarm { 1 } else { self.pick(&[1, 1, 1, 1, 1, 1, 1, 1, 1, 3, 3, 0]) },
        }
    }

    fn damage(&mut self) -> Damage {
        self.pick(&[Damage::Delete, Damage::Flush, Damage::FlushChains, Damage::FlushSets])
    }

    fn tamper(&mut self) -> Step {
        let tables: &[Table] =
            if self.state.is_swarm() { &[Table::Docker, Table::Swarm] } else { &[Table::Gate] };
        let mut tables = [tables, &[Table::Overlay, Table::All]].concat();
        tables.extend(self.state.bans.keys().flat_map(|_| [Table::Bans; 3]));
        tables.extend(self.state.listed.iter().flat_map(|_| [Table::Lists; 3]));
        let table = self.pick(&tables);
        Step::Tamper(self.node(), table, self.damage())
    }

    fn halt(&mut self) -> Step {
        let absences = if self.state.is_swarm() {
            [Absence::DockerStopped, Absence::DockerDrained]
        } else {
            [Absence::Killed, Absence::Left]
        };
        // The manager matters most.
        Step::Halt(self.pick(&[0, 0, 1, 2]), self.pick(&absences))
    }
}
