//! Returns a settled message to one consumer, for `levee redrive`.

use serde::{Deserialize, Serialize};

use crate::ids::Seq;
use crate::time::Timestamp;

/// Returns a message.
#[derive(Clone, Copy, Debug)]
pub struct ReturnRequest(pub Original);

/// Changes nothing, and gets the response that a [`ReturnRequest`] would get.
#[derive(Clone, Copy, Debug)]
pub struct ReturnCheckRequest(pub Original);

/// A stored message.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Original {
    /// Its sequence.
    pub only: Seq,
    /// Its timestamp. The sequence may belong to another message after a promotion, or in a stream that was created again.
    pub time: Timestamp,
    /// The mark of the return after which the dead letter was written, or 0. If it is set, a message that the consumer has settled
    /// after a later return is not returned again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub letter_mark: Option<u64>,
}

/// The response.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Returned {
    /// Whether the consumer had the message or was going to get it, so that nothing has changed.
    pub duplicate: bool,
    /// Whether the consumer has settled it after a return that followed [`Original::letter_mark`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finished: bool,
}
