//! Reads another program's maps, often and without `nft`.

use std::io;

use netlink_packet_core::{NLM_F_DUMP, NlasIterator};
use netlink_sys::Socket;

use super::{
    ELEMENT_KEY, ELEMENTS, ELEMENTS_SET, GET_ELEMENT, attribute, exchange, generation_at,
    message_with, nested, open, text,
};

/// The nested attributes that lead from an element of a map to its value.
const ELEMENT_VALUE: [u16; 2] = [2, 1];
/// The number of listings among which one has to be consistent.
const ATTEMPTS: usize = 8;

/// A socket in one network namespace, which it keeps alive. Drop it after an error, because it may have unread
/// messages.
#[derive(Debug)]
pub struct MapReader(Socket);

/// An element of a map, in network byte order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapElement {
    /// The key, or the beginning of a range.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

impl MapReader {
    /// Opens a socket in the namespace of the calling thread.
    ///
    /// # Errors
    /// The kernel has no nftables.
    pub fn open() -> io::Result<Self> {
        open().map(Self)
    }

    /// Returns a number that differs after each nftables change in the namespace.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn generation(&self) -> io::Result<u32> {
        generation_at(&self.0)
    }

    /// Lists a map in a table such as `ip nat`. Returns `None` if the table or the map does not exist.
    ///
    /// # Errors
    /// The kernel refuses, or the namespace's rules keep changing.
    pub fn elements(&self, table: &str, map: &str) -> io::Result<Option<Vec<MapElement>>> {
        let request = message_with(GET_ELEMENT, NLM_F_DUMP, Some(table), &text(ELEMENTS_SET, map))?;
        for _ in 0..ATTEMPTS {
            let generation = self.generation()?;
            let answers = match exchange(&self.0, &request, usize::MAX) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                answers => answers?,
            };
            // A transaction can make a listing skip elements.
            if self.generation()? == generation {
                return Ok(Some(answers.iter().flat_map(|answer| parse(answer)).collect()));
            }
        }
        Err(io::Error::other("another program keeps changing the table"))
    }
}

fn parse(answer: &[u8]) -> Vec<MapElement> {
    let list = attribute(answer, ELEMENTS).unwrap_or_default();
    let items = NlasIterator::new(&list[..]).map_while(Result::ok);
    let elements = items.filter_map(|item| {
        let key = nested(item.value(), &ELEMENT_KEY)?;
        Some(MapElement { key, value: nested(item.value(), &ELEMENT_VALUE)? })
    });
    elements.collect()
}
