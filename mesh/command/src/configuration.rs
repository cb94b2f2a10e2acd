//! Reads the agent's configuration from its file, the environment and the flags.

use std::path::{Path, PathBuf};

use clap::Args;
use portolan_config::{
    Config, ConfigKey, Flags, Layer, parse_env, parse_toml, reason, remedy, resolve,
};

use crate::{failure::Failure, machine::ThisMachine};

/// The sources of a configuration, except the environment.
#[derive(Debug, Args)]
#[expect(missing_docs, reason = "clap would show a doc comment as help")]
pub struct Sources {
    #[arg(
        long,
        value_name = "FILE",
        help = "The configuration file (TOML) [env: PORTOLAN_CONFIG]"
    )]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub flags: Flags,
}

impl Sources {
    /// Returns true if there is a configuration file or a flag.
    pub fn is_given(&self) -> bool {
        self.config.is_some() || !self.flags.0.is_empty()
    }
}

/// Reads the configuration from the file, the environment and the flags.
pub fn configuration(
    socket: Option<String>,
    sources: Sources,
    machine: ThisMachine,
) -> Result<Config, Failure> {
    let variables = || {
        // All our variables have UTF-8 names. Invalid bytes in a value are replaced, and its error
        // shows them.
        std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
    };
    let file = sources.config.or_else(|| {
        let given = std::env::var_os("PORTOLAN_CONFIG").filter(|file| !file.is_empty());
        given.map(Into::into)
    });
    let file = file.as_deref().map(read_config).transpose()?.unwrap_or_default();
    let mut flags = sources.flags.0;
    if let Some(socket) = socket {
        flags.set_flag(ConfigKey::Socket, socket);
    }
    Ok(resolve([file, parse_env(variables()), flags], &machine)?)
}

fn read_config(file: &Path) -> Result<Layer, Failure> {
    let shown = file.display().to_string();
    let text = std::fs::read_to_string(file).map_err(|error| {
        let reason = reason(&error);
        let remedy = remedy(&error, "specify the path to a TOML file");
        Failure::input(format!("{shown}: cannot be read: {reason}; {remedy}"))
    })?;
    Ok(parse_toml(&text, &shown))
}
