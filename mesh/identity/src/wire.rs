//! The binary fields of statements and tokens, and their form in JSON.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use portolan_model::TaskId;
use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

/// An error that says that bytes are not what they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the data is corrupt or comes from a newer version")]
pub struct Malformed;

/// The bytes that are still to be parsed.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        self.0.split_off(..length).ok_or(Malformed)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        self.take(N)?.try_into().map_err(|_| Malformed)
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Malformed> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn flag(&mut self) -> Result<bool, Malformed> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }

    pub(crate) fn short(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_be_bytes)
    }

    /// Parses a name after its length.
    pub(crate) fn name(&mut self) -> Result<String, Malformed> {
        let length = self.byte()?;
        let name = str::from_utf8(self.take(length.into())?).map_err(|_| Malformed)?;
        is_name(name).then(|| name.to_owned()).ok_or(Malformed)
    }

    /// Fails if bytes are left.
    pub(crate) fn finish(self) -> Result<(), Malformed> {
        self.0.is_empty().then_some(()).ok_or(Malformed)
    }
}

/// Returns true for a text that can name a node or a cluster. Docker's ids also follow this rule.
pub(crate) fn is_name(text: &str) -> bool {
    text.parse::<TaskId>().is_ok_and(|name| name.as_str() == text)
}

/// Appends a name after its length. A name has at most 63 bytes.
pub(crate) fn put_name(bytes: &mut Vec<u8>, name: &str) {
    bytes.push(name.len() as u8);
    bytes.extend(name.as_bytes());
}

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&STANDARD.encode(bytes))
}

/// Parses base64. The error does not quote the text, which may be a secret.
pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(
    from: D,
) -> Result<T, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(from)?).ok();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| D::Error::custom(Malformed))
}
