//! Reads the firewall rules with the programs that print them.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_firewall::{Family, Rules};
use portolan_overlay::{filter_fingerprint, run_filter_program_within};

use crate::agent::kernel::swarm_mesh::{self, Translation};

/// The agent's table of nftables, which restricts the clients of Docker's ports.
pub(super) const PORTS_TABLE: &str = "portolan_docker";
/// The agent's tables that lead clients to the relay at the ports of a Swarm's services.
pub(super) const DETOURS_TABLE: &str = "portolan_swarm";
/// The agent's chain in iptables, which sends packets to `DOCKER-USER`.
pub(super) const USER_CHAIN: &str = "PORTOLAN";
/// The back ends of iptables, with the programs that print their rules. A node may use several at
/// once.
pub(super) const BACK_ENDS: [BackEnd; 4] = [
    BackEnd {
        program: "iptables-nft-save",
        family: Family::V4,
        add: Rules::add_iptables_nft,
        tables: None,
    },
    BackEnd {
        program: "ip6tables-nft-save",
        family: Family::V6,
        add: Rules::add_iptables_nft,
        tables: None,
    },
    BackEnd {
        program: "iptables-legacy-save",
        family: Family::V4,
        add: Rules::add_legacy,
        tables: Some("/proc/thread-self/net/ip_tables_names"),
    },
    BackEnd {
        program: "ip6tables-legacy-save",
        family: Family::V6,
        add: Rules::add_legacy,
        tables: Some("/proc/thread-self/net/ip6_tables_names"),
    },
];
/// A back end of iptables.
#[derive(Debug)]
pub(super) struct BackEnd {
    /// The program that prints the rules.
    program: &'static str,
    family: Family,
    add: fn(&mut Rules, Family, &str),
    /// A file that lists the back end's tables, or `None` if it always has tables.
    tables: Option<&'static str>,
}

/// The time that a program has to print the rules. Sets with millions of addresses take minutes.
const TIMEOUT: Duration = Duration::from_mins(5);
/// The same time in the first reading, for which the planes wait.
const FIRST_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait between two readings because of expired elements, as a multiple of the duration of a reading.
const REST: u32 = 100;

/// The rules as they were last read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) rules: Rules,
    /// The reasons why some rules could not be read.
    pub(super) problems: Vec<String>,
    /// The last output of each program.
    outputs: BTreeMap<&'static str, Arc<str>>,
    /// The chains that forwarded packets pass before Docker's own, by the index of their back end in [`BACK_ENDS`].
    pub(super) docker_user: BTreeMap<usize, Vec<String>>,
    /// The back ends that send the relay's packets to these chains.
    pub(super) via_docker_user: Vec<usize>,
    /// The rules that may lead to Docker Swarm's own mesh.
    pub(super) translations: Vec<Translation>,
    /// The number of tables with the name [`DETOURS_TABLE`].
    pub(super) detours: usize,
    /// True if the table with the clients of Docker's ports exists.
    pub(super) lists: bool,
    fingerprint: Option<u64>,
    /// The time at which the rules have to be read again although their fingerprint is the same. For example, the ban
    /// of a client may expire, which the kernel does not count as a change.
    expires: Option<Instant>,
}

impl BackEnd {
    /// Returns the program that changes single rules, and the one that changes many at once.
    pub(super) fn editors(&self) -> [String; 2] {
        let name = self.program.trim_end_matches("-save");
        [name.to_owned(), format!("{name}-restore")]
    }
}

impl Reading {
    /// Returns true if the rules of the calling thread's network namespace may differ from these.
    pub(super) fn is_outdated(&self) -> bool {
        self.fingerprint.is_none()
            || self.fingerprint != filter_fingerprint().ok()
            || self.expires.is_some_and(|at| at <= Instant::now())
    }

    /// Reads the rules of the calling thread's network namespace. `before` is the last reading.
    pub(super) fn new(before: Option<&Self>) -> Self {
        let begun = Instant::now();
        let fingerprint = filter_fingerprint().ok();
        let mut reading = Self { fingerprint, ..Self::default() };
        for (number, back_end) in BACK_ENDS.iter().enumerate() {
            // The legacy programs would load their kernel modules, which would start to filter.
            if back_end.tables.is_some() && !back_end.has_legacy_tables() {
                continue;
            }
            // Without this program, `nft` shows the same rules with fewer details.
            let optional = back_end.tables.is_none();
            let Some(output) = reading.output(back_end.program, &[], optional, before) else {
                continue;
            };
            reading.translations.extend(swarm_mesh::in_iptables(&output));
            (back_end.add)(&mut reading.rules, back_end.family, &output);
            let chains = reading.rules.chains_before_docker(&back_end.editors()[0]);
            if !chains.is_empty() {
                reading.docker_user.insert(number, chains);
            }
            if output.contains(&format!("\n:{USER_CHAIN} ")) {
                reading.via_docker_user.push(number);
            }
        }
        if let Some(output) = reading.output("nft", &["-j", "list", "ruleset"], false, before) {
            reading.lists = output.contains(PORTS_TABLE);
            reading.detours = output.matches(&format!("\"name\": \"{DETOURS_TABLE}\"")).count();
            reading.translations.extend(swarm_mesh::in_nft(&output));
            reading.expires = first_expiry(&output)
                .map(|after| Instant::now() + after.max(begun.elapsed() * REST));
            if let Err(error) = reading.rules.add_nft(&output) {
                reading.problems.push(unread("nft", &error.into()));
            }
        }
        // Rules of legacy iptables that change during a reading, and then change back, have their old fingerprint again. So a
        // reading counts only if the rules stood still since the previous one.
        if BACK_ENDS.iter().any(BackEnd::has_legacy_tables)
            && (before.is_none_or(|last| last.fingerprint != fingerprint)
                || filter_fingerprint().ok() != fingerprint)
        {
            reading.expires = Some(begun);
        }
        reading
    }

    /// Returns the rules that a program prints. If it fails, returns what it printed last, so that a
    /// failure opens no port that a rule has closed.
    fn output(
        &mut self,
        program: &'static str,
        args: &[&str],
        optional: bool,
        before: Option<&Self>,
    ) -> Option<Arc<str>> {
        let timeout = if before.is_some() { TIMEOUT } else { FIRST_TIMEOUT };
        let output = match run_filter_program_within(program, args, "", timeout) {
            Ok(output) => Arc::from(output),
            Err(error) if optional && error.kind() == ErrorKind::NotFound => return None,
            Err(error) => {
                self.problems.push(unread(program, &error));
                // Try again soon, unless the program is not installed.
                if error.kind() != ErrorKind::NotFound {
                    self.fingerprint = None;
                }
                Arc::clone(before?.outputs.get(program)?)
            }
        };
        self.outputs.insert(program, Arc::clone(&output));
        Some(output)
    }
}

impl BackEnd {
    fn has_legacy_tables(&self) -> bool {
        let names = self.tables.map(fs::read_to_string);
        names.is_some_and(|names| names.is_ok_and(|names| !names.trim().is_empty()))
    }
}

/// Returns the time until the first element in the output of `nft -j` expires. Ignores dynamic sets and the agent's own,
/// to which packets add elements all the time.
fn first_expiry(output: &str) -> Option<Duration> {
    let sets = output.split("\"set\": {").filter_map(|set| set.split_once("\"elem\":"));
    let sets =
        sets.filter(|(head, _)| !head.contains("\"dynamic\"") && !head.contains("\"portolan_"));
    let elements = sets.flat_map(|(_, elements)| elements.split("\"expires\":").skip(1));
    let seconds = elements.filter_map(|rest| {
        let number = rest.trim_start().split(|c: char| !c.is_ascii_digit()).next()?;
        number.parse().ok()
    });
    // The kernel removes the element a moment later.
    seconds.min().map(|seconds: u64| Duration::from_secs(seconds + 1))
}

fn unread(program: &str, error: &io::Error) -> String {
    format!(
        "cannot read the rules of the node's firewall, so published ports may be open although a rule closes them: {program}: {error}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_ban_that_ends_is_found() {
        let set = |table: &str, expires: u32| {
            format!(
                r#"{{"set": {{"family": "inet", "name": "s", "table": "{table}", "flags": ["timeout"],
                "elem": [{{"elem": {{"val": "192.0.2.1", "timeout": 3600, "expires": {expires}}}}}]}}}}"#
            )
        };
        let sets = [set("f", 90), set("g", 7), set("portolan_overlay", 1)].join(", ");
        assert_eq!(first_expiry(&sets), Some(Duration::from_secs(8)));
        assert_eq!(first_expiry(&set("portolan_overlay", 1)), None);
    }

    #[test]
    fn a_program_that_fails_leaves_its_last_rules_in_force_and_is_asked_again() {
        let new = || Reading { fingerprint: Some(1), ..Reading::default() };
        let mut first = new();
        let rules = first.output("echo", &["rules"], false, None).unwrap();
        assert_eq!(&*rules, "rules\n");
        assert!(first.problems.is_empty() && first.fingerprint.is_some());
        // `false` stands for the same program, which fails now.
        first.outputs.insert("false", rules);
        let mut second = new();
        assert_eq!(second.output("false", &[], false, Some(&first)).as_deref(), Some("rules\n"));
        assert_eq!((second.problems.len(), &second.fingerprint), (1, &None));
        assert_eq!(new().output("false", &[], false, Some(&second)).as_deref(), Some("rules\n"));
        assert_eq!(new().output("false", &[], false, None), None);
    }
}
