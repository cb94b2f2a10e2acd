//! The set of results that the manual allows for a new client.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{
    manual::{self, Heading},
    state::TaskId,
};

/// The allowed results on one route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Outcomes {
    /// The servers that may answer, each with the address that it sees.
    pub served: BTreeMap<Server, Sight>,
    /// The way in which the client may stay without an answer. With `None` it has to be served.
    pub unserved: Option<Unserved>,
    /// The restrictions that keep the client out. If there is one, no server may hear of the client.
    pub bars: BTreeSet<Bar>,
    /// True if no server may get the client under another address than its own.
    pub guards_address: bool,
    /// The exception by which the manual allows more than usual.
    pub exception: Option<Heading>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Server {
    Task(TaskId),
    /// The container of `docker run -p` on this node.
    Container(usize),
}

/// The address that a server sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sight {
    Own,
    /// The client's own, in a PROXY header.
    Header,
    Hidden,
    Either,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unserved {
    /// The connection is refused or reset at once.
    Refused,
    /// The client waits.
    Held,
    Anyhow,
}

/// A kind of restriction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Bar {
    Ban,
    AllowList,
    Firewall,
    /// The destination's rules.
    From,
    /// The caller's rules.
    To,
}

impl Outcomes {
    pub(crate) fn closed() -> Self {
        Self { unserved: Some(Unserved::Anyhow), ..Self::default() }
    }

    pub(crate) fn barred(bars: BTreeSet<Bar>) -> Self {
        Self { bars, ..Self::closed() }
    }

    /// Returns the outcomes where the manual promises nothing but the absence of other tasks.
    pub(crate) fn any_of(tasks: impl IntoIterator<Item = TaskId>, exception: Heading) -> Self {
        let served = tasks.into_iter().map(|id| (Server::Task(id), Sight::Either)).collect();
        Self { served, exception: Some(exception), ..Self::closed() }
    }

    /// Returns true if the client has to be served.
    pub(crate) const fn is_open(&self) -> bool {
        self.unserved.is_none()
    }

    /// Returns true if the client has to be served by the fast path.
    pub(crate) fn is_fast(&self) -> bool {
        self.is_open() && self.served.values().all(|sight| *sight == Sight::Own)
    }

    /// Returns true if the client has to be served, and by the same plane whichever task it gets.
    pub(crate) fn has_one_plane(&self) -> bool {
        let first = self.served.values().next();
        self.is_open()
            && self.exception.is_none()
            && self.served.values().all(|sight| Some(sight) == first)
    }

    /// Lets the client also stay without an answer.
    pub(crate) const fn may_fail(&mut self, exception: Heading) {
        self.unserved = Some(Unserved::Anyhow);
        self.exception = Some(exception);
    }

    /// Returns the outcomes while a route changes from these to the others. A client that the fast path leaves to the relay
    /// may then get any task.
    pub(crate) fn meanwhile(self, other: Self) -> Self {
        let is_mixed = [&self, &other]
            .iter()
            .any(|outcomes| outcomes.served.values().any(|sight| *sight == Sight::Hidden));
        let mut either = self.or(other);
        for sight in either.served.values_mut().filter(|sight| is_mixed && **sight != Sight::Header)
        {
            *sight = Sight::Either;
            either.exception = Some(manual::RELAYED);
        }
        either
    }

    /// Returns the outcomes of a client that takes one of two ways.
    pub(crate) fn or(mut self, other: Self) -> Self {
        for (server, sight) in other.served {
            let known = self.served.entry(server).or_insert(sight);
            if *known != sight {
                *known = Sight::Either;
            }
        }
        if self.unserved != other.unserved {
            self.unserved = Some(Unserved::Anyhow);
        }
        self.bars.retain(|bar| other.bars.contains(bar));
        self.guards_address &= other.guards_address;
        self.exception = self.exception.or(other.exception);
        self
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(id) => write!(f, "{id}"),
            Self::Container(node) => write!(f, "plain.n{}", node + 1),
        }
    }
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.bars.is_empty() {
            return write!(f, "kept out by {:?}", self.bars);
        }
        let served = self.served.iter().map(|(server, sight)| format!("{server} ({sight:?})"));
        let unserved = self.unserved.map(|how| format!("no answer ({how:?})"));
        f.write_str(&served.chain(unserved).collect::<Vec<_>>().join(" or "))?;
        self.exception.iter().try_for_each(|heading| write!(f, ", see {heading}"))
    }
}
