//! Reads the firewall rules with the programs that print them.

use std::{
    collections::BTreeMap,
    fs,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use portolan_firewall::{DockerRules, Family, Rules, Translation};

use crate::{
    Error, fingerprint, nft,
    run::{Limit, run_command},
};

/// The back ends of iptables. A node may use several at once.
const BACK_ENDS: [BackEnd; 4] = [
    BackEnd { program: "iptables-nft", family: Family::V4, legacy_tables: None },
    BackEnd { program: "ip6tables-nft", family: Family::V6, legacy_tables: None },
    BackEnd {
        program: "iptables-legacy",
        family: Family::V4,
        legacy_tables: Some("/proc/thread-self/net/ip_tables_names"),
    },
    BackEnd {
        program: "ip6tables-legacy",
        family: Family::V6,
        legacy_tables: Some("/proc/thread-self/net/ip6_tables_names"),
    },
];
pub(crate) const NFT: &str = "nft";

/// The wait between two readings because of expired elements, as a multiple of the duration of a reading.
const REST: u32 = 100;

/// A back end of iptables.
#[derive(Debug)]
struct BackEnd {
    /// The program that changes single rules. With `-save` behind it, it prints them all.
    program: &'static str,
    family: Family,
    /// The file that lists the tables of a legacy back end.
    legacy_tables: Option<&'static str>,
}

/// The node's rules at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reading {
    /// The rules of all other programs.
    pub rules: Rules,
    /// The rules that may lead to Docker Swarm's own mesh.
    pub translations: Vec<Translation>,
    /// The rules as they were printed, by the program that changes them.
    outputs: BTreeMap<&'static str, Arc<str>>,
    /// The reasons why some rules could not be read, by the same programs.
    pub(crate) errors: BTreeMap<&'static str, Error>,
    fingerprint: Option<u64>,
    /// The time at which the rules have to be read again although their fingerprint is the same. For example, the ban
    /// of a client may expire, which the kernel does not count as a change.
    expires: Option<Instant>,
}

impl Reading {
    /// Returns the reasons why some rules are not known, worded for the user.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.errors.values().map(|error| format!(
            "cannot read the node's firewall rules, so published ports may be open even if a rule closes them: {error}"
        ))
    }

    /// Returns what Docker has written with its iptables back end.
    pub fn docker_in_iptables(&self) -> DockerRules {
        DockerRules::in_iptables(&self.rules, self.iptables().map(|(_, output)| output))
    }

    /// Returns what Docker has written with its nftables back end.
    pub fn docker_in_nftables(&self) -> DockerRules {
        DockerRules::in_nft(&self.rules, self.outputs.get(NFT).map_or("", |output| output))
    }

    /// Returns the output of each back end of iptables, with the program that changes its rules.
    pub(crate) fn iptables(&self) -> impl Iterator<Item = (&'static str, &str)> {
        BACK_ENDS.iter().filter_map(|it| Some((it.program, &**self.outputs.get(it.program)?)))
    }

    /// Returns true if the rules of the calling thread's network namespace may differ from these.
    pub(super) fn is_outdated(&self) -> bool {
        // A program that is not installed does not appear soon.
        self.errors.values().any(|error| !matches!(error, Error::Missing(_)))
            || self.fingerprint.is_none()
            || self.fingerprint != fingerprint().ok()
            || self.expires.is_some_and(|at| at <= Instant::now())
    }

    /// Reads the rules without the elements of named sets. `before` is the last such reading.
    pub(super) fn of_chains(before: Option<&Self>, limit: Limit) -> Self {
        let (begun, at_first) = (Instant::now(), fingerprint().ok());
        let mut reading = Self { fingerprint: at_first, ..Self::default() };
        // The legacy programs would load their kernel modules, which would start to filter.
        for back_end in BACK_ENDS.iter().filter(|it| it.legacy_tables.is_none() || it.has_tables())
        {
            let save = format!("{}-save", back_end.program);
            match run_command(&save, &mut Command::new(&save), "", limit) {
                // Without this program, `nft` shows the same rules with fewer details.
                Err(Error::Missing(_)) if back_end.legacy_tables.is_none() => {}
                output => reading.note(back_end.program, output),
            }
        }
        reading.note(NFT, nft::run(&["-j", "-t", "list", "ruleset"], "", limit));
        // Rules of legacy iptables that change during a reading, and then change back, have their old fingerprint again. So a
        // reading counts only if the rules stood still since the previous one.
        if BACK_ENDS.iter().any(BackEnd::has_tables)
            && (before.is_none_or(|last| last.fingerprint != at_first)
                || fingerprint().ok() != at_first)
        {
            reading.expires = Some(begun);
        }
        reading.parsed(true)
    }

    /// Adds the elements of named sets. If a program has failed, adds what it printed for the reading `before`, so that a
    /// failure opens no port that a rule has closed.
    pub(super) fn completed(self: Arc<Self>, before: Option<&Self>, limit: Limit) -> Arc<Self> {
        if self.errors.is_empty() && !self.rules.has_named_sets() {
            return self;
        }
        let mut reading = Arc::unwrap_or_clone(self);
        if reading.rules.has_named_sets() {
            let begun = Instant::now();
            let terse = reading.outputs.get(NFT).map_or("", |it| it);
            let output = nft::list_with_elements(terse, limit);
            let expiry = output.as_deref().ok().and_then(first_expiry);
            let expiry = expiry.map(|after| Instant::now() + after.max(begun.elapsed() * REST));
            reading.expires = reading.expires.or(expiry);
            reading.note(NFT, output);
        }
        for program in reading.errors.keys() {
            let last = before.and_then(|before| before.outputs.get(program));
            reading.outputs.extend(last.map(|output| (*program, Arc::clone(output))));
        }
        Arc::new(reading.parsed(false))
    }

    fn note(&mut self, program: &'static str, output: Result<String, Error>) {
        self.outputs.remove(program);
        match output {
            Ok(output) => drop(self.outputs.insert(program, output.into())),
            Err(error) => drop(self.errors.insert(program, error)),
        }
    }

    /// Derives the rules from the outputs.
    fn parsed(mut self, is_terse: bool) -> Self {
        (self.rules, self.translations) = (Rules::default(), Vec::new());
        for BackEnd { program, family, legacy_tables } in BACK_ENDS {
            let Some(output) = self.outputs.get(program) else { continue };
            self.translations.extend(Translation::in_iptables(output));
            let add =
                if legacy_tables.is_some() { Rules::add_legacy } else { Rules::add_iptables_nft };
            add(&mut self.rules, family, output);
        }
        if let Some(output) = self.outputs.get(NFT) {
            self.translations.extend(Translation::in_nft(output));
            let add = if is_terse { Rules::add_terse_nft } else { Rules::add_nft };
            if let Err(error) = add(&mut self.rules, output) {
                self.errors
                    .insert(NFT, Error::Other(format!("nft returned invalid JSON: {error}")));
            }
        }
        self
    }
}

impl BackEnd {
    /// Returns true if this is a legacy back end, and it has tables.
    fn has_tables(&self) -> bool {
        let names = self.legacy_tables.map(fs::read_to_string);
        names.is_some_and(|names| names.is_ok_and(|names| !names.trim().is_empty()))
    }
}

/// Returns the time until the first element in the output of `nft -j` expires. Ignores dynamic sets and the agent's own,
/// to which packets add elements all the time.
fn first_expiry(output: &str) -> Option<Duration> {
    let sets = output.split("\"set\": {").filter_map(|set| set.split_once("\"elem\":"));
    let sets = sets.filter(|(head, _)| {
        !head.contains("\"dynamic\"") && !head.contains("\"table\": \"portolan_")
    });
    let elements = sets.flat_map(|(_, elements)| elements.split("\"expires\":").skip(1));
    let seconds = elements.filter_map(|rest| {
        let number = rest.trim_start().split(|c: char| !c.is_ascii_digit()).next()?;
        number.parse().ok()
    });
    // The kernel removes the element a moment later.
    seconds.min().map(|seconds: u64| Duration::from_secs(seconds + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_ban_that_ends_is_found() {
        let set = |table: &str, expires: u32| {
            format!(
                r#"{{"set": {{"family": "inet", "name": "portolan_bans", "table": "{table}", "flags": ["timeout"],
                "elem": [{{"elem": {{"val": "192.0.2.1", "timeout": 3600, "expires": {expires}}}}}]}}}}"#
            )
        };
        let sets = [set("f", 90), set("g", 7), set("portolan_overlay", 1)].join(", ");
        assert_eq!(first_expiry(&sets), Some(Duration::from_secs(8)));
        assert_eq!(first_expiry(&set("portolan_overlay", 1)), None);
    }

    #[test]
    fn a_program_that_fails_leaves_its_last_rules_in_force_and_is_asked_again() {
        let read = |output, before: Option<&Reading>| {
            let mut reading = Reading::default();
            reading.note("iptables-nft", output);
            Arc::new(reading.parsed(true)).completed(before, Limit::Usual)
        };
        let fails = || Err(Error::Hung("iptables-nft-save".into()));
        let first = read(Ok("*filter\n:INPUT DROP [0:0]\nCOMMIT\n".into()), None);
        assert!(first.rules != Rules::default() && first.problems().count() == 0);
        let second = read(fails(), Some(&first));
        assert!(second.rules == first.rules && second.problems().count() == 1);
        assert!(Reading { fingerprint: fingerprint().ok(), ..(*second).clone() }.is_outdated());
        assert_eq!(read(fails(), Some(&second)).rules, first.rules);
        assert_eq!(read(fails(), None).rules, Rules::default());
    }
}
