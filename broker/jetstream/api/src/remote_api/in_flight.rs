//! A request that was sent to another site: where its responses go, and which response is the last.

use std::time::Duration;

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{AckKind, ApiError, GetRequest, PullRequest};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::{MessageRef, RouteBatch};
use tokio::time::Instant;

use crate::remote_api::interest::Watch;
use crate::remote_api::subject::Purpose;

/// A request is dropped when it has had no response for this long, counted from the expiry for a pull. Some never get one,
/// such as a write to a stream with `no_ack`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The new leader may serve a pull that was answered with `409 Leadership Change`, so deliveries are accepted a little longer.
const LINGER: Duration = Duration::from_secs(2);

pub(super) struct InFlight {
    pub(super) reply: Box<[u8]>,
    pub(super) purpose: Purpose,
    /// The connection that sent it.
    pub(super) cid: u64,
    /// Set for a pull, which ends when its client unsubscribes.
    pub(super) watch: Option<Watch>,
    responses: Responses,
    deadline: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Responses {
    One,
    /// A batched direct get.
    UntilStatus,
    /// A pull: this many messages, or a status other than a heartbeat.
    Deliveries(u64),
}

impl InFlight {
    pub(super) fn new(purpose: Purpose, cid: u64, request: MessageRef<'_>, now: Instant) -> Self {
        let pull = match (purpose, AckKind::parse(request.payload)) {
            (Purpose::Api(Some(Endpoint::ConsumerNext)), _) => Some(request.payload),
            (Purpose::Ack, AckKind::Next(body)) => Some(body),
            _ => None,
        };
        let is_batch = || {
            serde_json::from_slice::<GetRequest>(request.payload)
                .is_ok_and(|get| get.batch != 0 || !get.multi_last.is_empty())
        };
        let mut deadline = Some(now + RESPONSE_TIMEOUT);
        let (purpose, responses) = match pull {
            Some(body) => {
                // The consumer answers a malformed pull with a status.
                let pull = PullRequest::parse(body).unwrap_or_default();
                let is_open_ended = pull.expires.is_zero() && !pull.no_wait;
                deadline =
                    deadline.filter(|_| !is_open_ended).and_then(|at| at.checked_add(pull.expires.to_std()));
                let batch = u64::try_from(pull.batch).unwrap_or(1).max(1);
                (Purpose::Api(Some(Endpoint::ConsumerNext)), Responses::Deliveries(batch))
            }
            None if purpose == Purpose::Api(Some(Endpoint::DirectGet)) && is_batch() => {
                (purpose, Responses::UntilStatus)
            }
            None => (purpose, Responses::One),
        };
        Self { reply: request.reply.into(), purpose, cid, watch: None, responses, deadline }
    }

    pub(super) fn is_pull(&self) -> bool {
        matches!(self.responses, Responses::Deliveries(_))
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Counts a response. Returns whether it was the last.
    pub(super) fn count(&mut self, header: &[u8], now: Instant) -> bool {
        match (&mut self.responses, HeaderBlock(header).status()) {
            (Responses::One, _) | (Responses::UntilStatus, Some(_)) => true,
            (Responses::UntilStatus, None) => {
                self.deadline = Some(now + RESPONSE_TIMEOUT);
                false
            }
            (Responses::Deliveries(left), None) => {
                *left -= 1;
                *left == 0
            }
            (Responses::Deliveries(_), Some((100, _))) => false,
            (Responses::Deliveries(_), Some((409, b"Leadership Change"))) => {
                self.deadline = Some(now + LINGER);
                false
            }
            (Responses::Deliveries(_), Some(_)) => true,
        }
    }

    /// Sends the client an error in place of a response.
    pub(super) fn fail(&self, route: &mut RouteBatch, account: &AccountName, error: &ApiError) {
        let (header, payload) = self.purpose.failure(error);
        let message = MessageRef { subject: &self.reply, header: &header, payload: &payload, reply: b"" };
        route.send(account, &self.reply, message);
    }
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    fn sent(subject: &str, payload: &str) -> InFlight {
        let request = MessageRef { reply: b"inbox", payload: payload.as_bytes(), ..MessageRef::default() };
        InFlight::new(Purpose::of(subject.as_bytes()).unwrap(), 1, request, clock::monotonic())
    }

    /// Only the last of these responses ends the request. An empty status stands for a message.
    fn check(subject: &str, payload: &str, statuses: &[&str]) {
        let mut request = sent(subject, payload);
        for (index, status) in statuses.iter().enumerate() {
            let header = if status.is_empty() { String::new() } else { format!("NATS/1.0 {status}\r\n\r\n") };
            let is_last = request.count(header.as_bytes(), clock::monotonic());
            assert_eq!(is_last, index + 1 == statuses.len(), "{subject} {payload}: response {index}");
        }
    }

    #[test]
    fn a_request_ends_with_its_last_response() {
        check("$JS.API.STREAM.INFO.S", "", &[""]);
        check("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#, &[""]);
        check("$JS.API.DIRECT.GET.S", r#"{"seq":1,"batch":2}"#, &["", "", "204 EOB"]);
        check("$JS.API.CONSUMER.MSG.NEXT.S.C", "2", &["", "100 Idle Heartbeat", ""]);
        check("$JS.API.CONSUMER.MSG.NEXT.S.C", "9", &["", "408 Request Timeout"]);
        check("$JS.ACK.S.C.1.1.1.0.0", "+NXT 2", &["", ""]);
        check("$JS.ACK.S.C.1.1.1.0.0", "+ACK", &[""]);
    }

    #[test]
    fn a_pull_outlasts_its_expiry_and_one_without_has_no_deadline() {
        let after = |seconds| clock::monotonic() + Duration::from_secs(seconds);
        let minute = sent("$JS.API.CONSUMER.MSG.NEXT.S.C", r#"{"expires":60000000000}"#);

        assert!(!minute.is_expired(after(61)));
        assert!(minute.is_expired(after(100)));
        assert!(!sent("$JS.API.CONSUMER.MSG.NEXT.S.C", "1").is_expired(after(100_000)));
    }
}
