//! Receives messages with their header blocks as they were stored.
//!
//! async-nats parses headers into a hash map, which loses their order, and it drops the connection on a header that is not
//! UTF-8. So the program that embeds the connectors may supply a client of its own for a sink's deliveries.

use anyhow::Context as _;
use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use levee_protocol::wire::headers::HeaderBuilder;

/// Opens a connection with the given client name, and subscribes it to the given subject.
pub type OpenInbox =
    Box<dyn Fn(String, String) -> BoxFuture<'static, anyhow::Result<Box<dyn Inbox>>> + Send + Sync>;

/// A subscription, and the connection that it is on.
pub trait Inbox: Send {
    /// Publishes a request.
    fn request(&mut self, subject: String, reply: String, body: String) -> BoxFuture<'_, anyhow::Result<()>>;

    /// Waits for the subscription's next message.
    fn receive(&mut self) -> BoxFuture<'_, anyhow::Result<Received>>;
}

/// A message as the server sent it.
pub struct Received {
    /// Its subject.
    pub subject: Bytes,
    /// Its reply subject, or empty.
    pub reply: Bytes,
    /// Its whole header block, or empty.
    pub header: Bytes,
    /// Its payload.
    pub payload: Bytes,
}

/// The inbox on async-nats, where there is no other client. Headers arrive in any order.
pub(crate) struct ParsingInbox {
    client: Client,
    subscriber: Subscriber,
}

impl ParsingInbox {
    pub(crate) async fn open(client: Client, subject: String) -> anyhow::Result<Self> {
        Ok(Self { subscriber: client.subscribe(subject).await.context("subscribe to deliveries")?, client })
    }
}

impl Inbox for ParsingInbox {
    fn request(&mut self, subject: String, reply: String, body: String) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move { Ok(self.client.publish_with_reply(subject, reply, body.into()).await?) })
    }

    fn receive(&mut self) -> BoxFuture<'_, anyhow::Result<Received>> {
        Box::pin(async move {
            let message = self.subscriber.next().await.context("the connection to NATS is closed")?;
            let description = message.description.unwrap_or_default();
            let mut header = message.status.map_or_else(HeaderBuilder::new, |status| {
                HeaderBuilder::status(status.as_u16(), &description)
            });
            for (name, values) in message.headers.unwrap_or_default().iter() {
                for value in values {
                    header.push(name.as_ref(), value.as_str());
                }
            }
            Ok(Received {
                subject: message.subject.into_string().into(),
                reply: message.reply.map(|reply| reply.into_string().into()).unwrap_or_default(),
                header: header.finish().into(),
                payload: message.payload,
            })
        })
    }
}
