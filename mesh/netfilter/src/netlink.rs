//! The few requests to nftables that must work whatever `nft` does. The numbers are from `linux/netfilter/nfnetlink.h`
//! and `nf_tables.h`.

pub(crate) mod contents;
pub(crate) mod maps;

use std::{cell::Cell, io, net::IpAddr};

use netlink_packet_core::{
    NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
    NlasIterator,
};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

const SUBSYSTEM: u16 = 10;
const BEGIN_BATCH: u16 = 16;
const END_BATCH: u16 = 17;
const GET_TABLE: u16 = SUBSYSTEM << 8 | 1;
const DELETE_TABLE: u16 = SUBSYSTEM << 8 | 2;
const GET_RULE: u16 = SUBSYSTEM << 8 | 7;
const GET_SET: u16 = SUBSYSTEM << 8 | 0xa;
const ADD_ELEMENT: u16 = SUBSYSTEM << 8 | 0xc;
const DELETE_ELEMENT: u16 = SUBSYSTEM << 8 | 0xe;
const GET_ELEMENT: u16 = SUBSYSTEM << 8 | 0xd;
const GET_GENERATION: u16 = SUBSYSTEM << 8 | 16;
const GET_OBJECT: u16 = SUBSYSTEM << 8 | 0x13;

/// The attribute of tables, rules and sets that has the table's name.
const TABLE_NAME: u16 = 1;
const TABLE_FLAGS: u16 = 2;
/// `NFT_TABLE_F_OWNER`: only the process that created the table may change it.
const TABLE_IS_OWNED: u32 = 2;
const RULE_USER_DATA: u16 = 7;
const SET_USER_DATA: u16 = 13;
const GENERATION: u16 = 1;
const ELEMENTS_SET: u16 = 2;
const ELEMENTS: u16 = 3;
const LIST_ITEM: u16 = 1;
const OBJECT_NAME: u16 = 2;
const OBJECT_KIND: u16 = 3;
/// `NFT_OBJECT_COUNTER`, and the nested attributes that lead from such an object to its packets.
const COUNTER: u32 = 1;
const COUNTER_PACKETS: [u16; 2] = [4, 2];
/// The nested attributes that lead from an element of a set to its key, and to the packets in its counter.
const ELEMENT_KEY: [u16; 2] = [1, 1];
const ELEMENT_PACKETS: [u16; 3] = [7, 2, 2];

/// The families of tables, by their names in `nft`.
const FAMILIES: [(&str, u8); 6] =
    [("inet", 1), ("ip", 2), ("arp", 3), ("netdev", 5), ("bridge", 7), ("ip6", 10)];

/// More than the longest datagram of the kernel. A short buffer would make it walk a long set far more often.
const BUFFER_BYTES: usize = 64 << 10;

thread_local! {
    /// The socket of [`generation`], which is called every second.
    static SOCKET: Cell<Option<Socket>> = const { Cell::new(None) };
}

/// Returns a number that differs after each change of nftables in a network namespace. That is the namespace in which the
/// calling thread first called this function.
pub(crate) fn generation() -> io::Result<u32> {
    let socket = SOCKET.take().map_or_else(open, Ok)?;
    let generation = generation_at(&socket)?;
    SOCKET.set(Some(socket));
    Ok(generation)
}

fn generation_at(socket: &Socket) -> io::Result<u32> {
    let answers = exchange(socket, &message(GET_GENERATION, 0, None)?, 1)?;
    let id = answers.first().and_then(|answer| attribute(answer, GENERATION)?.try_into().ok());
    id.map(u32::from_be_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Returns false if the kernel lacks a table such as `ip filter`, or all of nftables.
pub(crate) fn may_exist(table: &str) -> bool {
    let found =
        open().and_then(|socket| exchange(&socket, &message(GET_TABLE, 0, Some(table))?, 1));
    found.err().is_none_or(|error| {
        let absences = [
            libc::ENOENT,
            libc::EINVAL,
            libc::EOPNOTSUPP,
            libc::EPROTONOSUPPORT,
            libc::EAFNOSUPPORT,
        ];
        error.raw_os_error().is_none_or(|errno| !absences.contains(&errno))
    })
}

/// Returns the comments of a table's rules, in their order.
///
/// # Errors
/// The kernel has no nftables.
pub fn comments(table: &str) -> io::Result<Vec<String>> {
    let rules = exchange(&open()?, &message(GET_RULE, NLM_F_DUMP, Some(table))?, usize::MAX)?;
    // A comment is an item of kind 0, with a length and a final zero (`libnftnl/udata.h`).
    let comments = rules.iter().filter_map(|rule| match &attribute(rule, RULE_USER_DATA)?[..] {
        [0, _, text @ .., 0] => String::from_utf8(text.into()).ok(),
        _ => None,
    });
    Ok(comments.collect())
}

/// Returns the keys of some sets whose elements have counters, each with its packets. A missing set is empty.
///
/// # Errors
/// The kernel has no nftables.
pub fn counters(
    table: &str,
    sets: impl IntoIterator<Item = String>,
) -> io::Result<Vec<(Vec<u8>, u64)>> {
    let (socket, mut answers) = (open()?, Vec::new());
    for set in sets {
        let request =
            message_with(GET_ELEMENT, NLM_F_DUMP, Some(table), &text(ELEMENTS_SET, &set))?;
        match exchange(&socket, &request, usize::MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            more => answers.extend(more?),
        }
    }
    let mut all = Vec::new();
    for list in answers.iter().filter_map(|answer| attribute(answer, ELEMENTS)) {
        all.extend(NlasIterator::new(&list[..]).map_while(Result::ok).filter_map(|element| {
            let packets = nested(element.value(), &ELEMENT_PACKETS)?.try_into().ok()?;
            Some((nested(element.value(), &ELEMENT_KEY)?, u64::from_be_bytes(packets)))
        }));
    }
    Ok(all)
}

/// Returns the packets of a named counter. `nft list counters` would first read all sets of all tables, which takes seconds beside
/// a long block list.
pub(crate) fn packets(table: &str, counter: &str) -> io::Result<u64> {
    let object = [text(OBJECT_NAME, counter), encode(OBJECT_KIND, &COUNTER.to_be_bytes())].concat();
    let answers = exchange(&open()?, &message_with(GET_OBJECT, 0, Some(table), &object)?, 1)?;
    let packets =
        answers.first().and_then(|it| nested(it.get(4..)?, &COUNTER_PACKETS)?.try_into().ok());
    packets.map(u64::from_be_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// An address that enters or leaves a named set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetChange {
    /// The name of the set.
    pub set: String,
    /// The address.
    pub ip: IpAddr,
    /// False if the address leaves.
    pub enters: bool,
}

/// Changes the sets of a table in one transaction. This is much cheaper than a run of `nft`.
///
/// # Errors
/// A set or a leaving address is missing, or the changes do not fit into the socket's buffer. Nothing has changed.
pub(crate) fn change_sets(table: &str, changes: &[SetChange]) -> io::Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut batch = message(BEGIN_BATCH, 0, None)?;
    for (number, SetChange { set, ip, enters }) in (1..).zip(changes) {
        let [key, value] = ELEMENT_KEY;
        let value = match ip {
            IpAddr::V4(ip) => encode(value, &ip.octets()),
            IpAddr::V6(ip) => encode(value, &ip.octets()),
        };
        let list = [key, LIST_ITEM, ELEMENTS]
            .iter()
            .fold(value, |inner, kind| encode(kind | NLA_F_NESTED, &inner));
        // The kernel reports each error, and does so before it acknowledges the last change.
        let flags = if number == changes.len() { NLM_F_ACK } else { 0 };
        let kind = if *enters { ADD_ELEMENT } else { DELETE_ELEMENT };
        batch.extend(message_with(
            kind,
            flags,
            Some(table),
            &[text(ELEMENTS_SET, set), list].concat(),
        )?);
    }
    batch.extend(message(END_BATCH, 0, None)?);
    exchange(&open()?, &batch, 1).map(drop)
}

/// Deletes a table such as `ip filter`, if it exists.
pub(crate) fn delete(table: &str) -> io::Result<()> {
    let batch = [
        message(BEGIN_BATCH, 0, None)?,
        message(DELETE_TABLE, NLM_F_ACK, Some(table))?,
        message(END_BATCH, 0, None)?,
    ];
    match exchange(&open()?, &batch.concat(), 1) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the names of all tables, such as `inet filter`.
pub(crate) fn tables() -> io::Result<Vec<String>> {
    let tables = exchange(&open()?, &message(GET_TABLE, NLM_F_DUMP, None)?, usize::MAX)?;
    Ok(tables.iter().filter_map(|table| table_name(table)).collect())
}

/// Returns true if a table such as `inet firewalld` exists, and only its owner may change it.
pub(crate) fn is_owned(table: &str) -> io::Result<bool> {
    let answers = match exchange(&open()?, &message(GET_TABLE, 0, Some(table))?, 1) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        answers => answers?,
    };
    let flags = answers.first().and_then(|table| attribute(table, TABLE_FLAGS)?.try_into().ok());
    Ok(flags.is_some_and(|flags| u32::from_be_bytes(flags) & TABLE_IS_OWNED != 0))
}

/// Returns the name of the table in a message about a table or a set.
fn table_name(object: &[u8]) -> Option<String> {
    let (family, _) = FAMILIES.iter().find(|(_, number)| object.first() == Some(number))?;
    let name = attribute(object, TABLE_NAME)?;
    Some(format!("{family} {}", String::from_utf8_lossy(&name).trim_end_matches('\0')))
}

/// Returns the tables that have a set on which `nft` before 1.1.2 crashes, such as `inet f2b-table`.
pub(crate) fn harmful_tables() -> io::Result<Vec<String>> {
    let sets = exchange(&open()?, &message(GET_SET, NLM_F_DUMP, None)?, usize::MAX)?;
    let harmful =
        sets.iter().filter(|set| attribute(set, SET_USER_DATA).is_some_and(|it| is_harmful(&it)));
    let mut tables: Vec<String> = harmful.filter_map(|set| table_name(set)).collect();
    tables.dedup();
    Ok(tables)
}

/// Returns true if a set's user data describe its key or its value as a constant, which earlier versions cannot parse.
/// The data are items of a kind, a length and a value (`libnftnl/udata.h`).
fn is_harmful(mut data: &[u8]) -> bool {
    /// `NFTNL_UDATA_SET_KEY_TYPEOF` and `NFTNL_UDATA_SET_DATA_TYPEOF`.
    const TYPEOF: [u8; 2] = [3, 4];
    /// The first item in these: the kind of expression is `EXPR_VALUE`.
    const CONSTANT: u32 = 4;
    while let [kind, length, rest @ ..] = data
        && let Some((value, rest)) = rest.split_at_checked(usize::from(*length))
    {
        let expression = value.strip_prefix(&[0, 4]);
        if TYPEOF.contains(kind)
            && expression.is_some_and(|it| it.starts_with(&CONSTANT.to_ne_bytes()))
        {
            return true;
        }
        data = rest;
    }
    false
}

fn open() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    // An error must not repeat its request, which may be longer than the buffer.
    socket.set_cap_ack(true)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Encodes a request, perhaps about a table such as `ip filter`.
fn message(kind: u16, flags: u16, table: Option<&str>) -> io::Result<Vec<u8>> {
    message_with(kind, flags, table, &[])
}

/// Encodes an attribute with a text.
fn text(kind: u16, text: &str) -> Vec<u8> {
    encode(kind, &[text.as_bytes(), &[0]].concat())
}

fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut attribute = [length as u16, kind].map(u16::to_ne_bytes).concat();
    attribute.extend(value);
    attribute.resize(length.next_multiple_of(4), 0);
    attribute
}

fn message_with(kind: u16, flags: u16, table: Option<&str>, more: &[u8]) -> io::Result<Vec<u8>> {
    let (mut family, mut attributes) = (0, Vec::new());
    if let Some(table) = table {
        let (word, name) = table.split_once(' ').ok_or(io::ErrorKind::InvalidInput)?;
        let known = FAMILIES.iter().find(|(known, _)| *known == word);
        family = known.ok_or(io::ErrorKind::InvalidInput)?.1;
        attributes = text(TABLE_NAME, name);
    }
    attributes.extend(more);
    let mut message = Vec::from((20 + attributes.len() as u32).to_ne_bytes());
    message.extend([kind, NLM_F_REQUEST | flags].map(u16::to_ne_bytes).as_flattened());
    message.extend([0; 8]);
    message.extend([family, 0]);
    message.extend(SUBSYSTEM.to_be_bytes());
    message.extend(attributes);
    Ok(message)
}

/// Sends a request, and returns the payloads of the first answers. If there are more than `limit`, the socket is of no
/// further use.
fn exchange(socket: &Socket, request: &[u8], limit: usize) -> io::Result<Vec<Vec<u8>>> {
    let mut answers = Vec::new();
    exchange_while(socket, request, |answer| {
        answers.push(answer.to_vec());
        answers.len() < limit
    })?;
    Ok(answers)
}

/// Sends a request, and passes the payloads of the answers to a function until that returns false.
fn exchange_while(
    socket: &Socket,
    request: &[u8],
    mut wants_more: impl FnMut(&[u8]) -> bool,
) -> io::Result<()> {
    socket.send(request, 0)?;
    let mut datagram = Vec::with_capacity(BUFFER_BYTES);
    loop {
        datagram.clear();
        socket.recv(&mut datagram, 0)?;
        let mut rest = datagram.as_slice();
        while !rest.is_empty() {
            let answer = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            if matches!(answer.message_type(), NLMSG_ERROR | NLMSG_DONE) {
                return match answer.payload().first_chunk().copied().map_or(0, i32::from_ne_bytes) {
                    0 => Ok(()),
                    errno => Err(io::Error::from_raw_os_error(-errno)),
                };
            }
            if !wants_more(answer.payload()) {
                return Ok(());
            }
            rest = rest.get((answer.length() as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Returns the value of an attribute. They follow the four bytes of `nfgenmsg`.
fn attribute(payload: &[u8], kind: u16) -> Option<Vec<u8>> {
    nested(payload.get(4..)?, &[kind])
}

/// Returns the value at the end of a path of attributes.
fn nested(attributes: &[u8], path: &[u16]) -> Option<Vec<u8>> {
    let Some((kind, rest)) = path.split_first() else { return Some(attributes.to_vec()) };
    let mut all = NlasIterator::new(attributes).map_while(Result::ok);
    nested(all.find(|attribute| attribute.kind() == *kind)?.value(), rest)
}
