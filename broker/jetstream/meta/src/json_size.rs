//! Sizes of JSON, for responses and advisories that must fit a message.

/// An upper bound on the size of `text` as a JSON string.
pub fn json_bytes(text: &[u8]) -> usize {
    let bytes = |byte: &u8| match byte {
        0..=0x1f => 6,
        b'"' | b'\\' => 2,
        // Invalid UTF-8 becomes a three-byte replacement character.
        0x80.. => 3,
        _ => 1,
    };
    text.iter().map(bytes).sum()
}
