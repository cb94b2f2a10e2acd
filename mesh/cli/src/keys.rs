//! Creates and reads files with gossip keys.

use std::{
    fs::{DirBuilder, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

use portolan_command::{failure::Failure, output::print};
use portolan_gossip::{Key, Keyring};
use portolan_model::with_causes;

/// Creates a key. Writes it to a new file that only its owner can read, or to standard output.
/// Creates the file's directory if necessary.
pub(crate) fn keygen(file: Option<&Path>) -> Result<(), Failure> {
    let key = Key::generate().map_err(|error| Failure::failed(with_causes(&error)))?;
    let Some(file) = file else {
        return print(&format!("{}\n", key.reveal()));
    };
    let shown = file.display();
    if let Some(dir) = file.parent() {
        // Ignore the error: if there is no directory, creating the file fails and reports it.
        drop(DirBuilder::new().recursive(true).mode(0o700).create(dir));
    }
    let mut out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::failed(format!(
                "{shown} already exists and may contain a cluster's key; remove it first, or choose another name"
            )),
            _ => Failure::failed(format!("{shown}: {}", portolan_config::reason(&error))),
        })?;
    let written = writeln!(out, "{}", key.reveal()).and_then(|()| out.sync_all());
    written.map_err(|error| {
        Failure::failed(format!(
            "{shown}: {}; the key file is incomplete, so remove it",
            portolan_config::reason(&error)
        ))
    })?;
    print(&format!("{shown}: key {}; copy it to every node\n", key.id()))
}

/// Reads one key from a file, or from standard input (`-`). Also accepts the key itself as the
/// argument, although it then appears in the shell's history and the process list.
pub(crate) fn read_key(from: &str) -> Result<Key, Failure> {
    if let Ok(key) = from.parse() {
        return Ok(key);
    }
    let mut text = String::new();
    let read = if from == "-" {
        io::stdin().read_to_string(&mut text).map(|_| ())
    } else {
        std::fs::read_to_string(from).map(|read| text = read)
    };
    read.map_err(|error| {
        Failure::input(format!(
            "{from}: cannot be read: {}; {}",
            portolan_config::reason(&error),
            portolan_config::remedy(&error, "specify a file created by `portolan keygen`")
        ))
    })?;
    let wrong = |error| Failure::input(format!("{from}: {}", with_causes(&error)));
    let ring = Keyring::parse(&text).map_err(wrong)?;
    if ring.list().len() > 1 {
        return Err(Failure::input(format!(
            "{from}: the file contains several keys; install one at a time, from a file with only that key"
        )));
    }
    ring.reveal().parse().map_err(wrong)
}
