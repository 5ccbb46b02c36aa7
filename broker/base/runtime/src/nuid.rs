//! Random names for ephemeral consumers and advisory ids. Letters and digits, as in NATS.

use crate::rng::Rng;

const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// A random name of `chars` letters and digits.
#[must_use]
pub fn generate(chars: usize) -> String {
    let mut rng = Rng::new();
    (0..chars).map(|_| char::from(ALPHABET[rng.below(ALPHABET.len())])).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_differ_and_are_fit_for_subjects() {
        let (one, other) = (super::generate(22), super::generate(22));

        assert_ne!(one, other);
        assert!(one.len() == 22 && one.chars().all(|c| c.is_ascii_alphanumeric()));
    }
}
