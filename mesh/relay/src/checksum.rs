//! The Internet checksum (RFC 1071), for packets that the relay builds itself.

/// Returns the checksum of consecutive parts. Only the last one may have an odd length.
pub(crate) fn checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| {
        let (pairs, rest) = part.as_chunks::<2>();
        pairs.iter().copied().chain(rest.first().map(|last| [*last, 0]))
    });
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(word));
        sum + u16::from(carry)
    });
    !sum
}
