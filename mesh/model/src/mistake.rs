//! Errors in what a user has written, with their remedy as a value of its own.

use std::fmt;

/// What is wrong, and what to do about it. `Display` writes `message; remedy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub remedy: String,
}

/// An error that knows its remedy. Callers that add a place or an effect to the message use this instead of `Display`.
pub trait Explain {
    /// Returns the message and the remedy.
    fn explain(&self) -> Mistake;
}

impl Mistake {
    /// Creates a mistake.
    pub fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.remedy)
    }
}
