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
}

/// The response.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Returned {
    /// Whether the consumer had the message or was going to get it, so that nothing has changed.
    pub duplicate: bool,
}
