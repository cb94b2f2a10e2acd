//! Plans the exceptions that let Portolan's own packets pass the chains of other programs.
//!
//! The exceptions match only link names and addresses, because older versions of `iptables` cannot list other matches.

use std::{net::Ipv4Addr, ops::RangeInclusive, slice};

use crate::{
    BackEnd, Clients, Family, GATE, Link, Rules,
    docker::{DOCKER_TABLE, DOCKER_USER, is_dockers},
    iptables,
    rule::{Action, Base, Holds, Hook, Packet, Rule, Table, Test},
    walk::{DEEPEST, MOST_JUMPS, OWN},
};

/// The conditions of the gate's exceptions. All conditions are in the words of iptables.
const FROM_GATE: &str = "-i ptg0";
const TO_GATE: &str = "-o ptg0";
/// The exceptions of earlier builds. They also match links of other programs, such as `pt-lisbon` of a VPN.
const EARLIER: [&str; 3] = ["-i pt+ -o pt+", "-i pt+", "-o pt+"];

/// The packets that need exceptions.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// The DNS server's address for containers.
    pub resolver: Option<Ipv4Addr>,
    /// The addresses of each network, or `None` to remove all exceptions.
    pub networks: Option<Vec<Clients>>,
    /// True while the node has a gate.
    pub has_gate: bool,
    /// Docker's bridges, with their subnets.
    pub containers: Vec<Link>,
}

/// A change of the exceptions in one chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// The family, the table and the chain, such as `ip filter FORWARD`.
    pub chain: String,
    /// The program that makes the change: `nft`, or a back end of iptables such as `ip6tables-legacy`.
    pub program: String,
    /// The lines of a script for `nft`, or the arguments for each run of iptables.
    pub commands: Vec<String>,
}

/// An exception, the places at which it works, and the best of them. A place is the number of other rules before it.
type Wanted = (String, RangeInclusive<usize>, usize);

/// A chain that may need exceptions.
struct Chain<'a> {
    table: &'a Table,
    base: &'a Base,
    name: &'a str,
    /// The rules that are no exceptions.
    others: Vec<&'a Rule>,
    /// The exceptions, with their conditions and places.
    own: Vec<(&'a Rule, &'a str, usize)>,
}

impl Rules {
    /// Returns the changes after which exactly the chains that would drop these packets have exceptions for them.
    pub fn exceptions(&self, traffic: &Traffic) -> Vec<Edit> {
        let mut edits = Vec::new();
        let bases =
            self.tables.iter().flat_map(|table| table.bases.iter().map(move |base| (table, base)));
        for (table, base) in bases.filter(|(_, base)| base.hook != Hook::Ingress) {
            let fixed = EARLIER.into_iter().chain([FROM_GATE, TO_GATE]).map(str::to_owned);
            let parsed = |text| (iptables::rule(&format!("- {text} -j ACCEPT"), |_| false), text);
            let known: Vec<_> = fixed.chain(for_tasks(base.hook, traffic)).map(parsed).collect();
            let users = table.split_at_docker(base).map(|_| DOCKER_USER);
            for name in [base.chain.as_str()].into_iter().chain(users) {
                let mut chain = Chain { table, base, name, others: Vec::new(), own: Vec::new() };
                for rule in table.rules(name) {
                    match known.iter().find(|(known, _)| is_same(known, rule)) {
                        Some((_, text)) => chain.own.push((rule, text, chain.others.len())),
                        None => chain.others.push(rule),
                    }
                }
                edits.extend(chain.edit(chain.wanted(self, traffic)));
            }
        }
        edits
    }
}

impl Chain<'_> {
    fn wanted(&self, rules: &Rules, traffic: &Traffic) -> Vec<Wanted> {
        let Some(networks) = &traffic.networks else { return Vec::new() };
        let (hook, all) = (self.base.hook, Clients::all());
        let last_of_docker = self
            .others
            .iter()
            .rposition(|rule| rule.target().is_some_and(|to| to == DOCKER_USER || is_dockers(to)));
        let behind_docker = last_of_docker.map(|at| at + 1);
        // Behind Docker's own rules, which accept the traffic of containers, an exception does not slow that traffic.
        let before = |text: &str, end: usize| {
            (text.to_owned(), 0..=end, behind_docker.filter(|at| *at <= end).unwrap_or(0))
        };
        let packet = Packet {
            family: Family::V4,
            protocol: None,
            port: None,
            link: None,
            dialled: &all,
            onward: None,
            is_reply: false,
            at: (hook, self.base.priority),
        };
        let mut wanted = Vec::new();

        // Only the fast path sends IPv6 to tasks, and its packets pass no chain. A rule with other conditions than
        // links and whole networks, such as a port, is meant for certain packets.
        let is_for_tasks = |rule: &Rule| {
            let holds = |link: &str, network: &Clients| {
                let onward = [Link { name: link.to_owned(), clients: network.clone() }];
                let packet =
                    Packet { link: Some(link), dialled: network, onward: Some(&onward), ..packet };
                let is_source = if network.is_empty() {
                    !rule.source.is_partial()
                } else {
                    network.less(&rule.source).is_empty()
                };
                is_source && packet.meets(&rule.tests) == Holds::Yes
            };
            let none = Clients::none();
            let mut networks = networks.iter().chain([&none]);
            rule.source.meets(&Family::V4.clients())
                && networks.any(|network| holds("ptbr*", network) || holds("ptvx*", network))
        };
        if let Some(end) =
            self.closed_at(&is_for_tasks, &|_| false).filter(|_| self.table.filters(Family::V4))
        {
            wanted.extend(for_tasks(hook, traffic).iter().map(|text| before(text, end)));
        }
        if !traffic.has_gate
            || !matches!(hook, Hook::Prerouting | Hook::Forward)
            || self.table.name == DOCKER_TABLE
        {
            return wanted;
        }

        // The gate has IPv4 addresses of a network, and unique local IPv6 addresses.
        let addresses = networks.iter().cloned().chain("fd00::/8".parse()).collect();
        let gate = Link { name: GATE.to_owned(), clients: addresses };
        let (mut from_gate, mut to_gate) = (Vec::new(), Vec::new());
        for family in
            [Family::V4, Family::V6].into_iter().filter(|family| self.table.filters(*family))
        {
            let request = Packet { family, onward: Some(slice::from_ref(&gate)), ..packet };
            let reply = Packet { link: Some(GATE), is_reply: true, ..request };
            let (clients, addresses) = (family.clients(), gate.clients.and(&family.clients()));
            let may_apply = |rule: &Rule| {
                rule.source.meets(&addresses) && reply.meets(&rule.tests) != Holds::No
            };
            let applies = |packet: Packet<'_>, sources: &Clients, rule: &Rule| {
                packet.meets(&rule.tests) == Holds::Yes && sources.less(&rule.source).is_empty()
            };
            from_gate.extend(self.closed_at(&may_apply, &|rule| applies(reply, &addresses, rule)));
            if hook != Hook::Forward || self.name == DOCKER_USER {
                continue;
            }
            let is_default = |rule: &Rule| {
                let is_general = !rule.names_port() && !rule.tests.iter().any(Test::is_kernel_only);
                is_general
                    && clients.less(&rule.source).is_empty()
                    && request.meets(&rule.tests) != Holds::No
            };
            let dockers = Packet { onward: Some(&traffic.containers), ..request };
            let names_docker = |rule: &Rule| {
                let is_dockers =
                    |test| dockers.holds(test) != Holds::No && request.holds(test) == Holds::No;
                rule.action != Action::Drop
                    && rule.action != Action::Continue
                    && rule.tests.iter().any(is_dockers)
            };
            if let Some(at) = behind_docker {
                to_gate.extend(
                    (at < self.others.len() || self.base.policy.action == Action::Drop)
                        .then_some(at),
                );
            } else if !rules.has_docker(family) || self.reaches(&names_docker) {
                to_gate
                    .extend(self.closed_at(&is_default, &|rule| applies(request, &clients, rule)));
            }
        }
        wanted.extend(from_gate.into_iter().min().map(|end| before(FROM_GATE, end)));
        wanted.extend(to_gate.into_iter().min().map(|at| (TO_GATE.to_owned(), at..=at, at)));
        wanted
    }

    /// Returns the place of the first rule that leads to a drop by rules that are `relevant`, or the end of the chain
    /// if its policy drops. The search ends at a rule that accepts the packets and is `certain`.
    fn closed_at(
        &self,
        relevant: &dyn Fn(&Rule) -> bool,
        certain: &dyn Fn(&Rule) -> bool,
    ) -> Option<usize> {
        let is_open = |rule: &&&Rule| rule.action == Action::Accept && certain(rule);
        let policy = (self.name == self.base.chain).then_some(&self.base.policy);
        let mut jumps = 0;
        let rules: Vec<&Rule> = self.others.iter().copied().chain(policy).collect();
        let drops = |rule: &Rule| rule.action == Action::Drop;
        let mut before_open = rules.iter().take_while(|rule| !is_open(rule));
        let first =
            before_open.find(|rule| self.leads_to(rule, relevant, &drops, 0, &mut jumps))?;
        // The rules of one verdict map have one handle, and nothing fits between them.
        rules.iter().position(|rule| rule.handle == first.handle)
    }

    /// Returns true if the chain, or one that it leads to, has such a rule.
    fn reaches(&self, is_wanted: &dyn Fn(&Rule) -> bool) -> bool {
        let mut jumps = 0;
        self.others.iter().any(|rule| self.leads_to(rule, &|_| true, is_wanted, 0, &mut jumps))
    }

    fn leads_to(
        &self,
        rule: &Rule,
        relevant: &dyn Fn(&Rule) -> bool,
        is_wanted: &dyn Fn(&Rule) -> bool,
        depth: usize,
        jumps: &mut usize,
    ) -> bool {
        let next = rule
            .target()
            .filter(|to| *to != OWN && !is_dockers(to) && depth < DEEPEST && *jumps < MOST_JUMPS);
        (is_wanted(rule) || next.is_some())
            && relevant(rule)
            && (is_wanted(rule) || {
                *jumps += 1;
                let mut rules = next.into_iter().flat_map(|next| self.table.rules(next));
                rules.any(|rule| self.leads_to(rule, relevant, is_wanted, depth + 1, jumps))
            })
    }

    /// Returns the commands that delete the exceptions that are useless, and add those that are missing.
    fn edit(&self, mut missing: Vec<Wanted>) -> Option<Edit> {
        let (table, name) = (self.table, self.name);
        let chain = format!("{} {} {name}", table.family, table.name);
        let (mut commands, mut kept) = (Vec::new(), Vec::new());
        for (rule, text, place) in &self.own {
            match missing
                .iter()
                .position(|(wanted, places, _)| wanted == text && places.contains(place))
            {
                Some(at) => kept.push((missing.remove(at).0, *place)),
                None if table.back_end == BackEnd::Nft => {
                    commands.push(format!("delete rule {chain} handle {}", rule.handle))
                }
                // Of two equal rules, iptables deletes the first. The next plan corrects that.
                None => commands.push(format!("-t {} -D {name} {text} -j ACCEPT", table.name)),
            }
        }
        // Rules at later places come first, so that they do not change the numbers of the others.
        missing.sort_by_key(|(_, _, place)| std::cmp::Reverse(*place));
        for (text, _, place) in missing {
            let number = 1 + place + kept.iter().filter(|(_, kept)| *kept < place).count();
            let previous = place.checked_sub(1).and_then(|at| self.others.get(at));
            commands.push(match (table.back_end, previous) {
                (BackEnd::Nft, Some(rule)) => {
                    format!("add rule {chain} handle {} {}", rule.handle, as_nft(&text))
                }
                (BackEnd::Nft, None) => format!("insert rule {chain} {}", as_nft(&text)),
                _ => format!("-t {} -I {name} {number} {text} -j ACCEPT", table.name),
            });
        }
        (!commands.is_empty()).then(|| Edit { chain, program: table.program(), commands })
    }
}

/// Returns the conditions of the exceptions for the packets of tasks, and for containers that use the DNS server.
fn for_tasks(hook: Hook, traffic: &Traffic) -> Vec<String> {
    let (links, resolver): (&[&str], _) = match hook {
        Hook::Forward => (&["-i ptbr+ -o ptvx+", "-i ptvx+ -o ptbr+", "-i ptbr+ -o ptbr+"], None),
        Hook::Output => (&["-o ptbr+", "-o ptvx+"], Some("-s")),
        _ => (&["-i ptbr+", "-i ptvx+"], (hook == Hook::Input).then_some("-d")),
    };
    let resolver = resolver.zip(traffic.resolver).map(|(option, ip)| format!("{option} {ip}"));
    links.iter().map(ToString::to_string).chain(resolver).collect()
}

/// Returns true if two rules do the same to IPv4 packets, for the same conditions.
fn is_same(one: &Rule, other: &Rule) -> bool {
    let v4 = |rule: &Rule| rule.source.and(&Family::V4.clients());
    one.action == other.action
        && one.tests.len() == other.tests.len()
        && one.tests.iter().all(|test| other.tests.contains(test))
        && v4(one) == v4(other)
}

/// Translates the conditions of an exception to a rule of `nft`.
fn as_nft(conditions: &str) -> String {
    let words = conditions.split(' ').map(|word| match word {
        "-i" => "iifname ".to_owned(),
        "-o" => "oifname ".to_owned(),
        "-s" => "ip saddr ".to_owned(),
        "-d" => "ip daddr ".to_owned(),
        link if link.starts_with("pt") => format!("\"{}\" ", link.replace('+', "*")),
        address => format!("{address} "),
    });
    words.collect::<String>() + "counter accept"
}
