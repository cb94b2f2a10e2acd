//! Formats the entrances that hide the addresses of clients.

use std::fmt::Write as _;

use portolan_api::{HiddenClients, Status};
use portolan_command::table::{Paint, shorten};

/// The most ports in a line.
const SHOWN: usize = 8;

pub(crate) fn sections(text: &mut String, status: &Status, paint: Paint) {
    let titles = [
        ((false, false), "Tasks do not see the addresses of all clients"),
        (
            (false, true),
            "Clients are shut out, because `client_address: required` forbids hiding them",
        ),
        (
            (true, false),
            "While the fast path is down, as after a boot, clients' addresses are hidden",
        ),
    ];
    for (kind, title) in titles {
        let is_of_kind = |it: &&HiddenClients| (it.is_fallback, it.is_closed) == kind;
        let mut groups = status.hidden_clients.iter().filter(is_of_kind).peekable();
        if groups.peek().is_some() {
            let _ = writeln!(text, "\n{}", paint.title(title));
        }
        for group in groups {
            let _ = writeln!(text, "  at {}: {}", shorten(&group.ports, SHOWN), group.reason);
        }
    }
}
