//! The dead-letter subject that a request sets.
//!
//! Only the client's server knows whether the user may publish there, and only the stream's cluster knows whether the subject is
//! new. So a server that passes such a request on marks it with a header. A client that sends this header only restricts itself.

use crate::api::consumer_policy::{DEAD_LETTER, DEFAULT_DEAD_LETTER};
use crate::api::endpoints::{Endpoint, Request};
use crate::api::envelope::{Strictness, parse_request};
use crate::api::{ConsumerCreateRequest, RestoreRequest, StreamConfigRequest};
use crate::ids::ConsumerName;

/// It comes first, so that no malformed header can hide it.
const MARK: &[u8] = b"NATS/1.0\r\nLevee-Dead-Letter-Denied: true\r\n";

/// What a request sets the subject on.
#[derive(Debug)]
pub enum Owner {
    /// A stream, as the default of its consumers.
    Stream,
    /// A consumer; `None` if the server generates its name.
    Consumer(Option<ConsumerName>),
}

/// Parses the subject of a request that can set a dead-letter subject, in any domain.
#[must_use]
pub fn declaration(subject: &[u8]) -> Option<Request<'_>> {
    // Each ack has a subject of its own, so no route cache spares it this call.
    if !subject.starts_with(b"$JS.") || subject.starts_with(b"$JS.ACK.") {
        return None;
    }
    let subject = std::str::from_utf8(subject).ok()?;
    Endpoint::parse(subject, subject.split('.').nth(1)).filter(|request| {
        matches!(
            request.endpoint,
            Endpoint::ConsumerCreate
                | Endpoint::ConsumerDurableCreate
                | Endpoint::StreamCreate
                | Endpoint::StreamUpdate
                | Endpoint::StreamRestore
        )
    })
}

/// The dead-letter subject in a request. It uses the handlers' parser, so they refuse whatever it cannot read.
#[must_use]
pub fn requested(request: &Request<'_>, body: &[u8]) -> Option<(Owner, String)> {
    let (owner, key, mut metadata) = match request.endpoint {
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => {
            let mut create: ConsumerCreateRequest = parse_request(body, Strictness::Lenient).ok()?;
            let name = create.bind(request).ok().flatten();
            (Owner::Consumer(name), DEAD_LETTER, create.config.metadata)
        }
        Endpoint::StreamCreate | Endpoint::StreamUpdate => {
            let change: StreamConfigRequest = parse_request(body, Strictness::Lenient).ok()?;
            (Owner::Stream, DEFAULT_DEAD_LETTER, change.config.metadata)
        }
        Endpoint::StreamRestore => {
            let restore: RestoreRequest = parse_request(body, Strictness::Lenient).ok()?;
            (Owner::Stream, DEFAULT_DEAD_LETTER, restore.config.metadata)
        }
        _ => return None,
    };
    Some((owner, metadata.remove(key).filter(|subject| !subject.is_empty())?))
}

/// The headers with which to pass a message on, if it sets a dead-letter subject that `may_publish` refuses.
pub fn marked_header(
    subject: &[u8],
    header: &[u8],
    body: &[u8],
    may_publish: impl FnOnce(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let (_, dead_letters) = requested(&declaration(subject)?, body)?;
    let is_denied = !may_publish(dead_letters.as_bytes());
    is_denied.then(|| [MARK, header.strip_prefix(b"NATS/1.0\r\n").unwrap_or(b"\r\n")].concat())
}

/// Whether these are the headers of [`marked_header`].
#[must_use]
pub fn is_marked(header: &[u8]) -> bool {
    header.starts_with(MARK)
}
