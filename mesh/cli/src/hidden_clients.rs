//! Formats the entrances that hide the addresses of clients.

use std::fmt::Write as _;

use portolan_api::{HiddenClients, Status};
use portolan_command::table::{Paint, shorten};

/// The most ports in a line.
const SHOWN: usize = 8;

pub(crate) fn sections(text: &mut String, status: &Status, paint: Paint) {
    let titles = [
        ((false, false), "Some client addresses are hidden from tasks"),
        (
            (false, true),
            "Clients are blocked because `client_address: required` forbids hiding their addresses",
        ),
        (
            (true, false),
            "Client addresses are hidden whenever the fast path is down (for example, just after a boot)",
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
