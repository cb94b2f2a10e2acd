//! Explores the orders in which a node can crash, boot, lose its tables and files, get new containers, and hear from its
//! engine and its peers. The search is breadth-first over distinct states, so a failure prints a shortest way to it.
//!
//! Two properties are checked:
//! - A way that was closed stays closed, or the next agent reports the gap. Only a change that had not reached the disk may be
//!   lost together with the kernel's tables.
//! - Once an agent knows everything, its tables are those of a fresh start.

mod agent;

use std::collections::HashSet;

use super::{InheritedBans, LedgerState};
use agent::{
    ASSIGNED, Agents, Answer, Bits, Cluster, Engine, File, Filter, GUARDED, Id, MESH, Machine,
    Memory, NAT, NO_TABLE, OF_BANS, Output, PLAIN, Revision,
};

/// The number of distinct states in each search, unless `EXPLORATION_STATES` sets another.
const STATES: usize = 25_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    machine: Machine,
    engine: Engine,
    /// True while the stored ledger can be read. It has one ban.
    has_ledger: bool,
    agent: Option<Agent>,
    /// The ways that an agent has closed, and those of them that it has stored for the next boot.
    promised: Bits,
    stored: Bits,
    /// True from a loss of the tables until an agent has written them again.
    is_in_gap: bool,
    /// True if the boot unit has left an error, which the next agent reports.
    has_unit_failed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Agent {
    memory: Memory,
    output: Output,
    answer: Answer,
    cluster: Cluster,
    ledger: LedgerState,
    knows_ban: bool,
    has_inherited_ban: bool,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Start,
    /// The agent cannot read the tables in the kernel.
    StartBlind,
    /// The kernel stops listing the bridges, or lists them again.
    ToggleBridges,
    Crash,
    Boot,
    /// The boot unit does not run, and the firewall loads a ruleset from before the first container.
    BootWithSavedRuleset,
    MinutePasses,
    Flush,
    EngineStarts,
    ContainerStarts(Bits),
    ContainerEnds(Bits),
    EngineAnswers,
    /// The answer lacks the newest containers, and says that it is incomplete.
    EngineAnswersInPart,
    ClusterAnswers(Cluster),
    PeerSendsBans,
    SavePorts,
    SaveFilter,
    SaveLedger,
    LosePorts(File<()>),
    LoseFilter(File<()>),
    LoseLedger,
}

const MACHINE: [Event; 10] = [
    Event::Start,
    Event::Crash,
    Event::Boot,
    Event::Flush,
    Event::EngineStarts,
    Event::EngineAnswers,
    Event::ClusterAnswers(Cluster::Partial),
    Event::ClusterAnswers(Cluster::Synced),
    Event::SavePorts,
    Event::SaveFilter,
];
const CONTAINERS: [Event; 4] = [
    Event::EngineAnswersInPart,
    Event::ContainerStarts(GUARDED),
    Event::ContainerStarts(PLAIN),
    Event::ContainerEnds(ASSIGNED),
];
const RARE: [Event; 2] = [Event::BootWithSavedRuleset, Event::MinutePasses];
const UNREADABLE: [Event; 2] = [Event::StartBlind, Event::ToggleBridges];
const PORTS_FILE: [Event; 2] = [Event::LosePorts(File::Damaged), Event::LosePorts(File::Missing)];
const FILTER_FILE: [Event; 2] =
    [Event::LoseFilter(File::Damaged), Event::LoseFilter(File::Missing)];
const BANS: [Event; 3] = [Event::LoseLedger, Event::SaveLedger, Event::PeerSendsBans];

struct Search {
    agents: Agents,
    is_alone: bool,
    saved_ruleset: Id,
}

#[test]
fn no_order_of_any_events_opens_a_port() {
    explore(&[&MACHINE, &CONTAINERS, &PORTS_FILE, &FILTER_FILE, &BANS, &RARE, &UNREADABLE], false);
}

// With fewer kinds of events, the same number of states reaches longer orders.

#[test]
fn no_order_with_new_containers_or_rare_events_opens_a_port() {
    explore(&[&MACHINE, &CONTAINERS], false);
    explore(&[&MACHINE, &RARE], false);
}

#[test]
fn no_order_with_a_lost_file_opens_a_port() {
    explore(&[&MACHINE, &PORTS_FILE], false);
    explore(&[&MACHINE, &FILTER_FILE], false);
}

#[test]
fn no_order_with_unreadable_tables_or_bridges_opens_a_port() {
    explore(&[&MACHINE, &CONTAINERS, &UNREADABLE], false);
}

#[test]
fn no_order_with_lost_bans_opens_a_port() {
    for is_alone in [false, true] {
        explore(&[&MACHINE, &BANS], is_alone);
    }
}

fn explore(events: &[&[Event]], is_alone: bool) {
    let limit = std::env::var("EXPLORATION_STATES").map_or(STATES, |text| text.parse().unwrap());
    let events = events.concat();
    let mut search = Search { agents: Agents::new(), is_alone, saved_ruleset: NO_TABLE };
    let first = search.settled_node();
    assert_eq!(first.stored, ASSIGNED | MESH | NAT);

    // Each state has the index of its parent and the event that led to it.
    let mut states = vec![(first, None)];
    let mut seen = HashSet::from([first]);
    let mut index = 0;
    while index < states.len().min(limit) {
        for &event in &events {
            match search.apply(states[index].0, event) {
                Ok(Some(next)) if seen.insert(next) => states.push((next, Some((index, event)))),
                Ok(_) => {}
                Err(fault) => panic!("{fault} after {:?}", path(&states, index, event)),
            }
        }
        index += 1;
    }
    let depth = path(&states, index - 1, Event::Crash).len();
    eprintln!("explored {index} of {} states, up to {depth} events", states.len());
}

fn path(states: &[(State, Option<(usize, Event)>)], index: usize, last: Event) -> Vec<Event> {
    let steps = std::iter::successors(Some((index, last)), |(index, _)| states[*index].1);
    let mut events: Vec<Event> = steps.map(|(_, event)| event).collect();
    events.reverse();
    events
}

impl Search {
    /// Returns a node whose agent knows and has stored everything.
    fn settled_node(&mut self) -> State {
        let machine = Machine {
            allow: (NO_TABLE, 0),
            bans: NO_TABLE,
            ports: File::Missing,
            filter: File::Missing,
        };
        let engine = Engine {
            is_up: true,
            containers: ASSIGNED,
            has_other_port: false,
            hides_bridges: false,
        };
        let new = State {
            machine,
            engine,
            has_ledger: true,
            agent: None,
            promised: 0,
            stored: 0,
            is_in_gap: false,
            has_unit_failed: false,
        };
        let mut state = new;
        for event in [Event::Start, Event::ClusterAnswers(Cluster::Synced)] {
            state = self.apply(state, event).unwrap().unwrap();
        }
        self.saved_ruleset = state.machine.allow.0;
        for event in [Event::EngineAnswers, Event::SavePorts, Event::SaveFilter] {
            state = self.apply(state, event).unwrap().unwrap();
        }
        state
    }

    /// Returns the next state, or `None` if the event cannot happen now.
    fn apply(&mut self, mut state: State, event: Event) -> Result<Option<State>, String> {
        let has_agent = state.agent.is_some();
        match event {
            Event::Start if !has_agent => self.start(&mut state, true)?,
            Event::StartBlind if !has_agent => self.start(&mut state, false)?,
            Event::ToggleBridges => state.engine.hides_bridges ^= true,
            Event::Crash if has_agent => state.agent = None,
            Event::Boot => self.boot(&mut state),
            Event::BootWithSavedRuleset => {
                self.boot(&mut state);
                state.lose_tables();
                state.machine.allow = (self.saved_ruleset, 1);
                state.has_unit_failed = true;
            }
            Event::Flush => {
                state.lose_tables();
                if state.agent.is_none_or(|agent| agent.output.is_frozen) {
                    state.promised &= state.stored;
                }
                self.write_tables(&mut state);
            }
            Event::EngineStarts if !state.engine.is_up => state.engine.is_up = true,
            Event::ContainerStarts(container) if state.engine.is_up => {
                state.engine.containers |= container;
            }
            Event::ContainerEnds(container) if state.engine.is_up => {
                state.engine.containers &= !container;
                state.promised &= !container;
                state.stored &= !container;
            }
            Event::LosePorts(loss) => state.machine.ports = lost(loss),
            Event::LoseFilter(loss) => {
                state.machine.filter = lost(loss);
                // The kernel does not have the rules for the ports that a container may get at the next boot.
                state.stored &= !ASSIGNED;
            }
            Event::LoseLedger => state.has_ledger = false,
            _ => {
                let Some(agent) = state.agent else { return Ok(None) };
                if self.in_agent(&mut state, agent, event).is_none() {
                    return Ok(None);
                }
            }
        }
        self.check(&mut state)?;
        state.rank_revisions();
        Ok(Some(state))
    }

    /// Applies an event that needs a running agent.
    fn in_agent(&mut self, state: &mut State, mut agent: Agent, event: Event) -> Option<()> {
        let engine = state.engine;
        match event {
            Event::SavePorts => state.machine.ports = File::Intact(agent.output.ports),
            Event::SaveFilter if !agent.output.is_frozen => {
                let Output { at_boot, bans, .. } = agent.output;
                let has_bans = agent.knows_ban || agent.has_inherited_ban;
                state.machine.filter = File::Intact(Filter {
                    allow: at_boot,
                    bans,
                    has_bans,
                    is_of_earlier_boot: false,
                });
                let after_boot = Engine { has_other_port: !engine.has_other_port, ..engine };
                state.stored |=
                    state.promised & (!ASSIGNED | self.agents.closes(at_boot.0, after_boot));
            }
            Event::SaveLedger if agent.knows_ban => state.has_ledger = true,
            Event::EngineAnswers if engine.is_up => {
                agent.answer = Some((engine, true));
                self.decide(state, agent);
            }
            Event::EngineAnswersInPart if engine.is_up => {
                agent.answer =
                    Some((Engine { containers: engine.containers & ASSIGNED, ..engine }, false));
                self.decide(state, agent);
            }
            Event::ClusterAnswers(cluster) if cluster >= agent.cluster => {
                self.decide(state, Agent { cluster, ..agent });
            }
            Event::MinutePasses => {
                agent.memory = self.agents.wait(agent.memory, engine, agent.answer, agent.cluster);
                self.decide(state, agent);
            }
            Event::PeerSendsBans if !self.is_alone => {
                self.decide(
                    state,
                    Agent { ledger: LedgerState::Confirmed, knows_ban: true, ..agent },
                );
            }
            _ => return None,
        }
        Some(())
    }

    fn start(&mut self, state: &mut State, can_read: bool) -> Result<(), String> {
        let (memory, reports_gap) = self.agents.start(state.machine, can_read);
        let (memory, output) = self.agents.decide(memory, state.engine, None, Cluster::Unheard);
        let agent = Agent {
            memory,
            output,
            answer: None,
            cluster: Cluster::Unheard,
            ledger: if state.has_ledger { LedgerState::Remembered } else { LedgerState::Lost },
            knows_ban: state.has_ledger,
            has_inherited_ban: !state.has_ledger && state.machine.bans != NO_TABLE,
        };

        if state.is_in_gap {
            let open = state.promised & !self.closed(state);
            let has_no_files =
                state.machine.ports == File::Missing && state.machine.filter == File::Missing;
            // A node without any trace of an agent is a new one.
            if open != 0 && !reports_gap && !state.has_unit_failed && !has_no_files {
                return Err(format!("nobody reports the gap at {}", names(open)));
            }
            // What was only in a lost file cannot be restored.
            if !matches!(state.machine.filter, File::Intact(_)) {
                state.promised &= !open;
            } else if !state.has_ledger {
                state.promised &= !(open & OF_BANS);
            }
            state.stored &= state.promised;
        }
        state.agent = Some(agent);
        self.write_tables(state);
        Ok(())
    }

    fn decide(&mut self, state: &mut State, mut agent: Agent) {
        (agent.memory, agent.output) =
            self.agents.decide(agent.memory, state.engine, agent.answer, agent.cluster);
        if agent.has_inherited_ban {
            match InheritedBans::decide(
                agent.ledger,
                self.is_alone && agent.cluster == Cluster::Synced,
            ) {
                InheritedBans::Keep => {}
                InheritedBans::Adopt => {
                    (agent.knows_ban, agent.ledger) = (true, LedgerState::Confirmed);
                }
                InheritedBans::Drop => agent.has_inherited_ban = false,
            }
        }
        state.agent = Some(agent);
        self.write_tables(state);
    }

    fn write_tables(&mut self, state: &mut State) {
        let Some(agent) = state.agent.filter(|agent| !agent.output.is_frozen) else { return };
        let has_ban = agent.knows_ban || agent.has_inherited_ban;
        state.machine.allow = agent.output.allow;
        state.machine.bans = if has_ban { agent.output.bans } else { NO_TABLE };
        state.is_in_gap = false;
        state.has_unit_failed = false;
        if state.engine.is_up {
            state.promised |= self.closed(state) & (state.engine.containers | MESH | NAT);
        }
    }

    /// Boots the machine, and runs the boot unit.
    fn boot(&mut self, state: &mut State) {
        state.agent = None;
        state.lose_tables();
        state.promised &= state.stored;
        state.engine.is_up = false;
        state.engine.has_other_port ^= true;
        if let File::Intact((ports, _)) = &mut state.machine.ports {
            *ports = self.agents.after_boot(*ports);
        }
        state.has_unit_failed = state.machine.filter == File::Damaged;
        if let File::Intact(filter) = &mut state.machine.filter {
            filter.is_of_earlier_boot = true;
            state.machine.allow = filter.allow;
            state.machine.bans = if state.has_ledger { filter.bans } else { NO_TABLE };
            state.is_in_gap = !state.has_ledger;
            state.has_unit_failed = !state.has_ledger && filter.has_bans;
        }
    }

    fn check(&mut self, state: &mut State) -> Result<(), String> {
        let open = state.promised & !self.closed(state);
        if open != 0 && !state.is_in_gap {
            return Err(format!("forbidden clients get in at {}", names(open)));
        }
        let engine = Engine { is_up: true, hides_bridges: false, ..state.engine };
        if state.agent.is_some_and(|agent| !self.agents.settles(agent.memory, engine)) {
            return Err("the tables never become those of a fresh start".to_owned());
        }
        Ok(())
    }

    fn closed(&mut self, state: &State) -> Bits {
        self.agents.closes(state.machine.allow.0, state.engine)
            | self.agents.closes(state.machine.bans, state.engine)
    }
}

impl State {
    const fn lose_tables(&mut self) {
        self.machine.allow = (NO_TABLE, 0);
        self.machine.bans = NO_TABLE;
        self.is_in_gap = true;
    }

    /// Replaces each revision by its rank, because only their order matters.
    fn rank_revisions(&mut self) {
        let mut used = 1_u32;
        self.for_each_revision(|revision| used |= 1 << *revision);
        self.for_each_revision(|revision| {
            *revision = (used & ((1 << *revision) - 1)).count_ones() as Revision;
        });
    }

    fn for_each_revision(&mut self, mut visit: impl FnMut(&mut Revision)) {
        visit(&mut self.machine.allow.1);
        if let File::Intact((_, revision)) = &mut self.machine.ports {
            visit(revision);
        }
        if let File::Intact(filter) = &mut self.machine.filter {
            visit(&mut filter.allow.1);
        }
        if let Some(Agent { memory, output, .. }) = &mut self.agent {
            visit(&mut memory.revision);
            visit(&mut memory.inherited_revision);
            visit(&mut output.ports.1);
            visit(&mut output.allow.1);
            visit(&mut output.at_boot.1);
        }
    }
}

fn names(ways: Bits) -> String {
    let all = [
        (ASSIGNED, "the assigned port"),
        (GUARDED, "the fixed port"),
        (PLAIN, "the proxy"),
        (MESH, "the mesh"),
        (NAT, "the bridge"),
    ];
    let open: Vec<&str> =
        all.into_iter().filter(|(way, _)| ways & way != 0).map(|(_, name)| name).collect();
    open.join(", ")
}

const fn lost<T>(loss: File<()>) -> File<T> {
    match loss {
        File::Missing => File::Missing,
        File::Damaged | File::Intact(()) => File::Damaged,
    }
}
