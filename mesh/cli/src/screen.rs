//! A terminal that shows one page after the other, until the user presses `q`.

use std::io::{self, Read, Write};

use portolan_command::{failure::Failure, output::print};
use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

/// Reads single keys without an echo, until it is dropped.
pub(crate) struct Screen(Option<Termios>);

impl Screen {
    pub(crate) fn open() -> Self {
        // A job in the background would be stopped for touching the terminal.
        let is_foreground =
            termios::tcgetpgrp(io::stdin()).is_ok_and(|it| it == rustix::process::getpgrp());
        let before = termios::tcgetattr(io::stdin()).ok().filter(|_| is_foreground);
        if let Some(mut keys) = before.clone() {
            keys.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
            keys.special_codes[SpecialCodeIndex::VMIN] = 1;
            // Ctrl-Z and Ctrl-\ would leave the terminal without an echo, so they are turned off.
            keys.special_codes[SpecialCodeIndex::VSUSP] = 0;
            keys.special_codes[SpecialCodeIndex::VQUIT] = 0;
            termios::tcsetattr(io::stdin(), OptionalActions::Now, &keys).ok();
        }
        Self(before)
    }

    /// Returns the terminal's columns and lines.
    pub(crate) fn size() -> (usize, usize) {
        let size =
            termios::tcgetwinsize(io::stdout()).ok().filter(|it| it.ws_col > 0 && it.ws_row > 0);
        size.map_or((80, 24), |it| (it.ws_col.into(), it.ws_row.into()))
    }

    /// Replaces the page, and cuts off what would wrap or scroll.
    pub(crate) fn show(page: &str) -> Result<(), Failure> {
        let (columns, lines) = Self::size();
        let cut = page
            .lines()
            .take(lines - 1)
            .map(|line| line.chars().take(columns).chain(['\n']).collect::<String>());
        // This clears the screen. `print` would escape it, and reports a broken terminal.
        drop(io::stdout().write_all(b"\x1b[H\x1b[J"));
        print(&cut.collect::<String>())
    }

    /// Waits for `q`, Ctrl-C or SIGTERM.
    pub(crate) async fn quit(&self) -> io::Result<()> {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let (pressed, key) = oneshot::channel();
        if self.0.is_some() {
            // The runtime does not wait for this thread.
            std::thread::spawn(move || {
                io::stdin()
                    .lock()
                    .bytes()
                    .map_while(Result::ok)
                    .find(|it| *it == b'q')
                    .map(|it| pressed.send(it))
            });
        }
        tokio::select! {
            Ok(_) = key => {}
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            termios::tcsetattr(io::stdin(), OptionalActions::Now, before).ok();
        }
    }
}
