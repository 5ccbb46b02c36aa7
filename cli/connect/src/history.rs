//! The suffix that keeps the message ids of a source's histories apart.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::bucket::Key;

/// A source that starts over uses its offsets or ids again, and the stream would drop the new records as duplicates. The first
/// history has no suffix. A connector saves a new one before it publishes with it, so a successor repeats the same ids.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct History(String);

impl History {
    /// Random, because a counter would repeat after the position was deleted or restored.
    pub(crate) fn another() -> Self {
        Self(format!("@{:08x}", rand::random::<u32>()))
    }

    /// For a source that has read the key and found no position. It may have had one that was deleted.
    pub(crate) fn without_position(key: &Key) -> Self {
        if key.revision() == 0 { Self::default() } else { Self::another() }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
