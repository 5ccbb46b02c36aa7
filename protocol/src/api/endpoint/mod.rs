//! The `$JS.API` endpoints of release 0.6.0: subject, scope and response type.

/// The node that handles a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scope {
    /// The node that received it.
    Local,
    /// The leader of the meta group.
    Meta,
    /// The leader of the stream.
    Stream,
    /// The leader of the consumer, which is the leader of its stream.
    Consumer,
    /// Any node that holds the stream.
    Replica,
}

/// The body that a request must have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Body {
    /// JSON, or nothing.
    Json,
    /// Nothing; anything else is refused with 10038.
    Empty,
    /// Read by rules of its own and never refused for unknown fields.
    Special,
}

/// The accounts that may use an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Caller {
    /// Every account that has JetStream.
    Anyone,
    /// The system account. Calls from others are refused by Levee's own endpoints, and ignored by the rest.
    System,
    /// The account that the call names, and the system account; calls from others are ignored.
    Owner,
}
