//! Shows progress on standard error: a line for each step, and notes on what the step waits for.

use std::{
    io::{self, IsTerminal, Write},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

/// The shortest interval between notes if standard error is not a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// The highest number of characters of a note on a terminal, without the indent.
const NOTE_WIDTH: usize = 68;

/// Prints steps with the time since the start.
#[derive(Debug)]
pub(super) struct Progress {
    started: Instant,
    terminal: bool,
}

/// Prints notes about what a step waits for.
#[derive(Debug)]
pub(super) struct Notes {
    terminal: bool,
    shown: Option<(Instant, String)>,
}

impl Progress {
    pub(super) fn start() -> Self {
        Self { started: Instant::now(), terminal: io::stderr().is_terminal() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Prints the name of a step, and runs it.
    ///
    /// # Errors
    /// The errors of the step, with its name.
    pub(super) fn step<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Notes) -> Result<T>,
    ) -> Result<T> {
        self.say(name);
        // Pretend that a note was just shown. Without a terminal, short waits then print nothing.
        let mut notes =
            Notes { terminal: self.terminal, shown: Some((Instant::now(), String::new())) };
        let result = work(&mut notes);
        notes.clear();
        result.with_context(|| name.to_owned())
    }

    /// Prints a line with the time since the start.
    pub(super) fn say(&self, text: &str) {
        write(&format!("[{:5.1} s] {text}\n", self.elapsed().as_secs_f64()));
    }
}

impl Notes {
    /// Shows what the step waits for. On a terminal, this replaces the previous note.
    pub(super) fn show(&mut self, text: &str) {
        let text = text.replace('\n', "; ");
        let now = Instant::now();
        if let Some((at, shown)) = &self.shown {
            let soon = now.duration_since(*at) < NOTE_INTERVAL;
            if *shown == text || (soon && !self.terminal) {
                return;
            }
        }
        if self.terminal {
            // A wrapped line could not be replaced.
            let text: String = text.chars().take(NOTE_WIDTH).collect();
            write(&format!("\r\x1b[K          {text}"));
        } else {
            write(&format!("          {text}\n"));
        }
        self.shown = Some((now, text));
    }

    fn clear(&mut self) {
        if self.terminal {
            write("\r\x1b[K");
        }
    }
}

fn write(text: &str) {
    let mut stderr = io::stderr().lock();
    // Ignore errors of standard error, because they could be reported nowhere else.
    stderr.write_all(text.as_bytes()).and_then(|()| stderr.flush()).ok();
}
