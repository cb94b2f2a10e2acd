//! The options that several commands have.

use std::time::Duration;

use clap::{Args, ValueEnum};

/// The output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[expect(missing_docs, reason = "clap would show a doc comment as help")]
pub enum Format {
    #[default]
    Table,
    Json,
}

#[derive(Debug, Clone, Copy, Args)]
#[expect(missing_docs, reason = "clap would show a doc comment as help")]
pub struct Listing {
    /// Print a table, or JSON for scripts
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Parses the value of a flag, such as `30s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    match portolan_provider::parse_duration(text) {
        Ok(0) => Err("the duration must be greater than 0, such as 30s".to_owned()),
        Ok(ms) => Ok(Duration::from_millis(ms.into())),
        Err(error) => Err(error.to_string()),
    }
}
