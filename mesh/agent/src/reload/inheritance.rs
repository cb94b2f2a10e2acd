//! The things that an agent leaves to the next one in the same process.
//!
//! The sockets stay open across the `exec`. A file in memory describes them, and [`VARIABLE`] has its descriptor. The
//! file's first line lists the descriptors, its second line is [`Manifest`] in JSON, and the rest are the bytes of the
//! relay's [`Luggage`].

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write},
    os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd},
};

use portolan_relay::{Handover, Luggage, Parked};
use rustix::{
    fs::{MemfdFlags, memfd_create},
    io::{FdFlags, fcntl_setfd},
};
use serde::{Deserialize, Serialize};

/// The environment variable with the file's descriptor. Its name is not that of a setting.
pub(super) const VARIABLE: &str = "_PORTOLAN_INHERITANCE";
const FILE_NAME: &str = "portolan-inheritance";

/// The inheritance. The default is that of a first start.
#[derive(Debug, Default)]
pub(crate) struct Inheritance {
    pub(crate) relay: Handover,
    pub(crate) http: Option<OwnedFd>,
    pub(crate) admin: Option<OwnedFd>,
    pub(crate) dns: Vec<OwnedFd>,
    /// The node's state if the disk has refused it.
    pub(crate) state: Option<serde_json::Value>,
    /// The same for its restrictions.
    pub(crate) restrictions: UnsavedRestrictions,
    /// True if the last agent was ready. What it has left serves until this one is.
    pub(crate) was_ready: bool,
}

/// The restrictions that the disk has refused.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UnsavedRestrictions {
    pub(crate) bans: Option<clients::UnsavedBans>,
    pub(crate) allow_lists: Option<allow_lists::UnsavedAllowLists>,
}

/// An [`Inheritance`] whose sockets are places in the list of descriptors.
#[derive(Serialize, Deserialize)]
struct Manifest {
    relay: Parked,
    http: Option<usize>,
    admin: Option<usize>,
    dns: Vec<usize>,
    state: Option<serde_json::Value>,
    #[serde(default)]
    restrictions: UnsavedRestrictions,
    was_ready: bool,
}

impl Inheritance {
    /// Writes the file, and keeps it and the sockets open for the next program. Returns the file's descriptor.
    pub(super) fn leave(self) -> io::Result<RawFd> {
        let Handover { parked: relay, mut luggage } = self.relay;
        let mut put = |socket| luggage.put(socket);
        let (http, admin) = (self.http.map(&mut put), self.admin.map(&mut put));
        let manifest = Manifest {
            relay,
            http,
            admin,
            dns: self.dns.into_iter().map(put).collect(),
            state: self.state,
            restrictions: self.restrictions,
            was_ready: self.was_ready,
        };
        let mut file = BufWriter::new(File::from(memfd_create(FILE_NAME, MemfdFlags::CLOEXEC)?));
        let sockets: Vec<OwnedFd> = luggage.sockets.into_iter().flatten().collect();
        for socket in &sockets {
            write!(file, "{} ", socket.as_raw_fd())?;
        }
        writeln!(file)?;
        serde_json::to_writer(&mut file, &manifest)?;
        writeln!(file)?;
        file.write_all(&luggage.bytes)?;
        file.rewind()?;
        let mut last = 0;
        for descriptor in sockets.into_iter().chain([file.into_inner()?.into()]) {
            fcntl_setfd(&descriptor, FdFlags::empty())?;
            last = descriptor.into_raw_fd();
        }
        Ok(last)
    }

    /// Takes what the last agent of this process has left. Call this once, before anything else opens a descriptor.
    /// Returns `None` at a first start. After an error, the sockets are closed.
    pub(crate) fn take() -> Option<io::Result<Self>> {
        let descriptor: RawFd = std::env::var(VARIABLE).ok()?.parse().ok()?;
        // A child of an agent has the variable, but not the file.
        let target = fs::read_link(format!("/proc/self/fd/{descriptor}")).ok()?;
        target.to_string_lossy().contains(FILE_NAME).then(|| Self::read(own(descriptor)?.into()))
    }

    fn read(file: File) -> io::Result<Self> {
        let (mut file, mut line) = (BufReader::new(file), String::new());
        file.read_line(&mut line)?;
        let descriptors = line.split_whitespace().map(|number| own(number.parse().ok()?).ok());
        let mut luggage = Luggage { sockets: descriptors.collect(), bytes: Vec::new() };
        line.clear();
        file.read_line(&mut line)?;
        let Manifest { relay: parked, http, admin, dns, state, restrictions, was_ready } =
            serde_json::from_str(&line)?;
        file.read_to_end(&mut luggage.bytes)?;
        let mut take = |place| luggage.take(place).map(OwnedFd::from);
        let (http, admin) = (http.and_then(&mut take), admin.and_then(&mut take));
        let dns = dns.into_iter().filter_map(take).collect();
        Ok(Self {
            relay: Handover { parked, luggage },
            http,
            admin,
            dns,
            state,
            restrictions,
            was_ready,
        })
    }
}

/// Takes an inherited descriptor, and keeps it from child processes.
#[expect(unsafe_code, reason = "a descriptor that outlived an exec has no owner")]
fn own(descriptor: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: `Inheritance::leave` left each of these descriptors open, and lists it once. Nothing else here knows it.
    let descriptor = unsafe { OwnedFd::from_raw_fd(descriptor) };
    fcntl_setfd(&descriptor, FdFlags::CLOEXEC)?;
    Ok(descriptor)
}
