//! Reads and checks the configuration and stack files. `portolan check` does only that.

use std::{fmt::Write as _, path::Path};

use portolan_config::{Config, ConfigKey, Layer, parse_env, parse_toml, reason, remedy, resolve};

use super::{
    args::{CheckArgs, Sources},
    failure::Failure,
    machine::ThisMachine,
    print,
    requests::read_stack,
};

/// Checks stack files, and the configuration if one is given or there are no stack files.
pub(crate) fn check(socket: Option<String>, args: CheckArgs) -> Result<(), Failure> {
    let mut wrong = Vec::new();
    let mut good = String::new();
    let mut stacks = args.stacks;
    if args.sources.is_given() || stacks.is_empty() {
        match configuration(socket, args.sources, ThisMachine::default()) {
            Ok(config) => {
                let _ = writeln!(
                    good,
                    "configuration: ok, node {} at {}",
                    config.name, config.advertise
                );
                stacks.extend(config.stacks);
            }
            Err(failure) => wrong.extend(failure.lines()),
        }
    }
    for stack in &stacks {
        match stack_file(stack) {
            Ok(line) => good.push_str(&line),
            Err(failure) => wrong.extend(failure.lines()),
        }
    }
    print(&good)?;
    if wrong.is_empty() { Ok(()) } else { Err(Failure::Input(wrong)) }
}

/// Checks a stack file. Returns a line that counts its services, networks and tasks.
pub(crate) fn stack_file(file: &Path) -> Result<String, Failure> {
    let (text, source) = read_stack(file)?;
    let stack = portolan_provider::parse(&text, &source, None)
        .map_err(|wrong| Failure::Input(wrong.iter().map(ToString::to_string).collect()))?;
    let mut line = format!(
        "{source}: ok, services {}, networks {}, tasks {}",
        stack.services.len(),
        stack.networks.len(),
        stack.tasks.len()
    );
    if !stack.ignored.is_empty() {
        let _ = write!(line, "; ignored: {}", stack.ignored.join(", "));
    }
    for warning in &stack.warnings {
        let _ = write!(line, "\n{source}: warning: {warning}");
    }
    line.push('\n');
    Ok(line)
}

impl Sources {
    /// Returns true if there is a configuration file or a flag.
    pub(crate) fn is_given(&self) -> bool {
        self.config.is_some() || !self.flags.0.is_empty()
    }
}

/// Reads the configuration from the file, the environment and the flags.
pub(crate) fn configuration(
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
        let remedy = remedy(&error, "give the path of a TOML file");
        Failure::input(format!("{shown}: cannot be read: {reason}; {remedy}"))
    })?;
    Ok(parse_toml(&text, &shown))
}
