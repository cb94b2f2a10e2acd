//! Sends the relay's packets through `DOCKER-USER`, for rules that only the kernel can apply.
//!
//! Docker's own packets pass that chain in `FORWARD`. The relay's packets pass `INPUT`. There
//! Portolan's chain sends the packets of certain ports to Docker's chain, and to the others that
//! precede Docker's own rules, such as Tailscale's `ts-forward`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use portolan_model::Protocol;
use portolan_overlay::run_filter_program;

use super::{
    Port,
    reading::{BACK_ENDS, BackEnd, Reading, USER_CHAIN},
};

/// The rules that send the relay's packets to Docker's chain.
#[derive(Debug, Default)]
pub(super) struct DockerUser {
    /// The ports for which the rules were created, and the chains that they lead to in each back end.
    made: (BTreeSet<Port>, BTreeMap<usize, Vec<String>>),
    pub(super) problem: Option<String>,
}

impl DockerUser {
    /// Sends the packets of exactly these ports through the chain. Returns the ports for which this
    /// is certain.
    pub(super) fn install(&mut self, ports: BTreeSet<Port>, reading: &Reading) -> BTreeSet<Port> {
        let wanted = if ports.is_empty() { BTreeMap::new() } else { reading.docker_user.clone() };
        // If another program has removed the chain, the reading does not contain it.
        if self.made == (ports.clone(), wanted.clone())
            && reading.via_docker_user.iter().eq(wanted.keys())
        {
            return ports;
        }
        let mut done = if ports.is_empty() || !wanted.is_empty() {
            Ok(())
        } else {
            Err(io::Error::other("iptables is not installed"))
        };
        for (number, back_end) in BACK_ENDS.iter().enumerate() {
            if let Some(chains) = wanted.get(&number) {
                done = done.and(back_end.lead(&ports, chains));
            } else if reading.via_docker_user.contains(&number) {
                done = done.and(back_end.forget());
            }
        }
        self.problem = done.err().map(|error| {
            format!("cannot apply the rules in DOCKER-USER to packets for the relay: {error}")
        });
        if self.problem.is_some() {
            return BTreeSet::new();
        }
        self.made = (ports.clone(), wanted);
        ports
    }
}

impl BackEnd {
    fn lead(&self, ports: &BTreeSet<Port>, chains: &[String]) -> io::Result<()> {
        let [iptables, restore] = self.editors();
        let rules: String = ranges(ports)
            .iter()
            .flat_map(|range| chains.iter().map(move |chain| (range, chain)))
            .map(|((protocol, first, last), chain)| {
                format!(
                    "-A {USER_CHAIN} -p {protocol} -m {protocol} --dport {first}:{last} -j {chain}\n"
                )
            })
            .collect();
        let script = format!("*filter\n:{USER_CHAIN} - [0:0]\n{rules}COMMIT\n");
        run_filter_program(&restore, &["--noflush", "-w", "5"], &script)?;
        let jump = |action| {
            run_filter_program(&iptables, &["-w", "5", action, "INPUT", "-j", USER_CHAIN], "")
        };
        // Insert the jump before all rules that accept packets.
        jump("-C").or_else(|_| jump("-I")).map(drop)
    }

    fn forget(&self) -> io::Result<()> {
        let [iptables, _] = self.editors();
        let run = |args: &[&str]| run_filter_program(&iptables, &[&["-w", "5"], args].concat(), "");
        // Another program may have removed the jump, or the chain too.
        let _missing = run(&["-D", "INPUT", "-j", USER_CHAIN]);
        if run(&["-S", USER_CHAIN]).is_err() {
            return Ok(());
        }
        run(&["-F", USER_CHAIN])?;
        run(&["-X", USER_CHAIN]).map(drop)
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
}
