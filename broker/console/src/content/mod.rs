//! The contents of streams and buckets. Reading needs the permission for `STREAM.MSG.GET`, and omits the subjects that the
//! user's subscribe permissions deny, as in the event gateway.

pub(crate) mod keys;
mod message;
pub(crate) mod messages;
pub(crate) mod objects;
pub(crate) mod publish;
pub(crate) mod redrive;
mod subjects;

use std::sync::Arc;

use http::StatusCode;
use levee_gateway::{Client, Problem, Source};
use levee_protocol::api::Endpoint;
use levee_protocol::ids::StreamName;

use crate::console::Console;

/// A stream of the user's account that it may read.
fn source(console: &Console, client: &Client, stream: &StreamName) -> Result<Source, Problem> {
    client.require_api(Endpoint::MessageGet, &[stream.as_str()])?;
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(|| {
        Problem::new(StatusCode::NOT_FOUND, "this server has no JetStream; open the console of one that has")
    })?;
    let source = Source {
        jetstream: Arc::clone(jetstream),
        account: client.account().clone(),
        stream: stream.to_string(),
    };
    if source.exists() { Ok(source) } else { Err(Problem::not_found("stream", stream.as_str())) }
}
