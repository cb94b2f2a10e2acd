//! Plans the exceptions that let Portolan's own packets pass the chains of other programs.
//!
//! The exceptions match only link names and addresses, because older versions of `iptables` cannot list other matches.

use std::{collections::BTreeSet, net::Ipv4Addr, ops::RangeInclusive, slice};

use ipnetwork::IpNetwork;
use portolan_model::Protocol;

use crate::{
    BackEnd, Clients, Family, GATE, Link, Rules,
    docker::{DOCKER_TABLE, DOCKER_USER, is_dockers},
    rule::{Action, Base, Holds, Hook, Packet, Rule, Table, Test},
    walk::OWN,
};

/// The conditions of the gate's exceptions. All conditions are in the words of iptables.
const FROM_GATE: &str = "-i ptg0";
const TO_GATE: &str = "-o ptg0";
/// The exceptions of earlier builds. They also match links of other programs, such as `pt-lisbon` of a VPN.
const EARLIER: [&str; 3] = ["-i pt+ -o pt+", "-i pt+", "-o pt+"];

/// The packets that need exceptions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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

type Filter<'a> = &'a dyn Fn(&Rule) -> bool;

/// A chain that may need exceptions.
struct Chain<'a> {
    table: &'a Table,
    base: &'a Base,
    name: &'a str,
    /// The rules that are no exceptions.
    others: Vec<&'a Rule>,
    /// The exceptions, with their conditions and places.
    own: Vec<(&'a Rule, String, usize)>,
}

impl Rules {
    /// Returns the changes after which exactly the chains that would drop these packets have exceptions for them.
    pub fn exceptions(&self, traffic: &Traffic) -> Vec<Edit> {
        let mut edits = Vec::new();
        for (table, base) in
            self.bases(None, &[Hook::Prerouting, Hook::Input, Hook::Forward, Hook::Output])
        {
            let known = for_tasks(base.hook, traffic);
            let for_dns = for_resolver(base.hook, traffic);
            let is_own = |text: &String| {
                let is_gates = text == FROM_GATE || text.ends_with(TO_GATE);
                is_gates
                    || known.contains(text)
                    || for_dns.contains(text)
                    || EARLIER.contains(&text.as_str())
            };
            let users = table.split_at_docker(base).map(|_| DOCKER_USER);
            for name in [base.chain.as_str()].into_iter().chain(users) {
                let mut chain = Chain { table, base, name, others: Vec::new(), own: Vec::new() };
                for rule in table.rules(name) {
                    let text = (rule.action == Action::Accept).then(|| conditions(rule)).flatten();
                    match text.filter(is_own) {
                        Some(text) => chain.own.push((rule, text, chain.others.len())),
                        None => chain.others.push(rule),
                    }
                }
                let mut wanted = Vec::new();
                if let Some(networks) = &traffic.networks {
                    let end = chain.closed_to_tasks(networks);
                    let dns_end = traffic.resolver.and_then(|ip| chain.closed_to_resolver(ip));
                    // An exception of both kinds belongs before the earlier drop.
                    for text in known.iter().chain(for_dns.iter().filter(|it| !known.contains(it)))
                    {
                        let ends = [
                            end.filter(|_| known.contains(text)),
                            dns_end.filter(|_| for_dns.contains(text)),
                        ];
                        let first = ends.into_iter().flatten().min();
                        wanted.extend(first.map(|end| chain.before(text, end)));
                    }
                    wanted.extend(chain.for_gate(self, traffic, networks));
                }
                edits.extend(chain.edit(wanted));
            }
        }
        edits
    }
}

impl<'r> Chain<'r> {
    /// Returns the place where the chain drops all packets of a network. A rule with other conditions than links and
    /// whole networks, such as a port, is meant for certain packets.
    fn closed_to_tasks(&self, networks: &[Clients]) -> Option<usize> {
        let all = [Family::V4.clients()];
        let networks = if networks.is_empty() { &all } else { networks };
        let applies = |rule: &Rule, link: &str, network: &Clients| {
            let onward = [Link { name: link.to_owned(), clients: network.clone() }];
            let packet = Packet { link: Some(link), ..self.packet(Family::V4, network, &onward) };
            rule.applies(&packet, network) == Holds::Yes
        };
        let relevant = |rule: &Rule| {
            networks.iter().any(|one| applies(rule, "ptbr*", one) || applies(rule, "ptvx*", one))
        };
        // Only the fast path sends IPv6 to tasks, and its packets pass no chain.
        self.closed_at(&relevant, &|_| false).filter(|_| self.table.filters(Family::V4))
    }

    /// Returns the place where the chain drops the node's own DNS queries, which go from the resolver's address to
    /// itself. Its range is link-local by default, which Oracle Cloud and lists of bogus sources block. A rule that
    /// names a port is meant for certain packets.
    fn closed_to_resolver(&self, resolver: Ipv4Addr) -> Option<usize> {
        let address: Clients = [IpNetwork::V4(resolver.into())].into_iter().collect();
        let loopback = [Link { name: "lo".to_owned(), clients: address.clone() }];
        let mut query = self.packet(Family::V4, &address, &loopback);
        if self.base.hook != Hook::Output {
            query.link = Some("lo");
            query.onward = None;
        }

        let relevant = |rule: &Rule| {
            [Protocol::Udp, Protocol::Tcp].into_iter().any(|protocol| {
                rule.applies(&Packet { protocol: Some(protocol), ..query }, &address) == Holds::Yes
            })
        };
        self.closed_at(&relevant, &|_| false).filter(|_| self.table.filters(Family::V4))
    }

    fn for_gate(&self, rules: &Rules, traffic: &Traffic, networks: &[Clients]) -> Vec<Wanted> {
        let hook = self.base.hook;
        if !traffic.has_gate || hook == Hook::Input || self.table.name == DOCKER_TABLE {
            return Vec::new();
        }
        // The node itself sends a packet to the gate after it has passed `INPUT`.
        if hook == Hook::Output {
            let is_wide = |test: &Test| matches!(test, Test::Destination(_) | Test::Always(true));
            let end = self.closed_at(&|rule| rule.tests.iter().all(is_wide), &|_| false);
            return end.iter().map(|end| self.before(TO_GATE, *end)).collect();
        }
        // The gate has IPv4 addresses of a network, and unique local IPv6 addresses.
        let addresses = networks.iter().cloned().chain("fd00::/8".parse()).collect();
        let gate = Link { name: GATE.to_owned(), clients: addresses };
        let (mut from_gate, mut to_gate, mut texts) = (Vec::new(), Vec::new(), BTreeSet::new());
        for family in Family::BOTH.into_iter().filter(|family| self.table.filters(*family)) {
            let (all, addresses) = (family.clients(), gate.clients.and(&family.clients()));
            let request = self.packet(family, &all, slice::from_ref(&gate));
            let reply = Packet { link: Some(GATE), is_reply: true, is_first: false, ..request };
            let replies = |rule: &Rule| rule.applies(&reply, &addresses);
            // The users' chain gets an exception only if it is certainly needed. The base chain has one before it anyway.
            let least = if self.name == DOCKER_USER { Holds::Yes } else { Holds::Perhaps };
            from_gate.extend(
                self.closed_at(&|rule| replies(rule) >= least, &|rule| replies(rule) == Holds::Yes),
            );
            if hook != Hook::Forward || self.name == DOCKER_USER {
                continue;
            }
            let requests = |rule: &Rule| rule.applies(&request, &all);
            let is_default = |rule: &Rule| {
                let is_special = rule.names_port() || rule.source.is_partial();
                !is_special
                    && !rule.tests.iter().any(Test::needs_kernel)
                    && requests(rule) != Holds::No
            };
            let default = self.closed_at(&is_default, &|rule| requests(rule) == Holds::Yes);
            to_gate.extend(self.behind_docker().or(default));
            if self.behind_docker().is_some() || !rules.has_docker(family) {
                texts.insert(TO_GATE.to_owned());
                continue;
            }
            // The gate's packets get in by the same links as those that name Docker's bridge or subnet.
            let dockers = self.packet(family, &all, &traffic.containers);
            let may_apply = |rule: &Rule| rule.applies(&dockers, &all) != Holds::No;
            let is_named =
                |test| dockers.holds(test) != Holds::No && request.holds(test) == Holds::No;
            for rule in self.reached(&self.others, &may_apply, &mut BTreeSet::new()) {
                let lets_in = rule.action == Action::Accept || rule.target().is_some();
                if lets_in && rule.tests.iter().any(is_named) {
                    let links = rule.tests.iter().find_map(links_in).unwrap_or(vec![String::new()]);
                    texts.extend(
                        links.iter().map(|link| format!("{link} {TO_GATE}").trim().to_owned()),
                    );
                }
            }
        }
        let from_gate = from_gate.into_iter().min().map(|end| self.before(FROM_GATE, end));
        let to_gate = to_gate.into_iter().min();
        let to_gate = texts.into_iter().filter_map(|text| to_gate.map(|at| (text, at..=at, at)));
        from_gate.into_iter().chain(to_gate).collect()
    }

    fn packet<'a>(&self, family: Family, dialled: &'a Clients, onward: &'a [Link]) -> Packet<'a> {
        let at = (self.base.hook, self.base.priority);
        Packet { onward: Some(onward), at, ..Packet::any(family, dialled) }
    }

    /// Returns the place behind the last jump to a chain of Docker.
    fn behind_docker(&self) -> Option<usize> {
        let is_jump = |to: &str| to == DOCKER_USER || is_dockers(to);
        Some(self.others.iter().rposition(|rule| rule.target().is_some_and(is_jump))? + 1)
    }

    /// Returns an exception that works up to a place. Behind Docker's rules it does not slow the traffic of containers.
    fn before(&self, text: &str, end: usize) -> Wanted {
        (text.to_owned(), 0..=end, self.behind_docker().filter(|at| *at <= end).unwrap_or(0))
    }

    /// Returns the place of the first rule that leads to a drop by rules that are `relevant`, or the end of the chain
    /// if its policy drops. The search ends at a rule that accepts the packets and is `certain`.
    fn closed_at(&self, relevant: Filter<'_>, certain: Filter<'_>) -> Option<usize> {
        let policy = (self.name == self.base.chain).then_some(&self.base.policy);
        let (mut rules, mut seen) = (self.others.iter().copied().chain(policy), BTreeSet::new());
        let passed = |rule: &&Rule| rule.action != Action::Accept || !certain(rule);
        let drops = |rule: &Rule| rule.action == Action::Drop;
        let first = rules.clone().take_while(passed).find(|rule| {
            let returns = matches!(rule.action, Action::Return | Action::Goto(_));
            returns && policy.is_some_and(drops) && relevant(rule)
                || self.reached(&[rule], relevant, &mut seen).into_iter().any(drops)
        })?;
        // The rules of one verdict map have one handle, and nothing fits between them.
        rules.position(|rule| rule.handle == first.handle)
    }

    /// Returns the relevant rules among these and in the chains that they lead to, except the chains in `seen`.
    fn reached(
        &self,
        rules: &[&'r Rule],
        relevant: Filter<'_>,
        seen: &mut BTreeSet<&'r str>,
    ) -> Vec<&'r Rule> {
        let (mut open, mut reached) = (rules.to_vec(), Vec::new());
        while let Some(rule) = open.pop() {
            if relevant(rule) {
                let next =
                    rule.target().filter(|to| *to != OWN && !is_dockers(to) && seen.insert(to));
                open.extend(next.into_iter().flat_map(|next| self.table.rules(next)));
                reached.push(rule);
            }
        }
        reached
    }

    /// Returns the commands that delete the exceptions that are useless, and add those that are missing.
    fn edit(&self, mut missing: Vec<Wanted>) -> Option<Edit> {
        let (table, name) = (self.table, self.name);
        let chain = format!("{} {} {name}", table.family, table.name);
        let (mut commands, mut kept) = (Vec::new(), Vec::new());
        for (rule, text, place) in &self.own {
            let works = |(wanted, places, _): &Wanted| wanted == text && places.contains(place);
            match missing.iter().position(works) {
                Some(at) => kept.push((missing.remove(at).0, *place)),
                None if table.back_end == BackEnd::Nft => {
                    commands.push(format!("delete rule {chain} handle {}", rule.handle));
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
    let resolver = resolver.zip(traffic.resolver).map(|(option, ip)| format!("{option} {ip}/32"));
    links.iter().map(ToString::to_string).chain(resolver).collect()
}

/// Returns the conditions of the exceptions for the node's own DNS queries and their replies.
fn for_resolver(hook: Hook, traffic: &Traffic) -> Vec<String> {
    let Some(ip) = traffic.resolver else { return Vec::new() };
    let options: &[&str] = match hook {
        // Incoming packets get no exception by their source, which other hosts can forge.
        Hook::Prerouting | Hook::Input => &["-d"],
        Hook::Output => &["-s", "-d"],
        Hook::Ingress | Hook::Forward => &[],
    };
    options.iter().map(|option| format!("{option} {ip}/32")).collect()
}

/// Returns the conditions of a rule that matches only links, or only one prefix.
fn conditions(rule: &Rule) -> Option<String> {
    let prefixes = |option, set: &Clients| {
        set.prefixes().iter().map(|one| format!("{option} {one}")).collect()
    };
    let source = rule.source.is_partial().then(|| Some(prefixes("-s", &rule.source)));
    let tests = rule.tests.iter().map(|test| match test {
        Test::LinkOut(names) => Some(links("-o", names)),
        Test::Destination(set) => Some(prefixes("-d", set)),
        _ => links_in(test),
    });
    let single = |texts: Option<Vec<String>>| texts.filter(|all| all.len() == 1)?.pop();
    let all: BTreeSet<String> = tests.chain(source).map(single).collect::<Option<_>>()?;
    let is_plain =
        all.iter().all(|text| text.contains("-i ") || text.contains("-o ")) || all.len() == 1;
    is_plain.then(|| Vec::from_iter(all).join(" "))
}

/// Returns a condition for each link on which a test lets packets arrive.
fn links_in(test: &Test) -> Option<Vec<String>> {
    match test {
        Test::LinkIn(names) => Some(links("-i", names)),
        Test::Not(test) => match &**test {
            Test::LinkIn(names) if names.len() == 1 => Some(links("! -i", names)),
            _ => None,
        },
        _ => None,
    }
}

fn links(option: &str, names: &[String]) -> Vec<String> {
    names.iter().map(|name| format!("{option} {}", name.replace('*', "+"))).collect()
}

/// Translates the conditions of an exception to a rule of `nft`.
fn as_nft(conditions: &str) -> String {
    let conditions = conditions.replace("! -i ", "!i ");
    let words = conditions.split(' ').map(|word| match word {
        "-i" => "iifname ".to_owned(),
        "!i" => "iifname != ".to_owned(),
        "-o" => "oifname ".to_owned(),
        "-s" => "ip saddr ".to_owned(),
        "-d" => "ip daddr ".to_owned(),
        address if address.contains('/') => format!("{address} "),
        link => format!("\"{}\" ", link.replace('+', "*")),
    });
    words.collect::<String>() + "counter accept"
}
