//! Evaluates the chains of a table for all clients of one port at once.

use std::{collections::BTreeMap, ptr, slice};

use crate::{
    Clients,
    rule::{Action, Base, Holds, Packet, Rule, Table, Test},
};

/// The prefix of the chains in which ufw applies its default policy to the ports of noisy protocols. The jumps to these
/// chains name the ports, but default policies do not count.
const UFW_POLICY: &str = "ufw-skip-to-policy-";
/// Portolan's own chain, which sends the relay's packets through `DOCKER-USER`.
pub(crate) const OWN: &str = "PORTOLAN";
/// The greatest depth of jumps, and the most jumps that a walk follows. Further jumps have an unknown result.
const DEEPEST: usize = 32;
const MOST_JUMPS: usize = 10_000;

/// The result of a walk: the clients that are kept out, and the rules that keep them out.
#[derive(Debug, Clone, Default)]
pub(crate) struct Found<'a> {
    /// Clients that are kept out.
    pub(crate) closed: Clients,
    /// Clients that are kept out, or for whom only the kernel can decide.
    pub(crate) doubted: Clients,
    /// The clients in `doubted` whose rule names them or the port.
    pub(crate) singled_out: Clients,
    /// The rules that keep clients out, and the rules that may do so.
    pub(crate) closing: Vec<&'a str>,
    pub(crate) deciding: Vec<&'a str>,
    /// The steps on which the kernel's decision depends, with the clients that take them.
    steps: BTreeMap<Step, Clients>,
    /// True if a rule that names the port accepts some clients.
    pub(crate) accepts_by_name: bool,
    /// True if a rule that names the port has a condition which the kernel has to check for each packet.
    pub(crate) is_metered: bool,
}

/// A rule that a client may or may not reach or match. Rules are identified by their address in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    /// The innermost uncertain jump on the way to the rule.
    within: usize,
    /// The last uncertain rule, which may be this one.
    since: usize,
    /// The rule. All rules that certainly accept are 0 here, and all that certainly drop are 1.
    rule: usize,
}

/// The rules that count, among those that drop packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counted {
    /// All rules, and the default policy.
    All,
    /// Rules that name the port or clients, and rules that only the kernel can apply.
    Bans,
    /// Rules that name the port.
    Named,
}

/// The path of jumps that leads to a rule.
#[derive(Debug, Clone, Copy, Default)]
struct Path {
    /// True if a rule on the path names the port.
    named: bool,
    /// True if a rule on the path matches only some clients.
    partial: bool,
    /// The last rule on the path that does not certainly apply, or 0.
    uncertain: usize,
    depth: usize,
}

/// The way of a packet through one base chain.
pub(crate) struct Walk<'a> {
    table: &'a Table,
    base: &'a Base,
    packet: Packet<'a>,
    pub(crate) counted: Counted,
    start: Path,
    /// The clients that have not left the base chain yet.
    here: Clients,
    /// Clients that an earlier rule may have accepted or returned. Perhaps they never reach the following rules.
    spared: Clients,
    /// The steps so far. They matter only for clients that a later rule may drop.
    pending: Vec<(Step, Clients)>,
    since: usize,
    jumps: usize,
    found: Found<'a>,
}

impl Found<'_> {
    /// Adds the result of another chain or table, which the clients have to pass too.
    pub(crate) fn add(&mut self, other: Self) {
        self.closed = self.closed.or(&other.closed);
        self.doubted = self.doubted.or(&other.doubted);
        self.singled_out = self.singled_out.or(&other.singled_out);
        self.closing.extend(other.closing);
        self.deciding.extend(other.deciding);
        self.accepts_by_name |= other.accepts_by_name;
        self.is_metered |= other.is_metered;
        other.steps.into_iter().for_each(|(step, clients)| self.take(step, &clients));
    }

    /// Returns the clients that the kernel may treat differently on the two ways.
    pub(crate) fn differences(&self, other: &Self) -> Clients {
        let none = Clients::none();
        let only = |one: &Self, other: &Self| -> Clients {
            let steps = one
                .steps
                .iter()
                .map(|(step, all)| all.less(other.steps.get(step).unwrap_or(&none)));
            steps.collect::<Clients>().or(&one.closed)
        };
        only(self, other).or(&only(other, self)).less(&self.closed.and(&other.closed))
    }

    fn take(&mut self, step: Step, clients: &Clients) {
        let known = self.steps.entry(step).or_default();
        *known = known.or(clients);
    }
}

impl<'a> Walk<'a> {
    pub(crate) fn new(
        table: &'a Table,
        base: &'a Base,
        packet: Packet<'a>,
        clients: &Clients,
        counted: Counted,
    ) -> Self {
        let packet = Packet { at: (base.hook, base.priority), ..packet };
        let enters = packet.meets(&base.tests);
        let since = if enters == Holds::Perhaps { ptr::from_ref(base).addr() } else { 0 };
        Self {
            table,
            base,
            packet,
            counted,
            start: Path { uncertain: since, ..Path::default() },
            here: if enters == Holds::No { Clients::none() } else { clients.clone() },
            spared: Clients::none(),
            pending: Vec::new(),
            since,
            jumps: 0,
            found: Found::default(),
        }
    }

    /// Evaluates all rules of the base chain, and its policy.
    pub(crate) fn whole(mut self) -> Found<'a> {
        let (here, returned) =
            self.follow(self.table.rules(&self.base.chain), self.here.clone(), self.start);
        self.here = here.or(&returned);
        let policy = self.counted == Counted::All;
        self.part(if policy { slice::from_ref(&self.base.policy) } else { &[] })
    }

    /// Evaluates the next rules of the base chain, and returns what was found since the last call.
    pub(crate) fn part(&mut self, rules: &'a [Rule]) -> Found<'a> {
        let (here, returned) = self.follow(rules, self.here.clone(), self.start);
        // A packet that returns from the base chain meets its policy, which `part` does not get otherwise.
        if self.counted == Counted::All {
            self.follow(slice::from_ref(&self.base.policy), returned, self.start);
        }
        self.here = here;
        std::mem::take(&mut self.found)
    }

    /// Evaluates rules in order. Returns the clients that may reach the end, and those that may return earlier.
    fn follow(&mut self, rules: &'a [Rule], mut here: Clients, path: Path) -> (Clients, Clients) {
        let mut returned = Clients::none();
        let rules =
            rules.iter().filter(|rule| rule.action != Action::Continue && here.meets(&rule.source));
        let rules = rules.map(|rule| {
            (rule, self.packet.meets(&rule.tests), rule.names_port(), rule.source.is_partial())
        });
        let rules: Vec<_> = rules.filter(|rule| rule.1 != Holds::No).collect();
        // Lists of banned clients are long. So consecutive rules that differ only in their source are applied together.
        for run in rules.chunk_by(|a, b| {
            a.1 == Holds::Yes && (&a.0.action, a.1, a.2, a.3) == (&b.0.action, b.1, b.2, b.3)
        }) {
            let Some(&(rule, holds, named, partial)) = run.first() else { continue };
            let hit = here.and(&run.iter().map(|(rule, ..)| rule.source.clone()).collect());
            let is_policy =
                |chain: &str| self.counted != Counted::All && chain.starts_with(UFW_POLICY);
            if hit.is_empty() || rule.target().is_some_and(|chain| chain == OWN || is_policy(chain))
            {
                continue;
            }
            let is_lost =
                rule.target().is_some() && (path.depth == DEEPEST || self.jumps == MOST_JUMPS);
            let action = if is_lost { &Action::Unknown } else { &rule.action };
            let (id, is_sure) =
                (ptr::from_ref(rule).addr(), holds == Holds::Yes && *action != Action::Unknown);
            let inner = Path {
                named: path.named || named,
                partial: path.partial || partial,
                uncertain: if is_sure { path.uncertain } else { id },
                depth: path.depth + 1,
            };
            self.found.is_metered |= inner.named && rule.tests.contains(&Test::KernelOnly);
            let counts = match self.counted {
                Counted::All => true,
                Counted::Bans => {
                    inner.named || inner.partial || inner.uncertain != self.start.uncertain
                }
                Counted::Named => inner.named,
            };
            if *action == Action::Drop && !counts {
                continue;
            }
            self.since = if is_sure { self.since } else { id };
            let unsure = if inner.uncertain == 0 { hit.and(&self.spared) } else { hit.clone() };
            let step = match action {
                Action::Accept if is_sure => Some(0),
                Action::Drop if is_sure => Some(1),
                Action::Jump(_) if is_sure => None,
                _ => Some(id),
            };
            let step = step.map(|rule| Step { within: path.uncertain, since: self.since, rule });
            self.pending
                .extend(step.filter(|_| !unsure.is_empty()).map(|step| (step, unsure.clone())));
            match action {
                Action::Drop | Action::Unknown if counts => {
                    self.drop(run.iter().map(|one| one.0), &hit, &unsure, inner);
                }
                Action::Accept => self.found.accepts_by_name |= inner.named,
                Action::Return => returned = returned.or(&hit),
                Action::Jump(chain) | Action::Goto(chain) => {
                    self.jumps += 1;
                    let (end, early) = self.follow(self.table.rules(chain), hit.clone(), inner);
                    if matches!(action, Action::Jump(_)) {
                        here = if is_sure { here.less(&hit).or(&end).or(&early) } else { here };
                        continue;
                    }
                    returned = returned.or(&end).or(&early);
                }
                _ => {}
            }
            if *action != Action::Drop
                && (!is_sure || *action == Action::Accept && path.uncertain != self.start.uncertain)
            {
                self.spared = self.spared.or(&hit);
            }
            if is_sure {
                here = here.less(&hit);
            }
        }
        (here, returned)
    }

    /// Records that these rules drop the clients in `hit`. For those in `unsure`, only the kernel knows if they do.
    fn drop(
        &mut self,
        rules: impl Iterator<Item = &'a Rule>,
        hit: &Clients,
        unsure: &Clients,
        path: Path,
    ) {
        let (found, closed) = (&mut self.found, hit.less(unsure));
        for rule in rules {
            found.closing.extend(closed.meets(&rule.source).then_some(rule.text.as_str()));
            found.deciding.extend(unsure.meets(&rule.source).then_some(rule.text.as_str()));
        }
        found.closed = found.closed.or(&closed);
        found.doubted = found.doubted.or(hit);
        if path.named || path.partial {
            found.singled_out = found.singled_out.or(hit);
        }
        for (step, clients) in self.pending.iter_mut().filter(|(_, clients)| clients.meets(unsure))
        {
            found.take(*step, &clients.and(unsure));
            *clients = clients.less(unsure);
        }
        self.pending.retain(|(_, clients)| !clients.is_empty());
    }
}
