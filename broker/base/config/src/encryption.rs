//! `jetstream { key, prev_key, cipher }`: encryption at rest.

use levee_protocol::encryption::{Cipher, Encryption};

use super::grammar::{Entry, Problem};
use super::options::{credential, text};

const KEY: [&str; 3] = ["key", "ek", "encryption_key"];
const PREVIOUS_KEY: [&str; 3] = ["prev_key", "prev_ek", "prev_encryption_key"];

/// Whether the option of this lowercase name holds a key.
pub(super) fn is_secret(option: &str) -> bool {
    KEY.contains(&option) || PREVIOUS_KEY.contains(&option)
}

/// The options that were read so far.
#[derive(Default)]
pub(super) struct EncryptionDraft {
    key: Option<String>,
    /// With the problem that it is without a key.
    previous_key: Option<(String, Problem)>,
    cipher: Option<Cipher>,
}

impl EncryptionDraft {
    pub(super) fn takes(option: &str) -> bool {
        option == "cipher" || is_secret(option)
    }

    pub(super) fn read(&mut self, entry: &Entry, option: &str) -> Result<(), Problem> {
        if KEY.contains(&option) {
            self.key = Some(credential(entry)?);
        } else if PREVIOUS_KEY.contains(&option) {
            let alone =
                entry.problem(format!("{} needs a `key`; an encrypted store stays encrypted", entry.key));
            // An empty one lets a template keep the option between rotations.
            self.previous_key = Some((text(entry)?, alone)).filter(|(key, _)| !key.is_empty());
        } else {
            self.cipher = Some(cipher(entry)?);
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Option<Encryption>, Problem> {
        let (previous_key, alone) = self.previous_key.unzip();
        let Some(key) = self.key else { return alone.map_or(Ok(None), Err) };
        let cipher = self.cipher.unwrap_or_else(Cipher::fastest);
        Ok(Some(Encryption { previous_key, cipher, ..Encryption::new(key) }))
    }
}

fn cipher(entry: &Entry) -> Result<Cipher, Problem> {
    let name = text(entry)?;
    match name.to_ascii_lowercase().as_str() {
        "chacha" | "chachapoly" => Ok(Cipher::ChaCha),
        "aes" => Ok(Cipher::Aes),
        _ => Err(entry.problem(format!("Unknown cipher type: {name:?}; use `aes` or `chachapoly`"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::tests::Memory;
    use crate::{Config, Flags};

    fn load(options: &str) -> Result<Config, String> {
        let source = Memory(HashMap::from([("c.conf", format!("jetstream {{ {options} }}"))]));
        let flags = Flags::parse(["--config=c.conf".to_owned()]).unwrap();
        Config::load(Config::default(), &flags, &source).map_err(|error| error.to_string())
    }

    fn encryption(options: &str) -> Option<Encryption> {
        load(options).unwrap().jetstream.unwrap().encryption
    }

    #[test]
    fn the_names_of_nats_server_are_accepted() {
        for (key, previous) in KEY.into_iter().zip(PREVIOUS_KEY) {
            let expected = Encryption { previous_key: Some("old".into()), ..Encryption::new("new") };
            assert_eq!(encryption(&format!("{key}: new, {previous}: old")), Some(expected));
        }
        for (name, cipher) in
            [("AES", Cipher::Aes), ("ChaCha", Cipher::ChaCha), ("chachapoly", Cipher::ChaCha)]
        {
            assert_eq!(encryption(&format!("key: new, cipher: {name}")).unwrap().cipher, cipher);
        }
        assert_eq!(encryption("key: new, prev_key: \"\""), Some(Encryption::new("new")));
        assert_eq!(encryption("cipher: aes"), None);
    }

    #[test]
    fn options_that_would_silently_leave_the_store_unencrypted_are_refused() {
        for (options, problem) in [
            ("key: \"\"", "key must not be empty"),
            ("key: 1234", "key must be a string"),
            ("prev_key: old", "prev_key needs a `key`"),
            ("key: new, cipher: des", "Unknown cipher type: \"des\""),
        ] {
            let refused = load(options).unwrap_err();
            assert!(refused.contains(problem), "{refused}");
        }
    }

    #[test]
    fn the_keys_are_neither_in_the_digest_nor_in_debug_output() {
        let [one, other] =
            ["key: hunter2, prev_ek: hunter1", "key: b, prev_ek: a"].map(|text| load(text).unwrap());

        assert!(!format!("{one:?}").contains("hunter"));
        assert_eq!(one.file.unwrap().digest, other.file.unwrap().digest);
    }
}
