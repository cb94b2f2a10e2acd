//! Finds a firewall that was saved while an agent of 0.6 or earlier ran. Its chains name the links of tasks, and Linux before 6.16
//! refuses the whole file once those are gone.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The files that `nftables.service` loads on Debian, Red Hat and Alpine, and the directories that these usually include.
const FILES: [&str; 3] = ["etc/nftables.conf", "etc/sysconfig/nftables.conf", "etc/nftables.nft"];
const DIRECTORIES: [&str; 2] = ["etc/nftables", "etc/nftables.d"];

/// The verdict on each file, with the time of its last change. A file with block lists has many megabytes.
#[derive(Debug, Default)]
pub(crate) struct SavedRulesets(BTreeMap<PathBuf, (SystemTime, bool)>);

impl SavedRulesets {
    /// Returns the files that may not load, as the node names them. Skips those that the agent cannot read.
    pub(crate) fn outdated(&mut self, root: &Path) -> Vec<PathBuf> {
        let included = DIRECTORIES.iter().filter_map(|name| fs::read_dir(root.join(name)).ok());
        let included = included.flatten().flatten().map(|entry| entry.path());
        let files = FILES.iter().map(|name| root.join(name)).chain(included);

        let verdicts = files.filter_map(|file| {
            let changed =
                fs::metadata(&file).ok().filter(fs::Metadata::is_file)?.modified().ok()?;
            let known = self.0.get(&file).filter(|(time, _)| *time == changed);
            let is_outdated = known.map_or_else(|| names_task_link(&file), |(_, verdict)| *verdict);
            Some((file, (changed, is_outdated)))
        });
        self.0 = verdicts.collect();

        let outdated = self.0.iter().filter(|(_, (_, is_outdated))| *is_outdated);
        outdated
            .filter_map(|(file, _)| Some(Path::new("/").join(file.strip_prefix(root).ok()?)))
            .collect()
    }
}

fn names_task_link(file: &Path) -> bool {
    let lines = File::open(file).into_iter().flat_map(|file| BufReader::new(file).split(b'\n'));
    lines.map_while(Result::ok).any(|line| {
        let line = String::from_utf8_lossy(&line);
        let (rule, _comment) = line.split_once('#').unwrap_or((&line, ""));
        let devices = rule.split_once("hook ingress device").map(|(_, devices)| devices);
        devices.is_some_and(|devices| devices.contains("ptv"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_chain_on_a_tasks_link_is_outdated() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc/nftables.d")).unwrap();
        for (file, text) in [
            ("nftables.conf", "type filter hook ingress device \"eth0\" priority 0; # was ptv1\n"),
            (
                "nftables.d/a.nft",
                "\t\ttype filter hook ingress device \"ptv0a1b\" priority -300;\r\n",
            ),
            ("nftables.d/b.nft", "type filter hook ingress devices = { ptv0a1b } priority -300;"),
            ("nftables.d/c.nft", "iifname \"ptvx\" accept\n"),
        ] {
            fs::write(root.path().join("etc").join(file), text).unwrap();
        }

        let found = SavedRulesets::default().outdated(root.path());
        assert_eq!(found, ["/etc/nftables.d/a.nft", "/etc/nftables.d/b.nft"].map(PathBuf::from));
    }
}
