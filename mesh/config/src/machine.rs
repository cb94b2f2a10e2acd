//! The facts about the machine that the configuration needs: its name, addresses and files.

use std::{io, net::IpAddr, path::Path};

use portolan_gossip::Keyring;
use portolan_model::{Mistake, with_causes};

use super::layer::Fault;

/// A machine. Tests use a fake one, so that their results do not depend on the real one.
pub trait Machine {
    /// Returns its host name.
    fn host_name(&self) -> Option<String>;
    /// Returns the addresses at which other machines may reach it, each with the name of the interface.
    fn addresses(&self) -> Vec<(String, IpAddr)>;
    /// Waits for a moment, because the machine has no IPv4 address yet. Returns false if the caller
    /// should not wait for the network.
    fn awaits_network(&self) -> bool {
        false
    }
    /// Returns true if the network may still be starting.
    fn has_just_booted(&self) -> bool {
        false
    }
    /// Returns the address that the Docker engine at a unix socket has in its Swarm, if it answers
    /// and is in one.
    fn swarm_address(&self, engine: &Path) -> Option<IpAddr>;
    /// Returns true if the path exists.
    fn exists(&self, path: &Path) -> bool;
    /// Reads a file. Returns its text and its permission bits.
    fn read(&self, file: &Path) -> io::Result<(String, u32)>;
}

/// Checks that a file is a valid key file and that other users cannot access it.
pub(crate) fn check_key_file(machine: &impl Machine, file: &Path) -> Result<(), Fault> {
    let shown = file.display();
    let (text, mode) = machine.read(file).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::NotFound => format!("create it with `portolan keygen {shown}`"),
            _ => remedy(&error, "allow the agent's user to read it").to_owned(),
        };
        Fault::new(format!("{shown} cannot be read: {}", reason(&error)), remedy)
    })?;
    if mode & 0o007 != 0 {
        return Err(Fault::new(
            format!("every user on this machine can access {shown} (mode {:03o})", mode & 0o777),
            format!("run `chmod 600 {shown}`"),
        ));
    }
    Keyring::parse(&text).map(|_| ()).map_err(|error| {
        let Mistake { message, remedy } = error.mistake_in_file().unwrap_or_else(|| {
            let remedy = format!("create a new one with `portolan keygen {shown}`");
            Mistake::new(with_causes(&error), remedy)
        });
        Fault::new(format!("{shown}: {message}"), remedy)
    })
}

/// Returns the message of a system error without the number that `io::Error` adds.
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error") {
        Some((reason, _)) => reason.to_lowercase(),
        None => text,
    }
}

/// Returns the remedy for a text file that cannot be read: `usual`, unless its encoding is wrong.
pub fn remedy<'a>(error: &io::Error, usual: &'a str) -> &'a str {
    match error.kind() {
        io::ErrorKind::InvalidData => "save it as UTF-8, not as UTF-16 or in a Windows code page",
        _ => usual,
    }
}
