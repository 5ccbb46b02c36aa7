//! A link to an origin through a user-created consumer. This node subscribes to the deliver subject like a
//! client, and returns the deliveries as responses to the reader's fetch requests.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_broker_core::mirror::{Attachment, FlowReply, Hindrance, terms};
use levee_meta::server::Server;
use levee_protocol::api::{ApiError, SourceConsumer};
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::subject;
use levee_protocol::time::Timestamp;
use levee_router::local_client::LocalClient;
use levee_router::{MessageRef, Router};
use levee_runtime::clock;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::mirror::deliveries::{ATTACH_INTERVAL, PENDING_BYTES_MAX, next_response};
use crate::mirror::link::{Cluster, Link, unreachable};

/// A link over which the origin pushes its messages.
pub(super) struct Attached {
    cluster: Cluster,
    consumer: SourceConsumer,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Kept when reattaching, because other nodes take a moment to learn of a subscription.
    inbox: Option<LocalClient>,
    attachment: Option<Attachment>,
    attached_at: Option<Instant>,
}

impl State {
    async fn pause(&mut self) {
        if let Some(before) = self.attached_at.take() {
            tokio::time::sleep_until(before + ATTACH_INTERVAL).await;
        }
    }
}

impl Attached {
    pub(super) fn new(cluster: Cluster, consumer: SourceConsumer) -> Self {
        Self { cluster, consumer, state: Mutex::default() }
    }
}

impl Link for Attached {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        Box::pin(async move {
            let Some(host) = self.cluster.host.upgrade() else { return unreachable() };
            let mut state = self.state.lock().await;
            if request.until == terms::REQUEST
                && let Some(answer) = self.terms(request.from, &mut state).await
            {
                return answer;
            }
            let attachment =
                state.attachment.take().filter(|known| request.witness == 0 && known.continues(request.from));
            let (Some(mut attachment), Some(inbox)) = (attachment, &mut state.inbox) else {
                return self.attach(&host.server, &request, &mut state).await;
            };
            let mut reply = |reply| self.reply(host.server.router(), &reply);
            let answer = next_response(&host.server, &request, inbox, &mut attachment, &mut reply).await;
            let answer = answer.filter(|_| !attachment.has_timed_out(host.server.clock().now()));
            state.attachment = answer.is_some().then_some(attachment);
            answer.unwrap_or_else(unreachable)
        })
    }

    fn hindrance(&self, now: Timestamp) -> Option<Hindrance> {
        self.state.try_lock().ok()?.attachment.as_ref()?.hindrance(now)
    }
}

impl Attached {
    /// Detaches, and asks the origin's leader for its terms. `None` if it has none to offer.
    async fn terms(&self, from: u64, state: &mut State) -> Option<FetchAnswer> {
        if state.attachment.take().is_some() {
            // No other reader has disturbed the consumer, so the first messages of a term need not wait.
            state.attached_at = None;
        }
        state.pause().await;
        let answer =
            self.cluster.fetch(FetchRequest { from, until: terms::REQUEST, ..FetchRequest::default() }).await;
        let is_missing = answer.refusal() == Some(ApiError::stream_not_found());
        (answer.elsewhere || is_missing || terms::report_in(&answer).is_some()).then_some(answer)
    }

    /// Subscribes, then resets the consumer to its ack floor.
    async fn attach(&self, server: &Server, request: &FetchRequest, state: &mut State) -> FetchAnswer {
        state.pause().await;
        state.attached_at = Some(clock::monotonic());
        let SourceConsumer { name, deliver_subject } = &self.consumer;
        let Cluster { account, stream, .. } = &self.cluster;
        let inbox = state.inbox.take().filter(|inbox| !inbox.has_overflowed());
        let inbox = state.inbox.insert(inbox.unwrap_or_else(|| {
            LocalClient::subscribe(server.router(), account, deliver_subject.as_bytes(), PENDING_BYTES_MAX)
        }));
        // Discard deliveries from before the reset.
        while inbox.next().is_some() {}
        let request = FetchRequest {
            consumer: name.clone(),
            reader: request.reader.clone(),
            follows_epochs: request.follows_epochs,
            ..FetchRequest::default()
        };
        let answer = self.cluster.fetch(request).await;
        if answer.elsewhere || answer.refusal().is_some() {
            return answer;
        }
        if !answer.attached {
            // The consumer was deleted after its reset.
            return unreachable();
        }
        let now = server.clock().now();
        state.attachment.insert(Attachment::new(stream, name, answer, now)).take(now)
    }

    fn reply(&self, router: &Arc<Router>, reply: &FlowReply) {
        if self.is_own_flow_subject(&reply.to) {
            let message = MessageRef { subject: &reply.to, header: &reply.header, ..MessageRef::default() };
            router.publish_one(&self.cluster.account, message);
        }
    }

    /// Whether `to` is this consumer's flow control subject. Without this check, a client that publishes to
    /// the deliver subject could make this node publish to any subject.
    fn is_own_flow_subject(&self, to: &[u8]) -> bool {
        let own = format!("$JS.FC.{}.{}.", self.cluster.stream, self.consumer.name);
        to.starts_with(own.as_bytes()) && subject::is_valid_literal(to)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use levee_protocol::ids::AccountName;
    use levee_protocol::mirror::Reader;

    use super::*;
    use crate::mirror::deliveries::drain_inbox;

    #[test]
    fn only_flow_control_of_the_consumer_is_answered() {
        let (router, account, now) = (Router::new(), AccountName::global(), Timestamp(0));
        let cluster = Cluster { host: Weak::new(), account: account.clone(), stream: "S".into() };
        let consumer = SourceConsumer { name: "C".into(), deliver_subject: "d".into() };
        let attached = Attached::new(cluster, consumer);
        let mut attachment = Attachment::new("S", "C", FetchAnswer::default(), now);
        let subscribe =
            |subject: &str| LocalClient::subscribe(&router, &account, subject.as_bytes(), 1 << 20);
        let (mut inbox, mut answers) = (subscribe("d"), subscribe(">"));

        for (reply, is_answered) in [("orders", false), ("$JS.FC.S.D.1", false), ("$JS.FC.S.C.1", true)] {
            let header = b"NATS/1.0 100 FlowControl Request\r\n\r\n";
            let request = MessageRef { subject: b"d", reply: reply.as_bytes(), header, payload: b"" };
            router.send_one(&account, b"d", request);
            let mut send = |reply| attached.reply(&router, &reply);
            let gathered = drain_inbox(&Reader::default(), &mut inbox, &mut attachment, now, &mut send);

            assert_eq!(gathered, Some(()));
            let heard: Vec<_> = std::iter::from_fn(|| answers.next()).map(|heard| heard.subject).collect();
            assert_eq!(heard.contains(&reply.into()), is_answered, "{heard:?}");
        }
    }
}
