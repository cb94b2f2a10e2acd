//! Exceptions for the overlay in the chains of other programs.
//!
//! A packet has to pass the chains of all programs, and many of these drop the overlay's packets. Docker, ufw and
//! firewalld drop what no rule accepts. Users also drop all packets from or to private addresses, because some hosting
//! companies ask for this. The overlay adds an exception for its own packets to such chains. Its own filter judges these
//! packets too, and is stricter.

use std::{fs, io};

use portolan_firewall::{Family, Rules, Traffic};

use super::nft;

/// Adds the exceptions to chains that drop this traffic, and removes them from the rest. Returns the chains that
/// refuse a change, with the error.
///
/// # Errors
/// Fails if the chains cannot be listed.
pub(super) fn replace(program: &str, traffic: &Traffic) -> io::Result<Vec<(String, String)>> {
    let (mut rules, mut refused) = (Rules::default(), Vec::new());
    for (family, ip) in [(Family::V4, "ip"), (Family::V6, "ip6")] {
        // Without this program, `nft` shows the same tables with fewer details.
        let saved = nft::run(&format!("{ip}tables-nft-save"), &[], "");
        rules.add_iptables_nft(family, &saved.unwrap_or_default());
        // The legacy program would load the kernel's modules, which would start to filter.
        let tables = fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names"));
        if tables.is_ok_and(|tables| tables.lines().any(|table| table != "nat")) {
            match nft::run(&format!("{ip}tables-legacy-save"), &[], "") {
                Ok(saved) => rules.add_legacy(family, &saved),
                Err(error) => refused.push(("of legacy iptables".to_owned(), error.to_string())),
            }
        }
    }
    rules.add_terse_nft(&nft::run(program, &["-j", "-t", "list", "ruleset"], "")?)?;
    for edit in rules.exceptions(traffic) {
        let done = if edit.program == "nft" {
            nft::run(program, &["-f", "-"], &(edit.commands.join("\n") + "\n")).map(drop)
        } else {
            edit.commands.iter().try_for_each(|command| {
                // Another program, such as Docker, may hold the lock.
                let args: Vec<&str> = ["-w", "5"].into_iter().chain(command.split(' ')).collect();
                nft::run(&edit.program, &args, "").map(drop)
            })
        };
        refused.extend(done.err().map(|error| (edit.chain, error.to_string())));
    }
    Ok(refused)
}
