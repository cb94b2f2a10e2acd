//! Sends the relay's packets through `DOCKER-USER`, for rules that only the kernel can apply.
//!
//! Docker's own packets pass that chain in `FORWARD`. The relay's packets pass `INPUT`. There
//! Portolan's chain sends the packets of certain ports to Docker's chain, and to the others that
//! precede Docker's own rules, such as Tailscale's `ts-forward`.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::Protocol;

use crate::{Error, Reading, run::run};

/// The name of the chain.
const CHAIN: &str = "PORTOLAN";

type Port = (Protocol, u16);

/// The chain that sends the relay's packets to Docker's chain for users, in each back end of iptables that has that.
#[derive(Debug, Default)]
pub struct UserChain {
    /// The chain's contents, by the program of its back end. After a failed change they are unknown, and `None`.
    made: BTreeMap<&'static str, Option<Jumps>>,
}

/// The ports in Portolan's chain, and the chains that their packets are sent to.
#[derive(Debug, PartialEq, Eq)]
struct Jumps {
    ports: BTreeSet<Port>,
    chains: Vec<String>,
}

impl UserChain {
    /// Sends the packets of exactly these ports through the chain. Restores it if the reading lacks it.
    ///
    /// # Errors
    /// The packets of any port may miss the chain. A hang takes precedence over other errors.
    pub fn install(&mut self, ports: &BTreeSet<Port>, reading: &Reading) -> Result<(), Error> {
        let mut errors = Vec::new();
        let mut has_dockers_chain = false;
        for (program, rules) in reading.iptables() {
            let chains = reading.rules.chains_before_docker(program);
            has_dockers_chain |= !chains.is_empty();
            let wanted = Jumps { ports: ports.clone(), chains };
            errors.extend(self.install_in(program, rules, wanted).err());
        }

        if !ports.is_empty() && !has_dockers_chain {
            errors.insert(0, Error::Missing("iptables".to_owned()));
        }
        errors.sort_by_key(|error| !matches!(error, Error::Hung(_)));
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Updates the chain in one back end, which lists `rules`. A needless write would change the ruleset, and so start
    /// another attempt while a second back end keeps failing.
    fn install_in(
        &mut self,
        program: &'static str,
        rules: &str,
        wanted: Jumps,
    ) -> Result<(), Error> {
        let has = |beginning: String| rules.lines().any(|line| line.starts_with(&beginning));
        if wanted.ports.is_empty() || wanted.chains.is_empty() {
            if self.made.contains_key(program) || has(format!(":{CHAIN} ")) {
                self.made.insert(program, None);
                forget(program)?;
                self.made.remove(program);
            }
            return Ok(());
        }

        // `iptables -F` leaves the chain, and removes its rules and the jump to it.
        let is_whole = has(format!("-A {CHAIN} ")) && has(format!("-A INPUT -j {CHAIN}"));
        let made = self.made.entry(program).or_default();
        if !is_whole || made.as_ref() != Some(&wanted) {
            *made = None;
            lead(program, &wanted.ports, &wanted.chains)?;
            *made = Some(wanted);
        }
        Ok(())
    }

    /// Returns the ports whose packets already pass all chains before Docker's own, whichever agent has led them there.
    pub fn ports_in(reading: &Reading) -> BTreeSet<Port> {
        let each = reading.iptables().flat_map(|(program, rules)| {
            let chains = reading.rules.chains_before_docker(program);
            chains.into_iter().map(|chain| led_ports(rules, &chain))
        });
        each.reduce(|all, ports| &all & &ports).unwrap_or_default()
    }
}

/// Returns the ports that the output of `iptables-save` leads from `INPUT` to another chain.
fn led_ports(rules: &str, to: &str) -> BTreeSet<Port> {
    if !rules.lines().any(|line| line == format!("-A INPUT -j {CHAIN}")) {
        return BTreeSet::new();
    }
    let ranges = rules.lines().filter_map(|line| {
        let words: Vec<&str> = line.split(' ').collect();
        let ["-A", CHAIN, "-p", protocol, "-m", _, "--dport", range, "-j", chain] = words[..]
        else {
            return None;
        };
        let protocol = if protocol == "tcp" { Protocol::Tcp } else { Protocol::Udp };
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        let ports = first.parse::<u16>().ok()?..=last.parse().ok()?;
        (chain == to).then(|| ports.map(move |port| (protocol, port)))
    });
    ranges.flatten().collect()
}

fn lead(iptables: &str, ports: &BTreeSet<Port>, chains: &[String]) -> Result<(), Error> {
    let rules: String = ranges(ports)
        .iter()
        .flat_map(|range| chains.iter().map(move |chain| (range, chain)))
        .map(|((protocol, first, last), chain)| {
            format!("-A {CHAIN} -p {protocol} -m {protocol} --dport {first}:{last} -j {chain}\n")
        })
        .collect();
    let script = format!("*filter\n:{CHAIN} - [0:0]\n{rules}COMMIT\n");
    run(&format!("{iptables}-restore"), &["--noflush", "-w", "5"], &script)?;
    let jump = |action| run(iptables, &["-w", "5", action, "INPUT", "-j", CHAIN], "");
    // Insert the jump before all rules that accept packets.
    if !is_found(jump("-C"))? {
        jump("-I")?;
    }
    Ok(())
}

fn forget(iptables: &str) -> Result<(), Error> {
    let run = |args: &[&str]| run(iptables, &[&["-w", "5"], args].concat(), "");
    // Another program may have removed the jump, or the chain too.
    if !is_found(run(&["-S", CHAIN]))? {
        return Ok(());
    }
    is_found(run(&["-D", "INPUT", "-j", CHAIN]))?;
    run(&["-F", CHAIN])?;
    run(&["-X", CHAIN]).map(drop)
}

/// Returns false if `iptables` has not found a rule or a chain. It then exits with 1.
fn is_found(result: Result<String, Error>) -> Result<bool, Error> {
    match result {
        Err(Error::Failed { status, .. }) if status.code() == Some(1) => Ok(false),
        result => result.map(|_| true),
    }
}

/// Combines consecutive ports.
fn ranges(ports: &BTreeSet<Port>) -> Vec<(Protocol, u16, u16)> {
    let mut ranges: Vec<(_, u16, u16)> = Vec::new();
    for &(protocol, port) in ports {
        match ranges.last_mut() {
            Some((of, _, last)) if *of == protocol && last.checked_add(1) == Some(port) => {
                *last = port;
            }
            _ => ranges.push((protocol, port, port)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_that_follow_one_another_are_one_rule() {
        use Protocol::{Tcp, Udp};
        let ports = [(Tcp, 80), (Tcp, 81), (Tcp, 82), (Tcp, 90), (Udp, 91), (Udp, 65_535)];
        let expected = [(Tcp, 80, 82), (Tcp, 90, 90), (Udp, 91, 91), (Udp, 65_535, 65_535)];
        assert_eq!(ranges(&ports.into()), expected);
    }

    #[test]
    fn the_ports_of_an_earlier_agent_count_only_with_the_jump_to_its_chain() {
        use Protocol::{Tcp, Udp};
        let chain = "-A PORTOLAN -p tcp -m tcp --dport 80:81 -j DOCKER-USER\n\
                     -A PORTOLAN -p udp -m udp --dport 53 -j DOCKER-USER\n\
                     -A OTHER -p tcp -m tcp --dport 22 -j DOCKER-USER\n";
        assert_eq!(led_ports(chain, "DOCKER-USER"), [].into());
        let whole = format!("-A INPUT -j PORTOLAN\n{chain}");
        assert_eq!(led_ports(&whole, "DOCKER-USER"), [(Tcp, 80), (Tcp, 81), (Udp, 53)].into());
        assert_eq!(led_ports(&whole, "ts-forward"), [].into());
    }
}
