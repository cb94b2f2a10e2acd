//! Reads what tables contain, apart from all that packets change.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    io,
};

use netlink_packet_core::{NLM_F_DUMP, NlasIterator};
use netlink_sys::Socket;

use super::{
    ELEMENT_KEY, ELEMENTS, ELEMENTS_SET, GET_ELEMENT, GET_RULE, GET_SET, GET_TABLE, SUBSYSTEM,
    TABLE_NAME, attribute, exchange, exchange_while, generation_at, message, message_with, nested,
    open, text,
};

/// The number of elements of a set that a check reads.
pub(crate) const SAMPLE: usize = 256;
/// The number of readings among which one has to be consistent.
const ATTEMPTS: usize = 8;

const GET_CHAIN: u16 = SUBSYSTEM << 8 | 4;
const TABLE_FLAGS: u16 = 2;
const TABLE_HANDLE: u16 = 4;
/// The handle and the policy.
const CHAIN_DEFINITION: [u16; 2] = [2, 5];
const CHAIN_NAME: u16 = 3;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const EXPRESSION_NAME: u16 = 1;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_ANONYMOUS: u32 = 0x1;
const SET_TIMEOUT: u32 = 0x10;
const SET_DYNAMIC: u32 = 0x20;
const ELEMENT_FLAGS: u16 = 3;
const ELEMENT_EXPIRATION: u16 = 5;
const INTERVAL_END: u32 = 0x1;

/// The tables that exist, by their names.
pub(crate) type Contents = BTreeMap<String, TableContents>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TableContents {
    /// A number that differs each time that the table is created.
    pub instance: u64,
    /// True if the table has a flag such as `dormant`. No script sets one.
    pub has_flags: bool,
    pub chains: BTreeMap<String, Chain>,
    /// The named sets and maps that no packet changes.
    pub sets: BTreeMap<String, Set>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// A digest of [`CHAIN_DEFINITION`].
    pub definition: u64,
    /// A digest of each rule, without its counters.
    pub rules: Vec<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Set {
    /// The number of elements, up to [`SAMPLE`].
    pub elements: usize,
    /// `None` if there are more, or if they may expire.
    pub digest: Option<u64>,
}

/// An element of a set, or the beginning of a range.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Element {
    pub key: Vec<u8>,
    pub expires: bool,
    /// A digest of all attributes, or 0 if the element expires.
    digest: u64,
}

/// Returns the generation of nftables in the calling thread's present namespace.
pub(crate) fn generation() -> io::Result<u32> {
    generation_at(&open()?)
}

/// Reads some tables, and returns them with a generation at which they had these contents.
pub(crate) fn read(names: &[String]) -> io::Result<(Contents, u32)> {
    let mut socket = open()?;
    let mut last = None;
    for _ in 0..ATTEMPTS {
        let generation = generation_at(&socket)?;
        let mut all = Contents::new();
        for name in names {
            match table(&mut socket, name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => drop(all.insert(name.clone(), found?)),
            }
        }
        // Any transaction can make a listing skip entries, but hardly the same ones twice.
        if generation_at(&socket)? == generation || last.as_ref() == Some(&all) {
            return Ok((all, generation));
        }
        last = Some(all);
    }
    Err(io::Error::other("another program keeps changing the table"))
}

pub(crate) fn has_rules(contents: &Contents) -> bool {
    contents.values().flat_map(|table| table.chains.values()).any(|chain| !chain.rules.is_empty())
}

/// Reads all elements of a set.
pub(crate) fn elements(table: &str, set: &str) -> io::Result<BTreeSet<Element>> {
    first_elements(&mut open()?, table, set, usize::MAX)
}

fn table(socket: &mut Socket, name: &str) -> io::Result<TableContents> {
    let found = exchange(socket, &message(GET_TABLE, 0, Some(name))?, 1)?;
    let found = found.first().ok_or(io::ErrorKind::InvalidData)?;
    let mut table = TableContents {
        instance: digest(attribute(found, TABLE_HANDLE)),
        has_flags: number(attribute(found, TABLE_FLAGS)) != 0,
        ..TableContents::default()
    };
    let list = |kind| exchange(socket, &message(kind, NLM_F_DUMP, Some(name))?, usize::MAX);

    // The kernel lists the chains of all tables of the family.
    let own_name = attribute(found, TABLE_NAME);
    for chain in list(GET_CHAIN)?.iter().filter(|chain| attribute(chain, TABLE_NAME) == own_name) {
        table.chains.entry(string(chain, CHAIN_NAME)).or_default().definition =
            digest(CHAIN_DEFINITION.map(|kind| attribute(chain, kind)));
    }
    for rule in list(GET_RULE)? {
        table.chains.entry(string(&rule, RULE_CHAIN)).or_default().rules.push(rule_digest(&rule));
    }
    for set in list(GET_SET)? {
        let flags = number(attribute(&set, SET_FLAGS));
        if flags & (SET_ANONYMOUS | SET_DYNAMIC) == 0 {
            let set = string(&set, SET_NAME);
            let sample = first_elements(socket, name, &set, SAMPLE)?;
            let is_constant = sample.len() < SAMPLE && flags & SET_TIMEOUT == 0;
            let digest = is_constant.then(|| digest(&sample));
            table.sets.insert(set, Set { elements: sample.len(), digest });
        }
    }
    Ok(table)
}

fn first_elements(
    socket: &mut Socket,
    table: &str,
    set: &str,
    limit: usize,
) -> io::Result<BTreeSet<Element>> {
    let request = message_with(GET_ELEMENT, NLM_F_DUMP, Some(table), &text(ELEMENTS_SET, set))?;
    let mut all = BTreeSet::new();
    exchange_while(socket, &request, |answer| {
        let list = attribute(answer, ELEMENTS).unwrap_or_default();
        NlasIterator::new(&list[..]).map_while(Result::ok).all(|item| {
            all.extend(element(item.value()));
            all.len() < limit
        })
    })?;
    if all.len() == limit {
        // Only closing the socket ends the listing.
        *socket = open()?;
    }
    Ok(all)
}

fn element(attributes: &[u8]) -> Option<Element> {
    if number(nested(attributes, &[ELEMENT_FLAGS])) & INTERVAL_END != 0 {
        return None;
    }
    let expires = nested(attributes, &[ELEMENT_EXPIRATION]).is_some();
    Some(Element {
        key: nested(attributes, &ELEMENT_KEY).unwrap_or_default(),
        expires,
        digest: if expires { 0 } else { digest(attributes) },
    })
}

fn rule_digest(rule: &[u8]) -> u64 {
    let list = attribute(rule, RULE_EXPRESSIONS).unwrap_or_default();
    let expressions = NlasIterator::new(&list[..]).map_while(Result::ok);
    let constant = expressions
        .filter(|item| nested(item.value(), &[EXPRESSION_NAME]).as_deref() != Some(b"counter\0"));
    constant.fold(0, |earlier, item| digest((earlier, item.value())))
}

fn digest(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn string(payload: &[u8], kind: u16) -> String {
    let bytes = attribute(payload, kind).unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned()
}

/// Returns the value of an attribute of 32 bits. The kernel leaves out those that are 0.
fn number(value: Option<Vec<u8>>) -> u32 {
    value.and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes)
}
