//! Reads the file of a block list, as Spamhaus, FireHOL and IPsum publish theirs.
//!
//! One line that cannot be read refuses the whole file, which is then probably an error page.

#![expect(clippy::doc_markdown, reason = "these are the names of projects")]

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    net::IpAddr,
    path::Path,
};

use ipnetwork::IpNetwork;
use portolan_api::MAX_LIST_ENTRIES;
use portolan_command::failure::Failure;
use serde_json::Value;

const MAX_BYTES: u64 = 64 << 20;
/// The number of characters of a wrong line that an error shows.
const SHOWN: usize = 60;

/// Returns the different ranges in a file, or in standard input for `-`.
pub(super) fn read(file: &Path) -> Result<Vec<IpNetwork>, Failure> {
    let is_stdin = file == Path::new("-");
    let source = if is_stdin { "stdin".to_owned() } else { file.display().to_string() };
    let mut bytes = Vec::new();
    let read = if is_stdin {
        io::stdin().take(MAX_BYTES + 1).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes))
    };
    let ranges = match read {
        Err(error) => Err(format!(
            " cannot be read: {}; {}",
            portolan_config::reason(&error),
            portolan_config::remedy(&error, "give the path of a file with addresses")
        )),
        Ok(size) if size as u64 > MAX_BYTES => {
            Err(format!(" it is longer than {} MiB; give a shorter list", MAX_BYTES >> 20))
        }
        Ok(_) => parse(&decode(&bytes)),
    };
    ranges.map_err(|fault| Failure::input(format!("{source}:{fault}. No block list has changed")))
}

/// Returns the text of a file in UTF-8, or in UTF-16 with a byte order mark. Comments may have any encoding.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&rest.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// Returns the ranges in a text. An error follows the file's name and a colon.
fn parse(text: &str) -> Result<Vec<IpNetwork>, String> {
    let mut ranges = BTreeSet::new();
    let lines = text.lines().enumerate();
    for (index, line) in lines.flat_map(|(index, line)| line.split('\r').map(move |it| (index, it)))
    {
        // Each of several files that `cat` has joined may have a byte order mark.
        let line = line.trim_start_matches('\u{feff}').trim();
        let range = entry(line).map_err(|remedy| {
            let shown: String = line.chars().take(SHOWN).collect();
            format!("{}: cannot read '{}'; {remedy}", index + 1, shown.escape_debug())
        })?;
        ranges.extend(range);
        if ranges.len() > MAX_LIST_ENTRIES {
            return Err(format!(
                " it has more than the {MAX_LIST_ENTRIES} entries that a cluster holds; give a shorter list"
            ));
        }
    }
    if ranges.is_empty() {
        return Err(" it has no address; check its download, or remove the list with `portolan unban --list`".to_owned());
    }
    Ok(ranges.into_iter().collect())
}

/// Returns the range on a line, or `None` for a comment. The error is a remedy.
fn entry(line: &str) -> Result<Option<IpNetwork>, &'static str> {
    const REMEDY: &str = "begin each line with an address or a range such as 198.51.100.0/24, or with # for a comment";
    if line.starts_with('{') {
        // Spamhaus writes one JSON object on each line, and one about the list itself.
        let object: Value = serde_json::from_str(line).map_err(|_| REMEDY)?;
        return match object.get("cidr").and_then(Value::as_str) {
            Some(cidr) => range(cidr).map(Some).ok_or(REMEDY),
            None if object.get("type").is_some_and(|it| it == "metadata") => Ok(None),
            None => Err(REMEDY),
        };
    }
    let data = line.split(['#', ';']).next().unwrap_or_default();
    let mut columns =
        data.split(|it: char| it.is_whitespace() || it == ',').filter(|it| !it.is_empty());
    let Some(first) = columns.next() else { return Ok(None) };
    if ["0.0.0.0", "127.0.0.1"].contains(&first) && columns.clone().any(|it| it.contains('.')) {
        return Err("this is a hosts file, which blocks names; give a list of addresses");
    }
    // Taking only the first address of `FIRST - LAST` would let the others in.
    if columns
        .find(|it| *it != "-")
        .is_some_and(|it| range(it.trim_start_matches(['-', '/'])).is_some())
    {
        return Err(
            "write one address on each line, and a range with its prefix length, such as 198.51.100.0/24",
        );
    }
    range(first).map(Some).ok_or(REMEDY)
}

/// Parses an address or a range. Like `ipset`, it ignores the bits behind a range's prefix.
fn range(text: &str) -> Option<IpNetwork> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, bits)| (ip, Some(bits)));
    let ip: IpAddr = ip.parse().ok()?;
    let own = ip.to_canonical();
    let Some(prefix) = prefix else { return Some(own.into()) };
    let prefix = prefix.parse::<u8>().ok()?.checked_sub(if own == ip { 0 } else { 96 })?;
    IpNetwork::new(IpNetwork::new(own, prefix).ok()?.network(), prefix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        let ranges = parse(&decode(bytes))?;
        Ok(ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_forms_of_public_lists_are_read() {
        let plain = "192.0.2.0/24\n198.51.100.7\n";
        let utf16: Vec<u8> =
            format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for text in [
            &b"; A list\r\n192.0.2.0/24 ; SBL1\r\n198.51.100.7/32 ; SBL2\r\n"[..],
            b"\xef\xbb\xbf#\n# caf\xe9\n\n192.0.2.9/24\n198.51.100.7\n198.51.100.7",
            b"# IP\tlists\n198.51.100.7\t9\r::ffff:192.0.2.0/120,3\n",
            b"{\"cidr\":\"192.0.2.0/24\",\"rir\":\"x\"}\n{\"cidr\":\"198.51.100.7/32\"}\n{\"type\":\"metadata\"}\n",
            &utf16,
        ] {
            assert_eq!(read(text).as_deref(), Ok("192.0.2.0/24 198.51.100.7/32"), "{text:?}");
        }
    }

    #[test]
    fn a_file_that_is_not_a_whole_list_is_refused() {
        for (text, fault) in [
            ("# nothing\n", "no address"),
            ("<html>\n", "1: cannot read '<html>'"),
            ("192.0.2.1\n192.0.2\n", "2: cannot read"),
            ("0.0.0.0 ads.example", "hosts file"),
            ("192.0.2.1/33", "cannot read"),
            ("192.0.2.1 - 192.0.2.9", "prefix length"),
            ("192.0.2.0 255.255.255.0", "prefix length"),
            ("{\"error\":\"too many requests\"}", "cannot read"),
        ] {
            assert!(read(text.as_bytes()).is_err_and(|it| it.contains(fault)), "{text}");
        }
        let many =
            (0..=MAX_LIST_ENTRIES as u32).map(|it| IpAddr::from(it.to_be_bytes()).to_string());
        assert!(parse(&many.collect::<Vec<_>>().join("\n")).is_err_and(|it| it.contains("200000")));
    }
}
