//! The subjects whose publish permission stands for the use of a group or a transactional id.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');
/// A token cannot be empty, so this is the SHA-256 of no bytes.
const EMPTY: &str = "~e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// For a group.
#[must_use]
pub fn of_group(name: &str) -> String {
    format!("$KAFKA.group.{}", token(name))
}

/// For a transactional id, in which each dash ends a token.
#[must_use]
pub fn of_transaction(name: &str) -> String {
    name.split('-').fold("$KAFKA.transaction".to_owned(), |subject, part| subject + "." + &token(part))
}

/// Whether a permission names a group, or a part of a transactional id, by its hash. Only stored subjects have such tokens, so it
/// matches nothing.
#[must_use]
pub fn names_hash(filter: &str) -> bool {
    let is_digest = |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let name = ["$KAFKA.group.", "$KAFKA.transaction.", "$KAFKA.*."]
        .into_iter()
        .find_map(|start| filter.strip_prefix(start));
    name.is_some_and(|name| {
        name.split('.').any(|token| token != EMPTY && token.strip_prefix('~').is_some_and(is_digest))
    })
}

fn token(name: &str) -> String {
    if name.is_empty() { EMPTY.to_owned() } else { utf8_percent_encode(name, ESCAPED).to_string() }
}
