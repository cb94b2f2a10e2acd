//! Parses the output of `iptables-save` (iptables-extensions(8)).

use crate::{
    BackEnd, Clients, Family,
    rule::{Action, Base, Field, Hook, Rule, Table, Test, constant},
};

/// The modules that mean nothing but their options, and whose options [`condition`] knows.
const MODULES: &str = "tcp udp multiport conntrack state addrtype iprange tcpmss pkttype comment";
/// The targets that change nothing which a condition of this crate checks.
const HARMLESS: &str = "LOG NFLOG ULOG MARK CONNMARK CONNSECMARK SECMARK SET TRACE TCPMSS TCPOPTSTRIP CT AUDIT \
                        CLASSIFY DSCP TOS TTL HL RATEEST LED TEE CHECKSUM IDLETIMER";

/// Returns the tables of one output.
pub(crate) fn tables(back_end: BackEnd, family: Family, output: &str) -> Vec<Table> {
    let mut tables: Vec<Table> = Vec::new();
    for line in output.lines() {
        if let Some(name) = line.strip_prefix('*') {
            tables.push(Table::new(back_end, family.word(), name));
        }
        // The table `nat` only translates addresses.
        let Some(table) = tables.last_mut().filter(|table| table.name != "nat") else { continue };
        if let Some((name, policy)) = line.strip_prefix(':').and_then(|rest| rest.split_once(' ')) {
            table.chains.entry(name.to_owned()).or_default();
            // Only the kernel's own chains have a policy.
            let hook = Hook::called(&name.to_lowercase()).filter(|_| !policy.starts_with('-'));
            let action = if policy.starts_with("DROP") { Action::Drop } else { Action::Continue };
            table.bases.extend(hook.map(|hook| Base {
                hook,
                priority: if table.name == "raw" { -300 } else { -150 },
                chain: name.to_owned(),
                tests: Vec::new(),
                policy: Rule::new(format!("-t {} -P {name} DROP", table.name), action),
            }));
        } else if let Some(text) = line.strip_prefix("-A ") {
            let rule = rule(text, family, |chain| table.chains.contains_key(chain));
            let chain = text.split(' ').next().unwrap_or_default();
            let rules = table.chains.entry(chain.to_owned()).or_default();
            rules.push(Rule { handle: rules.len() as u64 + 1, ..rule });
        }
    }
    tables
}

/// Parses a rule, which starts with the name of its chain.
fn rule(text: &str, family: Family, is_chain: impl Fn(&str) -> bool) -> Rule {
    let mut rule = Rule::new(text.to_owned(), Action::Continue);
    let words = words(text);
    let has = |option| words.contains(&option);
    let (mut not, mut is_known) = (false, true);
    let mut rest = words.iter().copied().skip(1).peekable();
    while let Some(option) = rest.next() {
        if option == "!" {
            not = true;
            continue;
        }
        // A comment without blanks has no quotes, even if it looks like an option.
        let mut value =
            || rest.next_if(|word| option == "--comment" || !word.starts_with(['-', '!']));
        let (value, second) =
            (value().unwrap_or_default(), (option == "--tcp-flags").then(value).flatten());
        match option {
            "-j" | "-g" => {
                rule.action = match value {
                    _ if option == "-g" => Action::Goto(value.to_owned()),
                    _ if is_chain(value) => Action::Jump(value.to_owned()),
                    _ if has("--notrack") => Action::Unknown,
                    _ => action(value),
                };
                // The remaining options belong to the target.
                break;
            }
            "-m" => {
                let is_by_link = has("--limit-iface-in") || has("--limit-iface-out");
                is_known = MODULES.split(' ').any(|known| known == value) && !is_by_link;
                match value {
                    // A client that gets answers sends its packets by the link that leads back to it.
                    "rpfilter" => rule.tests.push(Test::Always(!has("--invert"))),
                    "set" | "connlimit" => rule.tests.push(Test::PerFlow),
                    _ if !is_known => rule.tests.push(Test::KernelOnly),
                    _ => {}
                }
            }
            _ if !is_known => {}
            // For IPv6, an address must have all types of a list, and the node's own are `UNICAST` too.
            "--src-type" | "--dst-type"
                if family == Family::V6 && !["LOCAL", "MULTICAST"].contains(&value) =>
            {
                rule.tests.push(Test::KernelOnly);
            }
            "-s" | "--src-range" | "--ctorigsrc" => match addresses(value) {
                Some(source) => rule.limit_source(&source, not),
                None => rule.tests.push(Test::KernelOnly),
            },
            _ => {
                let test = condition(option, value, second.unwrap_or_default());
                rule.tests.push(test.unwrap_or(Test::KernelOnly).negated_if(not));
            }
        }
        not = false;
    }
    rule
}

/// Returns the action of a target that is not a chain.
pub(crate) fn action(target: &str) -> Action {
    match target {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" | "TARPIT" => Action::Drop,
        "RETURN" => Action::Return,
        _ if HARMLESS.split(' ').any(|known| known == target) => Action::Continue,
        _ => Action::Unknown,
    }
}

/// Splits a line at the blanks outside quotes. Words keep their quotes, so that none is taken for an option.
fn words(line: &str) -> Vec<&str> {
    let (mut quoted, mut escaped) = (false, false);
    let words = line.split(|letter| {
        quoted ^= letter == '"' && !escaped;
        escaped = letter == '\\' && !escaped;
        letter == ' ' && !quoted
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Returns the condition that an option stands for, or `None` if only the kernel can check it.
fn condition(option: &str, value: &str, second: &str) -> Option<Test> {
    let number = |field, word: &str| constant(field, &word.to_lowercase());
    let bits = |field, list: &str| {
        list.split(',').try_fold(0, |all, word| Some(all | number(field, word)?))
    };
    let one_of = |field| {
        let ranges = value.split(',').map(|range| {
            let (first, last) = range.split_once(':').unwrap_or((range, range));
            Some(number(field, first)?..=number(field, last)?)
        });
        Some(Test::Number(field, u32::MAX, ranges.collect::<Option<_>>()?))
    };
    let link = || {
        vec![value.strip_suffix('+').map_or_else(|| value.to_owned(), |start| format!("{start}*"))]
    };
    match option {
        "--comment" => Some(Test::Always(true)),
        "-f" => Some(Test::Always(false)),
        "-i" => Some(Test::LinkIn(link())),
        "-o" => Some(Test::LinkOut(link())),
        "-d" | "--dst-range" => addresses(value).map(Test::Destination),
        "--ctorigdst" => addresses(value).map(Test::Dialled),
        "-p" | "--ctproto" => one_of(Field::Protocol),
        "--dport" | "--dports" => one_of(Field::Port),
        "--ctorigdstport" => one_of(Field::DialledPort),
        "--ctstate" | "--state" => {
            Some(Test::any_bit(Field::StateOrNat, bits(Field::StateOrNat, value)?))
        }
        "--ctdir" => one_of(Field::Direction),
        "--tcp-flags" => {
            let set = bits(Field::TcpFlags, second)?;
            Some(Test::Number(Field::TcpFlags, bits(Field::TcpFlags, value)?, vec![set..=set]))
        }
        "--mss" => one_of(Field::SegmentSize),
        "--pkt-type" => one_of(Field::PacketType),
        "--src-type" => one_of(Field::SourceType),
        "--dst-type" => one_of(Field::DestinationType),
        _ => None,
    }
}

/// Parses an address, a prefix or a range. Returns `None` for a mask with gaps, which iptables prints as an address.
fn addresses(value: &str) -> Option<Clients> {
    match value.split_once(['-', '/']) {
        Some((first, last)) if value.contains('-') => {
            Some(Clients::range(first.parse().ok()?, last.parse().ok()?))
        }
        Some((_, length)) if length.parse::<u8>().is_err() => None,
        _ => value.parse().ok(),
    }
}
