//! The messages between a server and its workers, which are the same binary. Each is preceded by its length.

use bytes::Bytes;
use levee_events::Invalid;
use prost::Message;

/// The limit on a response.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// What a request's text is, and what its inputs are.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd, prost::Enumeration)]
pub(super) enum Kind {
    /// A jq program, and structured events.
    Transform = 0,
    /// A JSON Schema, and the data of events.
    Schema = 1,
    /// A JSON Schema, and schemas that are to replace it.
    Comparison = 2,
}

/// A request is complete in itself, so that any worker can serve it. Without inputs, it only compiles the text.
#[derive(Message)]
pub(super) struct Request {
    #[prost(enumeration = "Kind", tag = "1")]
    pub(super) kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) text: Bytes,
    #[prost(message, repeated, tag = "3")]
    pub(super) inputs: Vec<Input>,
}

#[derive(Clone, Message)]
pub(super) struct Input {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) bytes: Bytes,
    /// For a schema: whether the event's content type allows JSON.
    #[prost(bool, tag = "2")]
    pub(super) may_be_json: bool,
}

#[derive(Message)]
pub(super) struct Response {
    /// Why the text does not compile. There are no outcomes then.
    #[prost(message, optional, tag = "1")]
    pub(super) compile_error: Option<Error>,
    /// The outcomes of the first inputs, at least one. A worker leaves the rest when its turn is over.
    #[prost(message, repeated, tag = "2")]
    pub(super) outcomes: Vec<Outcome>,
    /// In a worker's first response: why it has no system call filter.
    #[prost(string, optional, tag = "3")]
    pub(super) seccomp_error: Option<String>,
}

#[derive(Message)]
pub(super) struct Outcome {
    /// What a transform output.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(super) output: Option<Bytes>,
    /// A transform's error, a schema's violations, or why a schema is incompatible.
    #[prost(message, repeated, tag = "2")]
    pub(super) errors: Vec<Error>,
}

#[derive(Message)]
pub(super) struct Error {
    #[prost(string, tag = "1")]
    pointer: String,
    #[prost(string, tag = "2")]
    detail: String,
}

impl From<Invalid> for Error {
    fn from(Invalid { pointer, detail }: Invalid) -> Self {
        Self { pointer, detail }
    }
}

impl From<Error> for Invalid {
    fn from(Error { pointer, detail }: Error) -> Self {
        Self { pointer, detail }
    }
}

/// A message after its length, which has four bytes.
pub(super) fn frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(4 + length);
    frame.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    message.encode(&mut frame).expect("a vector grows");
    frame
}
