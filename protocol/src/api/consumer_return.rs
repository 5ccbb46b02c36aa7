//! Returns a settled message to one consumer, for `levee redrive --failed-consumer`.
//!
//! It is a reset of one message, with the subject and the permission of `CONSUMER.RESET`. Its `seq` is an object, so a server that
//! does not know this form refuses it. It would ignore another field, and reset the whole consumer.

use serde::{Deserialize, Serialize};

use crate::ids::Seq;
use crate::time::Timestamp;

/// The body of the request.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct ReturnRequest {
    /// The message.
    pub seq: Original,
}

/// The body of a request that changes nothing, and gets the response that a return would get.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct CheckRequest {
    /// The message.
    pub seq: Checked,
}

/// Nests the message once more, so that a server which knows only returns refuses the request.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Checked {
    /// The message.
    pub check: Original,
}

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
