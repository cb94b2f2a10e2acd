//! System calls that aya and rustix do not have. Structs and numbers are those of linux/bpf.h.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

const UPDATE_ELEM: libc::c_int = 2;
const OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const PROG_QUERY: libc::c_int = 16;
const BTF_GET_FD_BY_ID: libc::c_int = 19;
const LOOKUP_BATCH: libc::c_int = 24;
const UPDATE_BATCH: libc::c_int = 26;

/// The part of `union bpf_attr` for batches.
#[repr(C)]
#[derive(Default)]
struct Batch {
    begin: u64,
    end: u64,
    keys: u64,
    values: u64,
    count: u32,
    map: u32,
    elem_flags: u64,
    flags: u64,
}

/// The part of `union bpf_attr` for one entry.
#[repr(C)]
struct Entry {
    map: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// `BPF_NOEXIST`: fail if the key exists.
const NO_EXIST: u64 = 1;

/// The part of `union bpf_attr` for information about an object.
#[repr(C)]
#[derive(Default)]
struct InfoByFd {
    fd: u32,
    length: u32,
    info: u64,
}

/// The part of `union bpf_attr` for a list of attached programs.
#[repr(C)]
#[derive(Default)]
struct Query {
    target_fd: u32,
    attach_type: u32,
    flags: u32,
    attach_flags: u32,
    prog_ids: u64,
    prog_cnt: u32,
    /// Linux 6.18.15 writes the field `revision` at offset 56, whatever size the caller has named.
    rest: [u32; 9],
}

const _: () = assert!(size_of::<Query>() >= 64);

/// The beginning of `struct bpf_map_info`.
#[repr(C)]
#[derive(Debug, Default)]
pub(crate) struct MapInfo {
    pub(crate) kind: u32,
    id: u32,
    pub(crate) key_size: u32,
    pub(crate) value_size: u32,
    max_entries: u32,
    map_flags: u32,
    name: [u8; 16],
    ifindex: u32,
    btf_vmlinux_value_type_id: u32,
    netns_dev: u64,
    netns_ino: u64,
    pub(crate) btf_id: u32,
    pub(crate) btf_key_type_id: u32,
    pub(crate) btf_value_type_id: u32,
    pad: u32,
}

/// The beginning of `struct bpf_btf_info`.
#[repr(C)]
#[derive(Default)]
struct BtfInfo {
    btf: u64,
    size: u32,
    id: u32,
}

/// Reads up to `count` entries of a map after `from`; `None` is the start. Returns the number of entries, and true if
/// more may follow. Writes the position of the next ones to `next`, which takes a key or 4 bytes at least.
///
/// # Errors
/// The kernel's error. ENOSPC means that the slice is too small.
pub(crate) fn lookup_batch(
    map: BorrowedFd<'_>,
    from: Option<&[u8]>,
    next: &mut [u8],
    keys: &mut [u8],
    values: &mut [u8],
    count: usize,
) -> io::Result<(usize, bool)> {
    let mut batch = Batch {
        begin: from.map_or(0, |from| from.as_ptr() as u64),
        end: next.as_mut_ptr() as u64,
        keys: keys.as_mut_ptr() as u64,
        values: values.as_mut_ptr() as u64,
        count: u32::try_from(count).map_err(io::Error::other)?,
        map: number(map),
        ..Batch::default()
    };
    let more = match bpf(LOOKUP_BATCH, &mut batch) {
        Ok(_) => true,
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => false,
        Err(error) => return Err(error),
    };
    Ok((batch.count as usize, more))
}

/// Writes entries of a map, and overwrites those that exist.
///
/// # Errors
/// The kernel's error. The entries before the one that failed are written.
pub(crate) fn update_batch(
    map: BorrowedFd<'_>,
    keys: &[u8],
    values: &[u8],
    count: usize,
) -> io::Result<()> {
    let mut batch = Batch {
        keys: keys.as_ptr() as u64,
        values: values.as_ptr() as u64,
        count: u32::try_from(count).map_err(io::Error::other)?,
        map: number(map),
        ..Batch::default()
    };
    bpf(UPDATE_BATCH, &mut batch).map(drop)
}

/// Writes an entry of a map, unless its key exists.
///
/// # Errors
/// The kernel's error. E2BIG means that the map is full.
pub(crate) fn add(map: BorrowedFd<'_>, key: &[u8], value: &[u8]) -> io::Result<()> {
    let (map, key, value) = (number(map), key.as_ptr() as u64, value.as_ptr() as u64);
    match bpf(UPDATE_ELEM, &mut Entry { map, pad: 0, key, value, flags: NO_EXIST }) {
        Err(error) if error.raw_os_error() != Some(libc::EEXIST) => Err(error),
        _ => Ok(()),
    }
}

/// Returns what the kernel knows about a map.
pub(crate) fn map_info(map: BorrowedFd<'_>) -> io::Result<MapInfo> {
    let mut about = MapInfo::default();
    info(map, &mut about)?;
    Ok(about)
}

/// Returns the first instruction of a program as the verifier has rewritten it.
#[cfg(test)]
pub(crate) fn first_instruction(program: BorrowedFd<'_>) -> io::Result<[u8; 8]> {
    /// The beginning of `struct bpf_prog_info`.
    #[repr(C)]
    #[derive(Default)]
    struct ProgramInfo {
        head: [u32; 5],
        xlated_len: u32,
        jited: u64,
        xlated: u64,
    }
    let mut code = [0; 8];
    info(
        program,
        &mut ProgramInfo {
            xlated_len: 8,
            xlated: code.as_mut_ptr() as u64,
            ..ProgramInfo::default()
        },
    )?;
    Ok(code)
}

/// Returns the types of a loaded object, as BTF.
pub(crate) fn types(id: u32) -> io::Result<Vec<u8>> {
    let fd = bpf(BTF_GET_FD_BY_ID, &mut [id, 0, 0, 0])?;
    // SAFETY: the kernel has just created this descriptor, for this call alone.
    #[expect(unsafe_code, reason = "a file descriptor that bpf(2) made")]
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    let mut about = BtfInfo::default();
    info(fd.as_fd(), &mut about)?;
    let mut types = vec![0_u8; about.size as usize];
    about.btf = types.as_mut_ptr() as u64;
    info(fd.as_fd(), &mut about)?;
    Ok(types)
}

/// Returns the ids of the programs at one hook of a cgroup. There are at most 64 (`BPF_CGROUP_MAX_PROGS`).
pub(crate) fn attached(cgroup: BorrowedFd<'_>, attach_type: u32) -> io::Result<Vec<u32>> {
    let mut ids = vec![0_u32; 64];
    let (target_fd, prog_ids, prog_cnt) =
        (number(cgroup), ids.as_mut_ptr() as u64, ids.len() as u32);
    let mut query = Query { target_fd, attach_type, prog_ids, prog_cnt, ..Query::default() };
    bpf(PROG_QUERY, &mut query)?;
    ids.truncate(query.prog_cnt as usize);
    Ok(ids)
}

/// Returns the cookie of the thread's network namespace (`SO_NETNS_COOKIE`, since Linux 5.14). It is never reused.
///
/// # Errors
/// The kernel is older.
pub fn netns_cookie() -> io::Result<u64> {
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of what the pointer points to.
    #[expect(unsafe_code, reason = "no crate that is used here has this option")]
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if result == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

/// Drops a large value, and returns its memory to the kernel. glibc would keep it for the thread that used it.
///
/// Also fixes two limits of glibc for the whole process (mallopt(3)). They would grow with the largest block that was ever
/// freed, and `malloc_trim` does not release the end of a thread's heap.
pub(crate) fn release<T>(large: T) {
    // SAFETY: the functions have no requirements.
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "no crate here wraps these functions")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 20);
        drop(large);
        libc::malloc_trim(0);
    }
}

fn info<T>(of: BorrowedFd<'_>, into: &mut T) -> io::Result<()> {
    let mut attributes = InfoByFd {
        fd: number(of),
        length: u32::try_from(size_of::<T>()).map_err(io::Error::other)?,
        info: std::ptr::from_mut(into) as u64,
    };
    bpf(OBJ_GET_INFO_BY_FD, &mut attributes).map(drop)
}

fn number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

fn bpf<T>(command: libc::c_int, attributes: &mut T) -> io::Result<libc::c_int> {
    let (at, size) = (std::ptr::from_mut(attributes), size_of::<T>());
    // SAFETY: all callers are above. Each pointer in `attributes` refers to memory that outlives the call, and that is
    // as large as what the kernel reads or writes there. If this size depends on a map, the callers answer for it.
    #[expect(unsafe_code, reason = "a system call that no crate here wraps")]
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, at, size) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    libc::c_int::try_from(result).map_err(io::Error::other)
}
