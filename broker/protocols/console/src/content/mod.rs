//! The contents of streams and buckets. Reading needs the permission for `STREAM.MSG.GET`, and omits the subjects that the
//! user's subscribe permissions deny, as in the event gateway.

mod criteria;
pub(crate) mod keys;
mod message;
pub(crate) mod messages;
pub(crate) mod objects;
pub(crate) mod publish;
pub(crate) mod redrive;
mod subjects;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::Duration;

use levee_gateway::{Client, Problem, Source};
use levee_protocol::api::Endpoint;
use levee_protocol::ids::StreamName;

use crate::console::{Console, no_jetstream};

/// How long a follower waits for a message. It is below the time that a fetch may take.
const FOLLOW_WAIT: Duration = Duration::from_millis(2500);

/// A stream of the user's account that it may read.
fn source(console: &Console, client: &Client, stream: &StreamName) -> Result<Source, Problem> {
    client.require_api(Endpoint::MessageGet, &[stream.as_str()])?;
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    let source = Source {
        jetstream: Arc::clone(jetstream),
        account: client.account().clone(),
        stream: stream.to_string(),
    };
    if source.exists() { Ok(source) } else { Err(Problem::not_found("stream", stream.as_str())) }
}
