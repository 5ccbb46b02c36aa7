//! Refuses a request that newly sets a dead-letter subject which its user is explicitly denied.
//!
//! Only the client's server knows the permissions. If it passes the request on, because it has no JetStream or the request is for
//! another site, it adds a header. A client that sends this header only restricts itself.

use std::sync::Arc;

use levee_protocol::api::consumer_policy::{DEAD_LETTER, DEFAULT_DEAD_LETTER};
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_protocol::api::envelope::{Strictness, parse_request};
use levee_protocol::api::{
    ApiError, Call, ConsumerCreateRequest, ResponseError, RestoreRequest, StreamConfigRequest, call,
};
use levee_protocol::ids::ConsumerName;
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef};

use crate::JetStream;
use crate::api::{Caller, internal, parse};

/// The start of the headers of a request whose subject is denied. It comes first, so that no malformed header can hide it.
const MARK: &[u8] = b"NATS/1.0\r\nLevee-Dead-Letter-Denied: true\r\n";

/// The error response, unless the subject is permitted or already stored: an application must still be able to start.
pub(super) async fn refusal(
    jetstream: &Arc<JetStream>,
    from: &ClientInfo,
    caller: Caller<'_>,
    batch: &Inbound,
    item: &InboundItem,
) -> Option<Vec<u8>> {
    let (request, body) = (parse(jetstream, batch.subject(item))?, batch.payload(item));
    let is_marked = batch.header(item).starts_with(MARK);
    let (owner, subject) = if is_marked { requested(&request, body) } else { denied(from, &request, body) }?;
    let why = |key| format!("metadata {key} is {subject:?}: this user is denied publishing to that subject");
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
pub(crate) fn marked_header(
    from: &ClientInfo,
    domain: Option<&str>,
    message: MessageRef<'_>,
) -> Option<Vec<u8>> {
    from.permissions.as_ref()?;
    let request = Endpoint::parse(std::str::from_utf8(message.subject).ok()?, domain)?;
    denied(from, &request, message.payload)?;
    Some([MARK, message.header.strip_prefix(b"NATS/1.0\r\n").unwrap_or(b"\r\n")].concat())
}

/// A batch with the headers of [`marked_header`].
pub(crate) fn marked(from: &ClientInfo, domain: Option<&str>, batch: Inbound) -> Inbound {
    let messages = batch.items.iter().map(|item| MessageRef {
        subject: batch.subject(item),
        reply: batch.reply(item),
        header: batch.header(item),
        payload: batch.payload(item),
    });
    if messages.clone().all(|message| marked_header(from, domain, message).is_none()) {
        return batch;
    }
    let (mut chunk, mut items) = (Vec::new(), Vec::new());
    for message in messages {
        let marked = marked_header(from, domain, message);
        let header = marked.as_deref().unwrap_or(message.header);
        items.push(InboundItem::append(&mut chunk, MessageRef { header, ..message }));
    }
    Inbound { chunk: chunk.into(), items }
}

/// What a request sets the subject on.
enum Owner {
    Stream,
    /// `None` if the server generates its name.
    Consumer(Option<ConsumerName>),
}

fn denied(from: &ClientInfo, request: &Request<'_>, body: &[u8]) -> Option<(Owner, String)> {
    let permissions = from.permissions.as_ref().filter(|all| !all.grant().publish.deny.is_empty())?;
    requested(request, body)
        .filter(|(_, subject)| !subject.is_empty() && permissions.denies_publish(subject.as_bytes()))
}

/// The dead-letter subject in a request. It uses the handlers' parser, so they refuse whatever it cannot read.
fn requested(request: &Request<'_>, body: &[u8]) -> Option<(Owner, String)> {
    let mut stream = match request.endpoint {
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => {
            let mut create: ConsumerCreateRequest = parse_request(body, Strictness::Lenient).ok()?;
            let name = create.bind(request).ok().flatten();
            return Some((Owner::Consumer(name), create.config.metadata.remove(DEAD_LETTER)?));
        }
        Endpoint::StreamCreate | Endpoint::StreamUpdate => {
            parse_request::<StreamConfigRequest>(body, Strictness::Lenient).ok()?.config
        }
        Endpoint::StreamRestore => parse_request::<RestoreRequest>(body, Strictness::Lenient).ok()?.config,
        _ => return None,
    };
    Some((Owner::Stream, stream.metadata.remove(DEFAULT_DEAD_LETTER)?))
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
