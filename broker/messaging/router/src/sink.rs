//! The interface through which services receive clients' publishes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::permission::Permissions;
use levee_protocol::wire::Span;

use crate::MessageRef;

/// A receiver of batches of publishes.
pub trait Sink: Send + Sync {
    /// Sinks with the same id are the same: what one read chunk holds for them is one batch. By default that is one
    /// object.
    fn id(&self) -> SinkId {
        SinkId::Object(std::ptr::from_ref(self).addr())
    }

    /// Whether it gets its batch of a read chunk after all other sinks, so that it overtakes none of them.
    fn is_flushed_last(&self) -> bool {
        false
    }

    /// Takes everything one read chunk held for this sink, in order. If it is full now, it returns a future, and
    /// the session does not read its socket before that completes. Called from the session's task; it must not
    /// block.
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>>;

    /// The name of the stream that stores what it takes, if there is one.
    fn stream(&self) -> Option<String> {
        None
    }
}

/// The identity of a sink.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum SinkId {
    /// The ingest of a stream, for which each route has an object of its own.
    Stream(GroupId),
    /// The address of any other sink.
    Object(usize),
}

/// How a batch came to this node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Arrival {
    /// From a client of this node: it is forwarded if another node leads.
    Client,
    /// From a peer that took this node for the leader. It is never forwarded again, which could loop.
    Forwarded,
}

/// Messages that share the buffer they were read into.
#[derive(Clone, Debug, Default)]
pub struct Inbound {
    /// The buffer.
    pub chunk: Bytes,
    /// Where in it the messages are.
    pub items: Vec<InboundItem>,
}

/// Where the parts of one message are.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct InboundItem {
    /// The subject it was published on.
    pub subject: Span,
    /// The reply subject; may be empty.
    pub reply: Span,
    /// The header block; empty if there is none.
    pub header: Span,
    /// The body.
    pub payload: Span,
}

impl InboundItem {
    /// Copies a message to the end of `chunk`.
    pub fn append(chunk: &mut Vec<u8>, message: MessageRef<'_>) -> Self {
        let MessageRef { subject, reply, header, payload } = message;
        chunk.reserve(subject.len() + reply.len() + header.len() + payload.len());
        let mut put = |part: &[u8]| {
            let start = chunk.len() as u32;
            chunk.extend_from_slice(part);
            Span { start, end: chunk.len() as u32 }
        };
        Self { subject: put(subject), reply: put(reply), header: put(header), payload: put(payload) }
    }
}

impl Inbound {
    /// A batch of one message, copied.
    #[must_use]
    pub fn one(message: MessageRef<'_>) -> Self {
        let mut chunk = Vec::new();
        let item = InboundItem::append(&mut chunk, message);
        Self { chunk: chunk.into(), items: vec![item] }
    }

    /// A batch of one of these messages, sharing the buffer.
    #[must_use]
    pub fn only(&self, item: &InboundItem) -> Self {
        Self { chunk: self.chunk.clone(), items: vec![*item] }
    }

    /// The subject of an item of this batch.
    #[must_use]
    pub fn subject(&self, item: &InboundItem) -> &[u8] {
        item.subject.of(&self.chunk)
    }

    /// The reply subject of an item of this batch.
    #[must_use]
    pub fn reply(&self, item: &InboundItem) -> &[u8] {
        item.reply.of(&self.chunk)
    }

    /// The header block of an item of this batch.
    #[must_use]
    pub fn header(&self, item: &InboundItem) -> &[u8] {
        item.header.of(&self.chunk)
    }

    /// The body of an item of this batch.
    #[must_use]
    pub fn payload(&self, item: &InboundItem) -> &[u8] {
        item.payload.of(&self.chunk)
    }

    /// Copies the messages to their own buffer if they are a small part of the shared one, so that a retained
    /// batch does not pin the whole read buffer.
    #[must_use]
    pub fn compacted(self) -> Self {
        let parts = |item: &InboundItem| [item.subject, item.reply, item.header, item.payload];
        let used: usize = self.items.iter().flat_map(parts).map(Span::len).sum();
        if used > self.chunk.len() / 4 || self.chunk.len() <= COMPACT_MIN {
            return self;
        }
        let mut chunk = Vec::with_capacity(used);
        let mut take = |span: Span| {
            let start = chunk.len() as u32;
            chunk.extend_from_slice(span.of(&self.chunk));
            Span { start, end: chunk.len() as u32 }
        };
        let items = self
            .items
            .iter()
            .map(|item| InboundItem {
                subject: take(item.subject),
                reply: take(item.reply),
                header: take(item.header),
                payload: take(item.payload),
            })
            .collect();
        Self { chunk: chunk.into(), items }
    }
}

/// Below this, a shared read buffer is not worth a copy.
const COMPACT_MIN: usize = 16 << 10;

/// How a client is connected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ConnectionKind {
    /// The NATS protocol over TCP or TLS. The node itself counts as this kind.
    Nats,
    /// The NATS protocol over WebSocket.
    WebSocket,
    /// The event gateway.
    Http,
    /// MQTT, over any transport.
    Mqtt,
    /// Another protocol, with its name in monitoring.
    Other(&'static str),
}

impl ConnectionKind {
    /// The name in monitoring documents and advisories.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Nats => "nats",
            Self::WebSocket => "websocket",
            Self::Http => "http",
            Self::Mqtt => "mqtt",
            Self::Other(name) => name,
        }
    }
}

/// Where a message comes from, which decides whether services act on it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequestOrigin {
    /// A client's connection from this address.
    Connection(SocketAddr),
    /// A client without an address of its own: a frontend that acts for a user, a client of an importing account, or the server
    /// of a linked site. Its permissions were checked.
    Internal,
    /// This server or a peer, on a subject that a user may have chosen without a permission check: that of a republished
    /// message, a delivery or a trace. Services must not take it for a request.
    Server,
}

/// How [`ClientInfo::remote`], advisories and the protocol between servers write [`RequestOrigin::Internal`].
const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The publisher's identity, for audit advisories and monitoring.
#[derive(Clone, Debug)]
pub struct ClientInfo {
    /// Its account.
    pub account: AccountName,
    /// The connection's number; 0 for the node itself.
    pub cid: u64,
    /// Its origin, as reports and other servers show it. Decisions use [`Self::origin`].
    pub remote: Option<SocketAddr>,
    /// How it is connected.
    pub kind: ConnectionKind,
    /// The user it authenticated as.
    pub user: String,
    /// That user's permissions; `None` if unrestricted, or if another server checks them.
    pub permissions: Option<Arc<Permissions>>,
    /// Whether a user without permissions has chosen its subjects. False for a link, which also carries the messages of the
    /// other side's restricted users, and for the server's own clients, whose subjects come from users' settings.
    pub is_unrestricted: bool,
    /// Whether the server runs it for its own work, such as the polls of a trigger. Its requests are not audited.
    pub is_own_work: bool,
    /// Set if its messages have come through an import. See [`Router::may_publish_all`](crate::Router::may_publish_all).
    pub imported_from: Option<ImportOrigin>,
    /// The application's name for the connection, or its MQTT client id.
    pub name: String,
    /// The client library's language.
    pub lang: String,
    /// The client library's version.
    pub version: String,
}

/// A publisher in its own account, from which an import has taken its messages.
#[derive(Clone, Debug)]
pub struct ImportOrigin {
    pub(crate) account: AccountName,
    pub(crate) permissions: Option<Arc<Permissions>>,
}

impl ImportOrigin {
    /// The importing account.
    #[must_use]
    pub const fn account(&self) -> &AccountName {
        &self.account
    }
}

impl ClientInfo {
    /// A client that has not sent CONNECT yet.
    #[must_use]
    pub fn unnamed(cid: u64, remote: SocketAddr) -> Self {
        Self { cid, remote: Some(remote), ..Self::node(AccountName::global()) }
    }

    /// A client of [`RequestOrigin::Internal`] without a user or permissions.
    #[must_use]
    pub fn internal(account: AccountName) -> Self {
        Self::new(RequestOrigin::Internal, account)
    }

    /// A publisher of which only the origin and the account are known.
    #[must_use]
    pub fn new(origin: RequestOrigin, account: AccountName) -> Self {
        let remote = match origin {
            RequestOrigin::Connection(address) => Some(address),
            RequestOrigin::Internal => Some(NO_ADDRESS),
            RequestOrigin::Server => None,
        };
        Self { remote, ..Self::node(account) }
    }

    /// Where its messages come from.
    #[must_use]
    pub fn origin(&self) -> RequestOrigin {
        match self.remote {
            Some(address) if address == NO_ADDRESS => RequestOrigin::Internal,
            Some(address) => RequestOrigin::Connection(address),
            None => RequestOrigin::Server,
        }
    }

    /// Whether it is a NATS client that is connected to this server, and not a link or a local client.
    #[must_use]
    pub fn is_session(&self) -> bool {
        matches!(self.kind, ConnectionKind::Nats | ConnectionKind::WebSocket)
            && (1..crate::local_client::FIRST_CID).contains(&self.cid)
    }

    /// Whether permissions or imports limit the subjects on which it may publish.
    #[must_use]
    pub fn has_limited_subjects(&self) -> bool {
        self.permissions.is_some() || self.imported_from.is_some()
    }

    /// Whether services may take its messages as requests.
    #[must_use]
    pub fn may_request(&self) -> bool {
        match self.origin() {
            RequestOrigin::Connection(_) | RequestOrigin::Internal => true,
            RequestOrigin::Server => false,
        }
    }

    /// The node itself, publishing in an account.
    #[must_use]
    pub fn node(account: AccountName) -> Self {
        Self {
            account,
            cid: 0,
            remote: None,
            kind: ConnectionKind::Nats,
            user: String::new(),
            permissions: None,
            is_unrestricted: false,
            is_own_work: false,
            imported_from: None,
            name: String::new(),
            lang: String::new(),
            version: String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_keeps_the_form_that_earlier_releases_know() {
        let address = "127.0.0.1:1".parse().unwrap();
        for (origin, remote) in [
            (RequestOrigin::Connection(address), Some(address)),
            (RequestOrigin::Internal, "0.0.0.0:0".parse().ok()),
            (RequestOrigin::Server, None),
        ] {
            let client = ClientInfo::new(origin, AccountName::global());
            assert_eq!((client.origin(), client.remote), (origin, remote));
        }
    }

    #[test]
    fn a_small_batch_does_not_keep_a_large_buffer() {
        let mut text = vec![b'-'; 100_000];
        text[50_000..50_007].copy_from_slice(b"foo pay");
        let span = |start, end| Span { start, end };
        let item = InboundItem {
            subject: span(50_000, 50_003),
            payload: span(50_004, 50_007),
            ..InboundItem::default()
        };
        let batch = Inbound { chunk: text.into(), items: vec![item] };

        let compact = batch.compacted();

        assert_eq!(compact.chunk.len(), 6);
        assert_eq!(compact.subject(&compact.items[0]), b"foo");
        assert_eq!(compact.payload(&compact.items[0]), b"pay");
        assert_eq!(compact.reply(&compact.items[0]), b"");
    }
}
