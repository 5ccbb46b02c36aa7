//! An estimate of the memory that a stream's state takes. It differs between replicas, so no rule may depend on it.

use super::StreamMachine;

/// An idle replica, with its Raft group.
const REPLICA_BYTES: usize = 75_000;
const CONSUMER_BYTES: usize = 5000;
/// An entry of the subject index, with its places in the table and the branches. A vacant one stays for the next subject.
const ENTRY_BYTES: usize = 88;
/// What the allocator adds to a subject's text.
const TEXT_PADDING_BYTES: usize = 12;
/// The list of a subject that has several messages, and each message in it.
const LIST_BYTES: usize = 64;
const LISTED_BYTES: usize = 23;
const MSG_ID_BYTES: usize = 48;
const REPLACEMENT_BYTES: usize = 250;
const TTL_BYTES: usize = 18;
const OVERDUE_BYTES: usize = 128;
const DELETED_PAGE_BYTES: usize = 560;

impl StreamMachine {
    /// The approximate bytes of the state. Called after every command, so it must take constant time.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let (messages, subjects) = (&self.messages, &self.messages.subjects);
        let older =
            if messages.keep_history { (messages.count as usize).saturating_sub(subjects.len()) } else { 0 };
        REPLICA_BYTES
            + self.consumers.len() * CONSUMER_BYTES
            + subjects.entries.len() * ENTRY_BYTES
            + subjects.len() * TEXT_PADDING_BYTES
            + subjects.text_bytes
            + older.min(subjects.len()) * LIST_BYTES
            + older * LISTED_BYTES
            + self.window.len() * MSG_ID_BYTES
            + self.recent_removals.bytes
            + self.erasures.list.bytes
            + self.replacements.len() * REPLACEMENT_BYTES
            + self.expiries.count as usize * TTL_BYTES
            + messages.overdue.size().count as usize * OVERDUE_BYTES
            + messages.deleted.bitmaps_max() * DELETED_PAGE_BYTES
    }

    /// How many subjects have messages.
    #[must_use]
    pub fn subject_count(&self) -> usize {
        self.messages.subjects.len()
    }

    /// Whether this subject has messages.
    #[must_use]
    pub fn has_subject(&self, subject: &[u8]) -> bool {
        self.messages.subjects.position(subject).is_some()
    }
}
