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
    /// The ports for which the rules were created, and the chains that they lead to, by the program of their back end.
    made: (BTreeSet<Port>, BTreeMap<&'static str, Vec<String>>),
}

impl UserChain {
    /// Sends the packets of exactly these ports through the chain. Restores it if the reading lacks it.
    ///
    /// # Errors
    /// The packets of any port may miss the chain.
    pub fn install(&mut self, ports: &BTreeSet<Port>, reading: &Reading) -> Result<(), Error> {
        let back_ends = reading.iptables().filter(|_| !ports.is_empty());
        let wanted =
            back_ends.map(|(program, _)| (program, reading.rules.chains_before_docker(program)));
        let wanted = (ports.clone(), wanted.filter(|(_, to)| !to.is_empty()).collect());
        let is_same = self.made == wanted;
        let mut done = if ports.is_empty() || !BTreeMap::is_empty(&wanted.1) {
            Ok(())
        } else {
            Err(Error::Missing("iptables".to_owned()))
        };
        for (program, rules) in reading.iptables() {
            let has = |beginning: String| rules.lines().any(|line| line.starts_with(&beginning));
            // `iptables -F` leaves the chain, and removes its rules and the jump to it.
            let is_whole = || has(format!("-A {CHAIN} ")) && has(format!("-A INPUT -j {CHAIN}"));
            done = done.and(match wanted.1.get(program) {
                Some(chains) if !is_same || !is_whole() => lead(program, ports, chains),
                None if self.made.1.contains_key(program) || has(format!(":{CHAIN} ")) => {
                    forget(program)
                }
                _ => Ok(()),
            });
        }
        match done {
            Ok(()) => self.made = wanted,
            Err(_) if is_same => {}
            // The chain may have the new ports, the old ones, or none.
            Err(_) => self.made.0.clear(),
        }
        done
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
    jump("-C").or_else(|_| jump("-I")).map(drop)
}

fn forget(iptables: &str) -> Result<(), Error> {
    let run = |args: &[&str]| run(iptables, &[&["-w", "5"], args].concat(), "");
    // Another program may have removed the jump, or the chain too.
    let _missing = run(&["-D", "INPUT", "-j", CHAIN]);
    if run(&["-S", CHAIN]).is_err() {
        return Ok(());
    }
    run(&["-F", CHAIN])?;
    run(&["-X", CHAIN]).map(drop)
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
