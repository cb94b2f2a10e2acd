//! The same exceptions in the chains of legacy iptables, which `nft` does not show. Debian and WSL users choose it with
//! `update-alternatives`.

use std::{fs, io, net::Ipv4Addr};

use ipnetwork::Ipv4Network;

use super::{
    chains::{Chain, Hook, Rule, Ruleset},
    change,
};
use crate::nft;

/// Returns true if legacy iptables filters packets here. Its program would otherwise load the kernel's modules, which
/// would start to filter.
fn is_used() -> bool {
    let tables = fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    tables.is_ok_and(|tables| tables.lines().any(|table| table != "nat"))
}

/// Adds the exceptions to chains that drop packets of these ranges, and removes them from others. Without ranges, only
/// removes them.
///
/// # Errors
/// Returns the first error. The other chains are changed nevertheless.
pub(super) fn replace(
    resolver: Option<Ipv4Addr>,
    ranges: Option<&[Ipv4Network]>,
) -> io::Result<()> {
    if !is_used() {
        return Ok(());
    }
    let ruleset = Ruleset::new(chains(&nft::run("iptables-legacy-save", &[], "")?));
    let mut done = Ok(());
    for (chain, hook) in ruleset.hooked() {
        let closed_at = ranges.and_then(|ranges| ruleset.closed_at(chain, ranges));
        let change = change(chain, hook, resolver, closed_at);
        let own = chain.rules.iter().filter(|rule| change.deleted.contains(&rule.handle));
        let deleted = own.map(|rule| ("-D", rule.text.trim_end_matches(" accept")));
        for (action, matched) in deleted.chain(change.added.iter().map(|one| ("-I", one.as_str())))
        {
            let table = chain.table.trim_start_matches("ip ");
            let matched = as_iptables(matched);
            // Another program, such as Docker, may hold the lock.
            let args =
                ["-w", "5", "-t", table, action, &chain.name].into_iter().chain(matched.split(' '));
            let args: Vec<&str> = args.chain(["-j", "ACCEPT"]).collect();
            done = done.and(nft::run("iptables-legacy", &args, "").map(drop));
        }
    }
    done
}

/// Parses the output of `iptables-legacy-save`. Rules become what `nft` would list, with their numbers as handles.
fn chains(saved: &str) -> Vec<Chain> {
    let (mut table, mut chains) = (String::new(), Vec::<Chain>::new());
    for line in saved.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = format!("ip {name}");
        } else if let Some((name, policy)) =
            line.strip_prefix(':').and_then(|of| of.split_once(' '))
        {
            let mut chain = Chain::new(&table, name);
            // Only the kernel's own chains have a policy.
            if !policy.starts_with('-') {
                chain.hook = Hook::called(&name.to_lowercase());
            }
            chain.drops = policy.starts_with("DROP");
            chains.push(chain);
        } else if let Some((name, rule)) =
            line.strip_prefix("-A ").and_then(|of| of.split_once(' '))
        {
            let chain = chains.iter_mut().find(|chain| chain.table == table && chain.name == name);
            if let Some(Chain { rules, .. }) = chain {
                rules.push(Rule { text: as_nft(rule), handle: rules.len() as u64 });
            }
        }
    }
    // The chains of `nat` only translate addresses.
    chains.retain(|chain| chain.table != "ip nat");
    chains
}

/// Translates a rule. Conditions that [`Ruleset::closed_at`] does not know stay as they are.
fn as_nft(rule: &str) -> String {
    let (mut translated, mut not) = (Vec::new(), "");
    let mut words = rule.split(' ');
    while let Some(word) = words.next() {
        let mut value = || words.next().unwrap_or_default();
        match word {
            "!" => {
                not = "!= ";
                continue;
            }
            "-i" => translated.push(format!("iifname {not}\"{}\"", value().replace('+', "*"))),
            "-o" => translated.push(format!("oifname {not}\"{}\"", value().replace('+', "*"))),
            "-s" => translated.push(format!("ip saddr {not}{}", value().trim_end_matches("/32"))),
            "-d" => translated.push(format!("ip daddr {not}{}", value().trim_end_matches("/32"))),
            "-g" => translated.push(format!("goto {}", value())),
            "-j" => translated.push(match value() {
                target @ ("ACCEPT" | "DROP" | "REJECT" | "LOG") => target.to_lowercase(),
                chain => format!("jump {chain}"),
            }),
            other => translated.push(other.to_owned()),
        }
        not = "";
    }
    translated.join(" ")
}

/// Translates what an exception matches.
fn as_iptables(matched: &str) -> String {
    let words = matched.split(' ').filter(|word| *word != "ip").map(|word| match word {
        "iifname" => "-i".to_owned(),
        "oifname" => "-o".to_owned(),
        "saddr" => "-s".to_owned(),
        "daddr" => "-d".to_owned(),
        value => value.trim_matches('"').replace('*', "+"),
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_rules_are_translated() {
        let saved = "*nat
:OUTPUT ACCEPT [0:0]
COMMIT
*filter
:INPUT DROP [0:0]
:FORWARD ACCEPT [0:0]
:DOCKER-USER - [0:0]
:deep - [0:0]
-A INPUT -d 169.254.77.53/32 -j ACCEPT
-A INPUT -p tcp -m tcp --dport 22 -j ACCEPT
-A FORWARD -i ptbr+ -o ptvx+ -j ACCEPT
-A FORWARD ! -i eth0 -g deep
-A deep -s 10.0.0.0/8 -j REJECT --reject-with icmp-port-unreachable
COMMIT
";
        let ruleset = Ruleset::new(chains(saved));
        let ranges = ["10.224.0.0/16".parse().unwrap()];
        let found: Vec<_> = ruleset.hooked().collect();
        let places = found.iter().map(|(chain, _)| ruleset.closed_at(chain, &ranges));
        assert_eq!(places.collect::<Vec<_>>(), [Some(2), Some(1), None]);
        assert_eq!(found[0].0.rules[0].text, "ip daddr 169.254.77.53 accept");
        let own = &found[1].0.rules[0].text;
        assert_eq!(own, r#"iifname "ptbr*" oifname "ptvx*" accept"#);
        assert_eq!(as_iptables(own.trim_end_matches(" accept")), "-i ptbr+ -o ptvx+");
    }
}
