//! Whether the configured key opens the store.

use levee_config::JetStream;
use levee_storage::{KeyMatch, match_key};

use super::{Finding, Verdict};

const CHECK: &str = "encryption";
/// Even a random key that is shorter has less than 100 bits.
const KEY_CHARS_MIN: usize = 16;

/// Has no findings for a plain store without a key.
pub(super) fn check(jetstream: &JetStream) -> Vec<Finding> {
    let encryption = jetstream.encryption.as_ref();
    let finding = match (match_key(&jetstream.data_dir(), encryption), encryption) {
        (Err(error), _) => Verdict::Failed.of(CHECK, error.to_string()),
        (Ok(_), None) => return Vec::new(),
        (Ok(KeyMatch::NotEncrypted), Some(encryption)) => {
            Verdict::Ok.of(CHECK, format!("the next start encrypts the store with {}", encryption.cipher))
        }
        (Ok(KeyMatch::Previous), Some(_)) => {
            Verdict::Ok.of(CHECK, "prev_key opens the store; the next start switches it to key")
        }
        (Ok(KeyMatch::Current), Some(encryption)) if encryption.previous_key.is_some() => {
            Verdict::Warning.of(CHECK, "key opens the store; remove prev_key")
        }
        (Ok(KeyMatch::Current), Some(_)) => Verdict::Ok.of(CHECK, "key opens the store"),
    };
    let is_short = encryption.is_some_and(|encryption| encryption.key.chars().count() < KEY_CHARS_MIN);
    let short = is_short.then(|| {
        Verdict::Warning
            .of(CHECK, format!("key has fewer than {KEY_CHARS_MIN} characters, and may be guessed"))
    });
    [finding].into_iter().chain(short).collect()
}
