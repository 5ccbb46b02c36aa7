//! Refuses a request that newly sets a dead-letter subject on which its user may not publish.

use std::sync::Arc;

use levee_protocol::api::consumer_policy::{DEAD_LETTER, DEFAULT_DEAD_LETTER};
use levee_protocol::api::dead_letter_request::{self, Owner};
use levee_protocol::api::{ApiError, Call, ResponseError, call};
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef, Router};

use crate::JetStream;
use crate::api::{Caller, internal, parse};

/// The error response, unless the subject is permitted or already stored: an application must still be able to start.
pub(super) async fn refusal(
    jetstream: &Arc<JetStream>,
    from: &ClientInfo,
    caller: Caller<'_>,
    batch: &Inbound,
    item: &InboundItem,
) -> Option<Vec<u8>> {
    let (request, body) = (parse(jetstream, batch.subject(item))?, batch.payload(item));
    let is_marked = dead_letter_request::is_marked(batch.header(item));
    if !is_marked && !from.has_limited_subjects() {
        return None;
    }
    let (owner, subject) = dead_letter_request::requested(&request, body)?;
    if !is_marked && jetstream.server.router().may_publish_all(from, subject.as_bytes()) {
        return None;
    }
    let why = |key| format!("metadata {key} is {subject:?}: this user may not publish to that subject");
    let error = match (stored(jetstream, caller, request.stream, &owner).await, owner) {
        (Ok(Some(stored)), _) if stored == subject => return None,
        (Err(error), _) if !error.is_not_found() => error,
        (_, Owner::Stream) => ApiError::stream_invalid_config(why(DEFAULT_DEAD_LETTER)),
        (_, Owner::Consumer(_)) => ApiError::consumer_extension_invalid(why(DEAD_LETTER)),
    };
    jetstream.api_stats.record(caller.account, true);
    Some(request.endpoint.failure(&error))
}

/// The headers with which to pass a request on, if its subject is denied.
pub(crate) fn marked_header(router: &Router, from: &ClientInfo, message: MessageRef<'_>) -> Option<Vec<u8>> {
    if !from.has_limited_subjects() {
        return None;
    }
    let may_publish = |subject: &[u8]| router.may_publish_all(from, subject);
    dead_letter_request::marked_header(message.subject, message.header, message.payload, may_publish)
}

/// A batch with the headers of [`marked_header`].
pub(crate) fn marked(router: &Router, from: &ClientInfo, batch: Inbound) -> Inbound {
    let messages = batch.items.iter().map(|item| MessageRef {
        subject: batch.subject(item),
        reply: batch.reply(item),
        header: batch.header(item),
        payload: batch.payload(item),
    });
    if messages.clone().all(|message| marked_header(router, from, message).is_none()) {
        return batch;
    }
    let (mut chunk, mut items) = (Vec::new(), Vec::new());
    for message in messages {
        let marked = marked_header(router, from, message);
        let header = marked.as_deref().unwrap_or(message.header);
        items.push(InboundItem::append(&mut chunk, MessageRef { header, ..message }));
    }
    Inbound { chunk: chunk.into(), items }
}

async fn stored(
    jetstream: &Arc<JetStream>,
    caller: Caller<'_>,
    stream: &str,
    owner: &Owner,
) -> Result<Option<String>, ApiError> {
    Ok(match owner {
        Owner::Stream => read(jetstream, caller, call::stream_info(stream))
            .await?
            .config
            .metadata
            .remove(DEFAULT_DEAD_LETTER),
        Owner::Consumer(Some(name)) => {
            let info = read(jetstream, caller, call::consumer_info(stream, name.as_str())).await?;
            info.config.and_then(|mut config| config.metadata.remove(DEAD_LETTER))
        }
        Owner::Consumer(None) => None,
    })
}

async fn read<T>(jetstream: &Arc<JetStream>, caller: Caller<'_>, info: Call<T>) -> Result<T, ApiError> {
    let subject = info.target.subject();
    let response = internal::exchange(jetstream, caller.account, caller.client, &subject, &info.body).await?;
    info.decode(&response).map_err(|error| match error {
        ResponseError::Api(error) => error,
        ResponseError::Malformed(_) => ApiError::not_available(),
    })
}
