//! Reads from a script which chains and sets it fills.

use std::collections::{BTreeMap, BTreeSet};

/// The least that a script leaves in each table, by names such as `inet portolan_gate`.
pub(super) type Outline<'a> = BTreeMap<String, TableOutline<'a>>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TableOutline<'a> {
    /// The number of rules in each chain.
    pub chains: BTreeMap<&'a str, usize>,
    /// The chains that lose their earlier rules.
    pub flushed: BTreeSet<&'a str>,
    /// The elements of each set or map that no packet changes.
    pub sets: BTreeMap<&'a str, Vec<&'a str>>,
}

/// Understands only the forms that Portolan's scripts use. These flush a chain or a set before they fill it.
pub(super) fn of(script: &str) -> Outline<'_> {
    let mut tables = Outline::new();
    let mut block = String::new();
    let mut lines =
        script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    while let Some(line) = lines.next() {
        match line.splitn(6, ' ').collect::<Vec<_>>()[..] {
            ["table", family, name, "{"] | ["add", "table", family, name] => {
                block = format!("{family} {name}");
                tables.entry(block.clone()).or_default();
            }
            ["delete", "table", family, name] => drop(tables.remove(&format!("{family} {name}"))),
            ["chain", chain, ..] => {
                let rules =
                    tables.entry(block.clone()).or_default().chains.entry(chain).or_default();
                if line.ends_with('{') {
                    let body = lines.by_ref().take_while(|line| *line != "}");
                    *rules += body.filter(|line| !line.starts_with("type ")).count();
                }
            }
            ["set" | "map", set, ..] => {
                if let Some((declaration, list)) = line.split_once("elements = ")
                    && !declaration.contains("dynamic")
                {
                    tables.entry(block.clone()).or_default().add_elements(set, list);
                }
            }
            [verb @ ("add" | "delete" | "flush"), kind, family, name, object, ref rest @ ..] => {
                let table = tables.entry(format!("{family} {name}")).or_default();
                match (verb, kind, rest) {
                    ("add", "chain", _) => _ = table.chains.entry(object).or_default(),
                    ("delete", "chain", _) => _ = table.chains.remove(object),
                    ("flush", "chain", _) => _ = table.flushed.insert(object),
                    ("add", "rule", _) => *table.chains.entry(object).or_default() += 1,
                    ("add", "element", [list]) => table.add_elements(object, list),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    tables
}

impl<'a> TableOutline<'a> {
    fn add_elements(&mut self, set: &'a str, list: &'a str) {
        let elements = list.trim_matches(['{', '}', ' ']).split(',').map(str::trim_ascii_start);
        self.sets.entry(set).or_default().extend(elements);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_blocks_are_counted() {
        let script = "add table ip old\ndelete table ip old\nadd table ip t
            add set ip t asked {\ntype ipv4_addr . inet_service\n}
            flush chain ip t input
            add chain ip t gone\ndelete chain ip t gone
            add element ip t hosts { 192.0.2.1, 192.0.2.2 timeout 3s }
            table ip t {
                set lease { typeof meta pkttype; flags dynamic; elements = { host } }
                map ports { typeof tcp dport : tcp dport; elements = { 1 : 2 } }
                chain idle { }
                chain input {
                    type filter hook input priority 0
                    # A comment.

                    add @asked { ip saddr . th sport }
                }
            }
            add rule ip t input drop";
        let table = TableOutline {
            flushed: ["input"].into(),
            chains: [("idle", 0), ("input", 2)].into(),
            sets: [("hosts", vec!["192.0.2.1", "192.0.2.2 timeout 3s"]), ("ports", vec!["1 : 2"])]
                .into(),
        };
        assert_eq!(of(script), [("ip t".to_owned(), table)].into());
    }
}
