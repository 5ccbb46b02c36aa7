//! Status messages of consumers, with the texts of NATS. Clients compare some of them verbatim.

use bytes::Bytes;
use levee_protocol::api::pull::MalformedPull;

use crate::consumer::settle::Position;
use crate::consumer::tracking::{PullEnd, PullScope, Ticket};

/// A message without a payload that reports the status of a client's request or subscription.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Notice {
    /// The inbox of the request, or the deliver subject. Also the subject of the message.
    pub to: Bytes,
    /// The whole header block with the status line.
    pub header: Vec<u8>,
    /// The reply subject; set only for flow control.
    pub reply: Option<Bytes>,
    /// Set if the request is tracked.
    pub(crate) ticket: Option<Ticket>,
    /// Set unless it is a heartbeat or a flow control request.
    pub(crate) end: Option<PullEnd>,
}

/// The reason why all requests of a consumer end at once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Closed {
    /// The consumer or its stream was deleted.
    Deleted,
    /// Another node leads now.
    LeadershipChange,
    /// This node is shutting down.
    Shutdown,
}

impl Notice {
    /// A status line without further headers.
    #[must_use]
    pub(crate) fn status(to: Bytes, code: u16, text: &str) -> Self {
        let header = format!("NATS/1.0 {code} {text}\r\n\r\n").into_bytes();
        Self { header, ..Self::silent(to, PullEnd::Finished) }
    }

    /// Ends a request without a status. The dispatcher only reports it to the request's owner.
    pub(crate) fn silent(to: Bytes, end: PullEnd) -> Self {
        Self { to, header: Vec::new(), reply: None, ticket: None, end: Some(end) }
    }

    /// Attributes the notice to a tracked request. A probe has no client, and so gets no status.
    pub(crate) fn of(self, ticket: Option<Ticket>) -> Self {
        if self.has_status() && ticket.is_some_and(|ticket| ticket.scope == PullScope::Probe) {
            return Self { ticket, ..Self::silent(self.to, PullEnd::Drained) };
        }
        Self { ticket, ..self }
    }

    /// Whether there is something to send to the client.
    pub(crate) fn has_status(&self) -> bool {
        !self.header.is_empty()
    }

    /// Ends a waiting request because the consumer is closed.
    #[must_use]
    pub fn closed(to: Bytes, why: Closed) -> Self {
        let text = match why {
            Closed::Deleted => "Consumer Deleted",
            Closed::LeadershipChange => "Leadership Change",
            Closed::Shutdown => "Server Shutdown",
        };
        Self::status(to, 409, text)
    }

    /// A pull request was sent to a push consumer.
    #[must_use]
    pub(crate) fn push_based(to: Bytes) -> Self {
        Self::status(to, 409, "Consumer is push based")
    }

    /// An invalid pull request.
    #[must_use]
    pub fn bad_request(to: Bytes, why: &str) -> Self {
        Self::status(to, 400, &format!("Bad Request - {why}"))
    }

    /// A pull request that does not parse.
    #[must_use]
    pub fn malformed(to: Bytes, why: &MalformedPull) -> Self {
        Self::status(to, 400, &why.to_string())
    }

    /// A pull request above a limit of the consumer; `limit` as in `MaxRequestBatch of 7`.
    #[must_use]
    pub fn exceeded(to: Bytes, limit: &str) -> Self {
        Self::status(to, 409, &format!("Exceeded {limit}"))
    }

    pub(crate) fn no_messages(to: Bytes) -> Self {
        Self::status(to, 404, "No Messages")
    }

    pub(crate) fn requests_pending(to: Bytes) -> Self {
        Self::status(to, 408, "Requests Pending")
    }

    /// An expired request.
    #[must_use]
    pub fn request_timeout(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "408 Request Timeout", left)
    }

    pub(crate) fn message_too_large(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "409 Message Size Exceeds MaxBytes", left)
    }

    pub(crate) fn wrong_pin(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "423 Nats-Wrong-Pin-Id", left)
    }

    pub(crate) fn batch_completed(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "409 Batch Completed", left)
    }

    /// No leader could serve a request. Clients know the status as "no responders".
    #[must_use]
    pub fn unavailable(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "503", left)
    }

    /// The client should pull again. nats.java does so only if the status states what was left.
    #[must_use]
    pub fn leadership_change(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "409 Leadership Change", left)
    }

    /// Whether the sender of a request may stop reading for good at [`unavailable`](Self::unavailable). Python's nats-jetstream
    /// does, and is recognized by a default that the other libraries omit (broker/design/consumers.md).
    #[must_use]
    pub fn is_unavailable_fatal(body: &[u8]) -> bool {
        serde_json::from_slice::<serde_json::Value>(body)
            .is_ok_and(|request| request["no_wait"].as_bool() == Some(false))
    }

    /// The server stops, and no other continues the request.
    #[must_use]
    pub fn server_shutdown(to: Bytes, left: Unfilled) -> Self {
        Self::ended(to, "409 Server Shutdown", left)
    }

    /// An idle heartbeat. `stalled` is the subject of the flow control reply that delivery is waiting for.
    pub(crate) fn heartbeat(to: Bytes, last: Position, stalled: Option<&[u8]>) -> Self {
        let mut header = format!(
            "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
            last.consumer, last.stream
        )
        .into_bytes();
        if let Some(reply) = stalled {
            header.extend_from_slice(b"Nats-Consumer-Stalled: ");
            header.extend_from_slice(reply);
            header.extend_from_slice(b"\r\n");
        }
        header.extend_from_slice(b"\r\n");
        Self { to, header, reply: None, ticket: None, end: None }
    }

    /// The heartbeat of a consumer that has delivered nothing. A library that has had a delivery takes it for a lost position, and
    /// creates its ordered consumer again.
    #[must_use]
    pub fn position_lost(to: Bytes) -> Self {
        Self::heartbeat(to, Position::default(), None)
    }

    /// An idle heartbeat without sequences, which each partition has of its own.
    pub(crate) fn spanning_heartbeat(to: Bytes) -> Self {
        Self { end: None, ..Self::status(to, 100, "Idle Heartbeat") }
    }

    /// Asks the client to reply when it has processed the messages received so far.
    pub(crate) fn flow_control(to: Bytes, reply: Bytes) -> Self {
        Self { reply: Some(reply), end: None, ..Self::status(to, 100, "FlowControl Request") }
    }

    /// Whether it ends its request.
    pub(crate) fn ends_request(&self) -> bool {
        self.end.is_some()
    }

    pub(crate) fn ended(to: Bytes, status: &str, left: Unfilled) -> Self {
        let header = format!(
            "NATS/1.0 {status}\r\nNats-Pending-Messages: {}\r\nNats-Pending-Bytes: {}\r\n\r\n",
            left.messages, left.bytes
        );
        Self { header: header.into_bytes(), ..Self::silent(to, PullEnd::Finished) }
    }
}

/// The unfilled remainder of a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Unfilled {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_messages_are_those_of_nats() {
        let inbox = Bytes::from_static(b"mine");
        let left = Unfilled { messages: 5, bytes: 0 };
        let last = Position { consumer: 8, stream: levee_protocol::ids::Seq(6) };
        let text = |notice: Notice| String::from_utf8(notice.header).unwrap();

        assert_eq!(text(Notice::no_messages(inbox.clone())), "NATS/1.0 404 No Messages\r\n\r\n");
        assert_eq!(
            text(Notice::request_timeout(inbox.clone(), left)),
            "NATS/1.0 408 Request Timeout\r\nNats-Pending-Messages: 5\r\nNats-Pending-Bytes: 0\r\n\r\n"
        );
        assert_eq!(
            text(Notice::heartbeat(inbox.clone(), last, None)),
            "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 8\r\nNats-Last-Stream: 6\r\n\r\n"
        );
        assert_eq!(
            text(Notice::heartbeat(inbox, last, Some(b"$JS.FC.S.C.1"))),
            "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 8\r\nNats-Last-Stream: 6\r\nNats-Consumer-Stalled: $JS.FC.S.C.1\r\n\r\n"
        );
    }
}
