//! The keys that a mistyped one may have meant.

/// No option has a longer key.
const KEY_BYTES_MAX: usize = 48;
const LETTERS: &str = "abcdefghijklmnopqrstuvwxyz_";

/// Every key that is one edit away, the likelier mistakes first: hyphens, swapped letters, a missing, an extra and a wrong letter.
pub(super) fn near(key: &str) -> Vec<String> {
    if !key.is_ascii() || !(3..=KEY_BYTES_MAX).contains(&key.len()) {
        return Vec::new();
    }
    let splits = || (0..key.len()).map(|at| key.split_at(at));
    let mut keys = vec![key.replace('-', "_")];
    for (head, tail) in splits().take(key.len() - 1) {
        keys.push(format!("{head}{}{}{}", &tail[1..2], &tail[..1], &tail[2..]));
    }
    for (head, tail) in splits().chain([(key, "")]) {
        keys.extend(LETTERS.chars().map(|letter| format!("{head}{letter}{tail}")));
    }
    keys.extend(splits().map(|(head, tail)| format!("{head}{}", &tail[1..])));
    for (head, tail) in splits() {
        keys.extend(LETTERS.chars().map(|letter| format!("{head}{letter}{}", &tail[1..])));
    }
    keys
}
