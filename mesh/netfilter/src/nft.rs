//! Runs the right `nft`.
//!
//! Versions from 1.1.2 on write data into most sets on which all earlier versions crash, whatever their command is. These
//! sets are called *harmful* here. The node's other programs write with the node's `nft`, so only that one can certainly
//! read the rules. An agent in a container therefore prefers it to the image's.

mod of_node;

use std::{io, os::unix::process::ExitStatusExt, process::Command};

use portolan_firewall::Rules;

use crate::{
    Error, netlink,
    run::{Limit, run_command},
    syntax::has_harmful_set,
};

const PROGRAM: &str = "nft";
/// The beginning of the names of Portolan's tables.
const OWN: &str = "portolan_";
/// The table with the entries of block lists, which are too many to list.
pub const BLOCK_LISTS_TABLE: &str = "inet portolan_lists";
/// The table that hides the relay's restricted ports. It may have long lists too, and enforcement does not depend on
/// it.
pub const RELAY_TABLE: &str = "inet portolan_relay";

/// Runs a script as one transaction. [`crate::Table`] has the rules for its sets.
///
/// # Errors
/// Nothing has changed, unless `nft` hangs.
pub fn apply(script: &str) -> Result<(), Error> {
    debug_assert!(!has_harmful_set(script), "this script can crash an older nft: {script}");
    let apply = || {
        let begin = std::time::Instant::now();
        let result = run(&["-f", "-"], script, Limit::Usual).map(drop);
        tracing::debug!(
            first_command = script.lines().map(str::trim).find(|line| !line.is_empty()).map(|line| line.get(..80).unwrap_or(line)),
            lines = script.lines().count(),
            took = ?begin.elapsed(),
            error = result.as_ref().err().map(tracing::field::display),
            "nftables transaction"
        );
        result
    };
    match apply() {
        // The release 0.2 may have written the tables with a later version. No `nft` that crashes can delete them.
        Err(error) if is_crash(&error) => {
            for table in own_harmful_tables().ok_or(error)? {
                tracing::info!("replacing the nftables table {table}, which crashes nft");
                netlink::delete(&table)
                    .map_err(|error| Error::Other(format!("cannot delete {table}: {error}")))?;
            }
            apply()
        }
        done => done,
    }
}

/// Checks that an agent could program its rules here. Changes nothing.
///
/// # Errors
/// `nft` is missing or fails, and an agent could not help that.
pub fn check() -> Result<(), Error> {
    match run(&["-t", "list", "ruleset"], "", Limit::Usual) {
        Err(error) if is_crash(&error) && own_harmful_tables().is_some() => Ok(()),
        listed => listed.map(drop),
    }
}

/// Returns true if this process is in a container, and can use the node's own `nft`.
pub fn has_nft_of_node() -> bool {
    of_node::command().is_some()
}

/// Returns the paths of the libraries and the loader that an `nft` needs.
///
/// # Errors
/// The program cannot be started.
pub fn libraries_of_nft(program: &str) -> Result<Vec<String>, Error> {
    // With this variable, the loader lists the libraries instead of running the program (ld.so(8)).
    let mut command = Command::new(program);
    let listed =
        run_command(PROGRAM, command.env("LD_TRACE_LOADED_OBJECTS", "1"), "", Limit::Usual)?;
    Ok(listed.split_whitespace().filter(|word| word.starts_with('/')).map(Into::into).collect())
}

/// Removes Portolan's tables, except for some. This needs no `nft`.
///
/// # Errors
/// The kernel refuses it.
pub fn remove_own_tables(kept: &[&str]) -> io::Result<()> {
    let tables = netlink::tables()?;
    let mut others = tables.iter().filter(|table| is_own(table) && !kept.contains(&table.as_str()));
    others.try_for_each(|table| netlink::delete(table))
}

fn is_own(table: &str) -> bool {
    table.split_once(' ').is_some_and(|(_, name)| name.starts_with(OWN))
}

/// Returns the JSON of other programs' tables with the elements of their sets. `terse` is the output without these.
pub(crate) fn list_with_elements(terse: &str, limit: Limit) -> Result<String, Error> {
    let has_lists = netlink::may_exist(BLOCK_LISTS_TABLE);
    let Some(tables) = Rules::nft_table_names(terse).filter(|_| has_lists) else {
        return run(&["-j", "list", "ruleset"], "", limit);
    };
    // Listing full block lists takes `nft` seconds and 350 MB, so each other table gets a run of its own.
    let list =
        |(family, name): &(String, String)| run(&["-j", "list", "table", family, name], "", limit);
    tables.iter().map(list).collect()
}

/// Runs `nft`, and returns its output.
pub(crate) fn run(args: &[&str], input: &str, limit: Limit) -> Result<String, Error> {
    let run = |mut command: Command| run_command(PROGRAM, command.args(args), input, limit);
    let done = match of_node::command().map(run) {
        // A container with a later version may have written a set.
        Some(Err(error)) if is_crash(&error) => {
            run(Command::new(PROGRAM)).inspect(|_| of_node::avoid(&explain(error).to_string()))
        }
        Some(done) => done,
        None => run(Command::new(PROGRAM)),
    };
    done.map_err(explain)
}

fn is_crash(error: &Error) -> bool {
    matches!(error, Error::Failed { status, .. } if status.signal() == Some(libc::SIGSEGV))
}

/// Adds the cause and the remedy to the error of a crash, if they are known.
fn explain(mut error: Error) -> Error {
    if is_crash(&error)
        && let Error::Failed { detail, .. } = &mut error
        && let Ok(tables) = netlink::harmful_tables()
        && !tables.is_empty()
    {
        let remedy = if of_node::is_out_of_reach() {
            "give the agent the node's nft: run `portolan swarm install`, or mount /usr at /host/root/usr"
        } else {
            "install nftables 1.1.2 or later on the node"
        };
        let tables = tables.join(", ");
        *detail = format!(
            "versions before 1.1.2 crash on the sets that a later version wrote to the table {tables}; {remedy}"
        );
    }
    error
}

/// Returns the tables with harmful sets, if there are some and all are Portolan's.
fn own_harmful_tables() -> Option<Vec<String>> {
    netlink::harmful_tables()
        .ok()
        .filter(|tables| !tables.is_empty() && tables.iter().all(|table| is_own(table)))
}
