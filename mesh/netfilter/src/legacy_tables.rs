//! Detects changes of legacy iptables, in the network namespace of the calling thread.
//!
//! The kernel neither counts nor reports them. Running `iptables-legacy-save` every second would cost more than all other
//! work of an idle agent, so this module reads the tables from the kernel, without interpreting the rules. The layouts are
//! from `linux/netfilter_ipv4/ip_tables.h` and `linux/netfilter_ipv6/ip6_tables.h`.

use std::{
    cell::Cell,
    fs::File,
    hash::Hasher,
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::FileExt,
    },
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// `IPT_SO_GET_INFO`, and the size of its answer, which ends with the size of the table's rules.
const GET_INFO: i32 = 64;
const INFO: usize = 84;
/// `IPT_SO_GET_ENTRIES`, and the size of its header: the table's name, and the size of the rules that follow.
const GET_ENTRIES: i32 = 65;
const NAME: usize = 32;
const HEADER: usize = (NAME + 4).next_multiple_of(align_of::<u64>());

struct Family {
    /// The file that lists the tables. Asking for another table would load its module, which would start to filter.
    names: &'static str,
    socket: AddressFamily,
    level: i32,
    /// The offset of a rule's length within the rule (`next_offset`).
    length_at: usize,
}

const FAMILIES: [Family; 2] = [
    Family {
        names: "/proc/thread-self/net/ip_tables_names",
        socket: AddressFamily::INET,
        level: libc::IPPROTO_IP,
        length_at: 90,
    },
    Family {
        names: "/proc/thread-self/net/ip6_tables_names",
        socket: AddressFamily::INET6,
        level: libc::IPPROTO_IPV6,
        length_at: 142,
    },
];

/// Hashes the rules of all tables, without their counters.
///
/// # Errors
/// A table cannot be read, for example because it has just changed.
pub(crate) fn hash(hasher: &mut impl Hasher) -> io::Result<()> {
    let mut lists = LISTS.take();
    for (family, list) in FAMILIES.iter().zip(&mut lists) {
        for table in family.tables(list).unwrap_or_default().lines() {
            family.hash_rules(&family.read(table)?, hasher).ok_or(ErrorKind::InvalidData)?;
        }
    }
    LISTS.set(lists);
    Ok(())
}

thread_local! {
    /// The files `names` of both families. They stay open, because finding them costs more than reading them.
    static LISTS: Cell<[Option<File>; 2]> = const { Cell::new([None, None]) };
}

impl Family {
    /// Returns the names of the tables, one in each line. Fails if the family's module is not loaded.
    fn tables(&self, list: &mut Option<File>) -> io::Result<String> {
        let file = list.take().map_or_else(|| File::open(self.names), Ok)?;
        // Linux has five tables.
        let mut names = vec![0; 16 * NAME];
        let length = file.read_at(&mut names, 0)?;
        names.truncate(length);
        *list = Some(file);
        String::from_utf8(names).map_err(io::Error::other)
    }

    /// Returns the rules of a table.
    fn read(&self, table: &str) -> io::Result<Vec<u8>> {
        let socket = socket_with(self.socket, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        let mut buffer = table.as_bytes().to_vec();
        buffer.resize(INFO, 0);
        self.ask(&socket, GET_INFO, &mut buffer)?;
        let size = *buffer.last_chunk().ok_or(ErrorKind::InvalidData)?;
        buffer.truncate(NAME);
        buffer.extend(size);
        buffer.resize(HEADER + u32::from_ne_bytes(size) as usize, 0);
        self.ask(&socket, GET_ENTRIES, &mut buffer)?;
        Ok(buffer.split_off(HEADER))
    }

    /// Returns `None` if a rule is malformed.
    fn hash_rules(&self, mut rules: &[u8], hasher: &mut impl Hasher) -> Option<()> {
        // The length is followed by a field of four bytes, and by two counters.
        let counters_at = (self.length_at + 6).next_multiple_of(align_of::<u64>());
        while !rules.is_empty() {
            let length = u16::from_ne_bytes(*rules.get(self.length_at..)?.first_chunk()?);
            let rule = rules.split_off(..usize::from(length))?;
            hasher.write(rule.get(..counters_at)?);
            hasher.write(rule.get(counters_at + 16..)?);
        }
        Some(())
    }

    /// Replaces the question in `buffer` by the kernel's answer.
    #[expect(unsafe_code, reason = "no library offers a socket option that also takes input")]
    fn ask(&self, socket: &OwnedFd, option: i32, buffer: &mut [u8]) -> io::Result<()> {
        let mut length = libc::socklen_t::try_from(buffer.len()).map_err(io::Error::other)?;
        let (socket, buffer) = (socket.as_raw_fd(), buffer.as_mut_ptr().cast());
        // SAFETY: the kernel reads and writes at most `length` bytes, which is the size of the buffer.
        let result =
            unsafe { libc::getsockopt(socket, self.level, option, buffer, &raw mut length) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}
