//! Renames a key-value bucket or an object store. Its clients derive all subjects from its name, so a copy needs other ones.

use levee_protocol::api::{BucketKind, StreamConfig};
use levee_protocol::feed::ConsumerState;
use serde_json::Value;

const OBJECTS: &str = BucketKind::ObjectStore.subject_prefix();

/// The two names of a bucket.
#[derive(Clone)]
pub(super) struct Renaming {
    /// What precedes the name in a subject.
    root: &'static str,
    old: String,
    new: String,
}

impl Renaming {
    /// For a copy called `name`. `None` if the stream is no bucket. The error is the prefix that `name` would need.
    pub(super) fn of(config: &StreamConfig, name: &str) -> Option<Result<Self, &'static str>> {
        let kind = BucketKind::of_name(&config.name)?;
        let (prefix, root) = (kind.name_prefix(), kind.subject_prefix());
        // The mirror of a bucket has no subjects.
        let is_bucket = config.subjects.iter().all(|subject| subject.starts_with(root));
        let old = config.name.strip_prefix(prefix).filter(|_| is_bucket)?.to_owned();
        let new = name.strip_prefix(prefix).filter(|new| !new.is_empty()).ok_or(prefix);
        Some(new.map(|new| Self { root, old, new: new.to_owned() }))
    }

    /// Gives the copy its subjects, and room for the longer name in each of its messages, so that a full bucket loses none.
    pub(super) fn configure(&self, config: &mut StreamConfig, messages: u64) {
        let Self { root, old, new } = self;
        // An object's info has the name in its subject, and up to twice in its payload.
        let (tails, names): (&[&str], u64) =
            if *root == OBJECTS { (&["C.>", "M.>"], 3) } else { (&[">"], 1) };
        config.subjects = tails.iter().map(|tail| format!("{root}{new}.{tail}")).collect();
        if config.max_bytes > 0 {
            let growth = names * new.len().saturating_sub(old.len()) as u64;
            config.max_bytes = config.max_bytes.saturating_add_unsigned(growth.saturating_mul(messages));
        }
    }

    /// Writes a message's subject in the copy to `renamed`. Returns its payload, if that changes too.
    pub(super) fn message(&self, subject: &[u8], payload: &[u8], renamed: &mut Vec<u8>) -> Option<Vec<u8>> {
        renamed.clear();
        // A record has 16 bits for the length of its subject.
        let fits = |tail: &&[u8]| u16::try_from(self.root.len() + self.new.len() + tail.len()).is_ok();
        let Some(tail) = self.tail(subject).filter(fits) else {
            renamed.extend_from_slice(subject);
            return None;
        };
        [self.root.as_bytes(), self.new.as_bytes(), tail]
            .iter()
            .for_each(|part| renamed.extend_from_slice(part));
        if self.root != OBJECTS || !tail.starts_with(b".M.") {
            return None;
        }
        let mut info: Value = serde_json::from_slice(payload).ok()?;
        for path in ["/bucket", "/options/link/bucket"] {
            if let Some(name) = info.pointer_mut(path).filter(|name| name.as_str() == Some(&self.old)) {
                *name = self.new.as_str().into();
            }
        }
        Some(info.to_string().into_bytes())
    }

    /// Makes a consumer's filters match the copy's subjects.
    pub(super) fn consumer(&self, consumer: &mut ConsumerState) {
        let Ok(mut document) = serde_json::from_slice::<Value>(&consumer.document) else { return };
        let rename = |filter: &mut Value| {
            if let Some(tail) = filter.as_str().and_then(|filter| self.tail(filter.as_bytes())) {
                *filter = format!("{}{}{}", self.root, self.new, String::from_utf8_lossy(tail)).into();
            }
        };
        document.pointer_mut("/config/filter_subject").into_iter().for_each(rename);
        let several = document.pointer_mut("/config/filter_subjects").and_then(Value::as_array_mut);
        several.into_iter().flatten().for_each(rename);
        consumer.document = document.to_string().into();
    }

    /// What follows the bucket's name in a subject. In a mirror, that name is its origin's.
    fn tail<'a>(&self, subject: &'a [u8]) -> Option<&'a [u8]> {
        let rest = subject.strip_prefix(self.root.as_bytes())?;
        Some(&rest[rest.iter().position(|byte| *byte == b'.')?..])
    }
}
