//! The largest lanes of a consumer, and why it waits (broker/design/consumers.md).

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The most lanes in a response.
pub const LANES_LISTED_MAX: usize = 20;
/// A longer key is cut to this many bytes in a response.
pub const KEY_BYTES_MAX: usize = 256;

/// The response. A consumer without `levee.fair`, `levee.priority` and `levee.key` has no lanes.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerLanes {
    /// The lanes with the largest backlogs, largest first.
    pub lanes: Vec<Lane>,
    /// The number of lanes that have a backlog. A lane counts once in each partition.
    pub num_lanes: u64,
    /// The pending messages that are in no lane yet.
    pub num_unsorted: u64,
    /// Why it delivers nothing now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<Wait>,
}

/// The undelivered messages of one key and level.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lane {
    /// `None` for the messages without a key, and for a consumer that has only `levee.priority`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The filter of `levee.priority` that its messages match. `None` if they match none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    /// The number of its undelivered messages.
    pub backlog: u64,
    /// The number of its messages that are delivered and not settled.
    pub in_flight: u64,
    /// When its oldest undelivered message was stored.
    pub oldest: Timestamp,
}

/// Why a consumer delivers nothing. Of several partitions, the earliest variant is reported.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wait {
    /// It is paused.
    Resume,
    /// It has `max_ack_pending` unacked messages, or the lanes with a backlog have their shares of that.
    Acks,
    /// No pull request waits, or the deliver subject has no subscriber that takes more.
    Workers,
    /// It is reading its backlog to find the lanes.
    Sorting,
    /// With `levee.key`, each key that has a backlog has a message in flight.
    Keys,
    /// Nothing is pending.
    Messages,
}

impl ConsumerLanes {
    /// Adds the lanes of another partition. Call [`keep_largest`](Self::keep_largest) after the last one.
    pub fn add_part(&mut self, part: Self) {
        self.num_lanes += part.num_lanes;
        self.num_unsorted += part.num_unsorted;
        self.waits_for = self.waits_for.zip(part.waits_for).map(|(one, other)| one.min(other));
        for lane in part.lanes {
            match self.lanes.iter_mut().find(|known| known.key == lane.key && known.level == lane.level) {
                Some(known) => {
                    known.backlog += lane.backlog;
                    known.in_flight += lane.in_flight;
                    known.oldest = known.oldest.min(lane.oldest);
                }
                None => self.lanes.push(lane),
            }
        }
    }

    /// Sorts the lanes, and drops those beyond [`LANES_LISTED_MAX`].
    pub fn keep_largest(&mut self) {
        self.lanes.sort_by_key(|lane| (std::cmp::Reverse(lane.backlog), lane.oldest));
        self.lanes.truncate(LANES_LISTED_MAX);
    }
}
