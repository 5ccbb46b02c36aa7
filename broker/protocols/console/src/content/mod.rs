//! The contents of streams and buckets. Reading needs the permission for `STREAM.MSG.GET`, and omits the subjects that the
//! user's subscribe permissions deny, as in the event gateway.

mod criteria;
pub(crate) mod keys;
mod message;
pub(crate) mod messages;
pub(crate) mod objects;
mod partitioned;
pub(crate) mod publish;
pub(crate) mod redrive;
mod scan;
mod subjects;
mod text;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::Duration;

use levee_gateway::{Client, Problem, Source};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::StreamName;

use crate::console::{Console, no_jetstream};

/// How long a follower waits for a message. It is below the time that a fetch may take.
const FOLLOW_WAIT: Duration = Duration::from_millis(2500);

/// A stream of the user's account that it may read.
fn source(console: &Console, client: &Client, stream: &StreamName) -> Result<Source, Problem> {
    let source = permitted_source(console, client, stream)?;
    if source.exists() { Ok(source) } else { Err(Problem::not_found("stream", stream.as_str())) }
}

/// The same, for a stream that may be missing or partitioned.
fn permitted_source(console: &Console, client: &Client, stream: &StreamName) -> Result<Source, Problem> {
    client.require_api(Endpoint::MessageGet, &[stream.as_str()])?;
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    Ok(Source {
        jetstream: Arc::clone(jetstream),
        account: client.account().clone(),
        stream: stream.to_string(),
    })
}
