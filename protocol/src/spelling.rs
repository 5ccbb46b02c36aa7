//! Finds the key that a mistyped one means.

/// The similarity, from 0 to 1, from which a key is suggested.
const SIMILARITY_MIN: f64 = 0.6;
/// Bounds the work for a key that a client sent. No known key is nearly as long.
const TYPED_BYTES_MAX: usize = 128;
/// A longer list of keys would hide the error that it follows.
const LISTED_MAX: usize = 6;

/// The end of an error about an unknown key: the most similar of the known keys, or else all of them if they are few.
#[must_use]
pub fn advice(typed: &str, known: &[&str]) -> String {
    match closest(typed, known.iter().copied()) {
        Some(meant) => format!("; did you mean {meant:?}?"),
        None if (1..=LISTED_MAX).contains(&known.len()) => format!("; expected one of {}", known.join(", ")),
        None => String::new(),
    }
}

/// The most similar of the known keys, if any is similar. Case makes no difference.
pub fn closest<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let typed = (typed.len() <= TYPED_BYTES_MAX).then(|| typed.to_ascii_lowercase())?;
    let similarity = |key: &str| strsim::normalized_damerau_levenshtein(&typed, &key.to_ascii_lowercase());
    let rated = known.into_iter().map(|key| (similarity(key), key));
    let similar = rated.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN);
    similar.max_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, key)| key)
}
