//! Request and response for code inside this process, on behalf of an authenticated user.
//!
//! One task owns the [`LocalClient`]. It publishes all queued requests as one batch, as a session does with a read
//! chunk, and matches responses by the last token of their inbox.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use foldhash::HashMap;
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::{nuid, tasks};
use tokio::sync::{mpsc, oneshot};

use crate::local_client::{LocalClient, LocalUser, Received, Refusal};
use crate::{MessageRef, Router};

/// Requests that wait to be published. Beyond it, callers wait.
const QUEUED_MAX: usize = 1024;
/// Unread responses. The task reads them even under backpressure, so only a burst can reach this.
const PENDING_BYTES_MAX: usize = 256 << 20;
/// Bytes of one batch, which may exceed it by one message.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Abandoned requests are removed when the table has doubled, and has at least this size.
const PRUNE_MIN: usize = 256;

/// A message to publish.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The subject.
    pub subject: Bytes,
    /// The header block; empty if there is none.
    pub header: Bytes,
    /// The body.
    pub payload: Bytes,
}

/// Why a request has no response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// It was not published.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Nothing received it, or its stream has no leader. It had no effect.
    #[error("no responders")]
    NoResponders,
    /// The requester was cut off. The request may have had its effect.
    #[error("the internal client was closed")]
    Closed,
}

type Publish = fn(&mut LocalClient, MessageRef<'_>) -> Result<(), Refusal>;
type Outcome = Result<Received, RequestError>;

enum Queued {
    One {
        /// Published first, without reply subjects.
        preceding: Vec<Request>,
        request: Request,
        /// `None` for a message that expects no response.
        respond: Option<oneshot::Sender<Outcome>>,
    },
    All {
        requests: Vec<Request>,
        respond: oneshot::Sender<Vec<Option<Outcome>>>,
    },
}

/// The future response to a request. Dropping it abandons the request.
pub struct Response(oneshot::Receiver<Outcome>);

impl Response {
    /// Waits for the response, without a timeout.
    pub async fn wait(self) -> Outcome {
        self.await
    }
}

impl Future for Response {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        Pin::new(&mut self.0).poll(context).map(|outcome| outcome.unwrap_or(Err(RequestError::Closed)))
    }
}

/// The future responses to several requests, in their order. Dropping it abandons them.
pub struct Responses {
    count: usize,
    outcomes: oneshot::Receiver<Vec<Option<Outcome>>>,
}

impl Future for Responses {
    type Output = Vec<Outcome>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Vec<Outcome>> {
        Pin::new(&mut self.outcomes).poll(context).map(|outcomes| {
            let outcomes = outcomes.unwrap_or_else(|_| vec![None; self.count]);
            outcomes.into_iter().map(|outcome| outcome.unwrap_or(Err(RequestError::Closed))).collect()
        })
    }
}

/// A handle that sends requests. Its task ends when the last clone is dropped.
#[derive(Clone)]
pub struct Requester {
    queue: mpsc::Sender<Queued>,
}

impl Requester {
    /// Starts a client for this user.
    #[must_use]
    pub fn start(router: &Arc<Router>, user: LocalUser) -> Self {
        Self::with_inbox(router, user, "_INBOX")
    }

    /// Like [`Self::start`], with reply subjects under `prefix`.
    #[must_use]
    pub fn with_inbox(router: &Arc<Router>, user: LocalUser, prefix: &str) -> Self {
        Self::with_publish(router, user, prefix, LocalClient::publish)
    }

    /// Like [`Self::with_inbox`], but a request reaches only the stream that captures its subject. No permissions apply.
    #[must_use]
    pub fn to_streams(router: &Arc<Router>, user: LocalUser, prefix: &str) -> Self {
        Self::with_publish(router, user, prefix, LocalClient::publish_to_stream)
    }

    fn with_publish(router: &Arc<Router>, user: LocalUser, prefix: &str, publish_request: Publish) -> Self {
        let inbox = format!("{prefix}.{}.", nuid::generate(22)).into_bytes();
        let mut client = LocalClient::connect(router, user, PENDING_BYTES_MAX);
        client.listen(&[&inbox[..], b"*"].concat());
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        let pending = Pending {
            inbox,
            publish_request,
            next_id: 0,
            responses: HashMap::default(),
            groups: BTreeMap::new(),
            prune_at: PRUNE_MIN,
        };
        tasks::spawn("local requests", run(client, pending, queued));
        Self { queue }
    }

    /// Queues messages and a request, which nothing separates. Waits if the queue is full. If a message is refused, the
    /// rest is not published.
    pub async fn send(&self, preceding: Vec<Request>, request: Request) -> Response {
        let (respond, response) = oneshot::channel();
        // If the task has ended, the sender is dropped and the response says so.
        let _ = self.queue.send(Queued::One { preceding, request, respond: Some(respond) }).await;
        Response(response)
    }

    /// Queues requests, which nothing separates. Each is published or refused on its own. Waits if the queue is full.
    pub async fn send_all(&self, requests: Vec<Request>) -> Responses {
        let (count, (respond, outcomes)) = (requests.len(), oneshot::channel());
        // If the task has ended, the sender is dropped and the responses say so.
        let _ = self.queue.send(Queued::All { requests, respond }).await;
        Responses { count, outcomes }
    }

    /// Queues a message that expects no response. It is dropped if it is refused.
    pub async fn publish(&self, request: Request) {
        let _ = self.queue.send(Queued::One { preceding: Vec::new(), request, respond: None }).await;
    }

    /// Sends a request and waits for its response, without a timeout. Cancel safe, but the request may have been sent.
    pub async fn request(&self, request: Request) -> Outcome {
        self.send(Vec::new(), request).await.wait().await
    }

    /// Whether every further request fails with [`RequestError::Closed`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }
}

/// The requests that await a response.
struct Pending {
    /// The prefix of reply subjects.
    inbox: Vec<u8>,
    publish_request: Publish,
    next_id: u64,
    responses: HashMap<u64, oneshot::Sender<Outcome>>,
    /// By the id of their first request.
    groups: BTreeMap<u64, Group>,
    prune_at: usize,
}

/// Requests with consecutive ids, whose outcomes are passed on together.
struct Group {
    outcomes: Vec<Option<Outcome>>,
    missing: usize,
    respond: oneshot::Sender<Vec<Option<Outcome>>>,
}

impl Pending {
    fn publish(&mut self, client: &mut LocalClient, queued: Queued) {
        let id = self.next_id;
        match queued {
            Queued::One { request, respond: None, .. } => {
                // Nobody waits for the outcome.
                let _ = publish(client, &request);
            }
            Queued::One { preceding, request, respond: Some(respond) } => {
                let published = preceding.iter().try_for_each(|message| publish(client, message));
                match published.and_then(|()| self.request(client, &request)) {
                    Ok(()) => drop(self.responses.insert(id, respond)),
                    Err(refusal) => drop(respond.send(Err(refusal.into()))),
                }
            }
            Queued::All { requests, respond } => {
                let refusals = requests.iter().map(|request| self.request(client, request).err());
                let outcomes: Vec<Option<Outcome>> =
                    refusals.map(|refusal| Some(Err(refusal?.into()))).collect();
                match outcomes.iter().filter(|outcome| outcome.is_none()).count() {
                    0 => drop(respond.send(outcomes)),
                    missing => drop(self.groups.insert(id, Group { outcomes, missing, respond })),
                }
            }
        }
        if self.responses.len() + self.groups.len() >= self.prune_at {
            self.responses.retain(|_, respond| !respond.is_closed());
            self.groups.retain(|_, group| !group.respond.is_closed());
            self.prune_at = PRUNE_MIN.max(2 * (self.responses.len() + self.groups.len()));
        }
    }

    /// Publishes a request with the next id, which it uses up even if it is refused.
    fn request(&mut self, client: &mut LocalClient, request: &Request) -> Result<(), Refusal> {
        use std::io::Write as _;
        let prefix = self.inbox.len();
        write!(self.inbox, "{}", self.next_id).expect("writing to a vector does not fail");
        self.next_id += 1;
        let Request { subject, header, payload } = request;
        let published =
            (self.publish_request)(client, MessageRef { subject, reply: &self.inbox, header, payload });
        self.inbox.truncate(prefix);
        published
    }

    fn respond(&mut self, response: Received) {
        let id = response.subject.strip_prefix(&self.inbox[..]);
        let Some(id) = id.and_then(|id| std::str::from_utf8(id).ok()?.parse().ok()) else { return };
        let has_no_responders = response.payload.is_empty() && is_no_responders(&response.header);
        let outcome = if has_no_responders { Err(RequestError::NoResponders) } else { Ok(response) };
        match self.responses.remove(&id) {
            Some(respond) => drop(respond.send(outcome)),
            None => self.respond_in_group(id, outcome),
        }
    }

    /// As for a single request, only the first response counts.
    fn respond_in_group(&mut self, id: u64, outcome: Outcome) {
        let Some((&first, group)) = self.groups.range_mut(..=id).next_back() else { return };
        let slot = usize::try_from(id - first).ok().and_then(|at| group.outcomes.get_mut(at));
        let Some(slot) = slot.filter(|slot| slot.is_none()) else { return };
        *slot = Some(outcome);
        group.missing -= 1;
        if group.missing == 0
            && let Some(Group { outcomes, respond, .. }) = self.groups.remove(&first)
        {
            // The caller may have stopped waiting.
            drop(respond.send(outcomes));
        }
    }
}

fn publish(client: &mut LocalClient, request: &Request) -> Result<(), Refusal> {
    let Request { subject, header, payload } = request;
    client.publish(MessageRef { subject, reply: b"", header, payload })
}

fn is_no_responders(header: &[u8]) -> bool {
    matches!(HeaderBlock(header).status(), Some((503, _)))
}

async fn run(mut client: LocalClient, mut pending: Pending, mut queued: mpsc::Receiver<Queued>) {
    let mut backpressure = None;
    while !client.has_overflowed() {
        // Cancel safe: all three only wait.
        tokio::select! {
            () = client.arrival() => {}
            Some(()) = futures::future::OptionFuture::from(backpressure.as_mut()) => backpressure = None,
            first = queued.recv(), if backpressure.is_none() => {
                let Some(mut next) = first else { return };
                loop {
                    pending.publish(&mut client, next);
                    let has_room = client.staged_bytes() < BATCH_BYTES_MAX;
                    let Some(more) = has_room.then(|| queued.try_recv().ok()).flatten() else { break };
                    next = more;
                }
                backpressure = client.flush();
            }
        }
        client.by_ref().for_each(|response| pending.respond(response));
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use levee_protocol::ids::AccountName;
    use levee_protocol::permission::{Grant, Permissions};

    use super::*;
    use crate::ClientInfo;

    fn user(grant: Option<Grant>) -> LocalUser {
        let permissions = grant.map(|grant| Arc::new(Permissions::new(grant)));
        let client = ClientInfo { permissions, ..ClientInfo::unnamed(0, "127.0.0.1:1".parse().unwrap()) };
        LocalUser { client, domain_prefix: None, max_payload: 100 }
    }

    fn request(subject: &'static str, payload: impl Into<Bytes>) -> Request {
        Request { subject: subject.into(), payload: payload.into(), ..Request::default() }
    }

    #[tokio::test]
    async fn concurrent_requests_get_their_own_responses() {
        let (router, account) = (Router::new(), AccountName::global());
        let mut service = LocalClient::subscribe(&router, &account, b"echo", 1 << 20);
        let requester = Requester::start(&router, user(None));
        let echo = async {
            let mut received: Vec<Received> = Vec::new();
            while received.len() < 3 {
                service.arrival().await;
                received.extend(service.by_ref());
            }
            for request in received.iter().rev() {
                router.batch().answer(&account, &request.reply, &request.payload);
            }
        };

        let requests = ["a", "b", "c"].map(|body| requester.request(request("echo", body)));
        let (responses, ()) = tokio::join!(join_all(requests), echo);

        let bodies: Vec<Bytes> = responses.into_iter().map(|response| response.unwrap().payload).collect();
        assert_eq!(bodies, ["a", "b", "c"]);
    }

    #[tokio::test]
    async fn a_request_is_checked_like_that_of_any_client() {
        let mut grant = Grant::default();
        grant.publish.deny.push(levee_protocol::subject::Filter::parse("secret").unwrap());
        let requester = Requester::start(&Router::new(), user(Some(grant)));
        let outcome = async |request| requester.request(request).await.unwrap_err();

        assert_eq!(outcome(request("open", "")).await, RequestError::NoResponders);
        assert_eq!(outcome(request("secret", "")).await, Refusal::Subject.into());
        assert_eq!(outcome(request("a b", "")).await, Refusal::InvalidSubject.into());
        assert_eq!(outcome(request("open", vec![0; 101])).await, Refusal::MaxPayload.into());
    }
}
