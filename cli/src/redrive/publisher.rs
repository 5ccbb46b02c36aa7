//! Publishes a redriven message byte for byte.
//!
//! async-nats sends only subjects and headers that are UTF-8. Other messages go over a second connection, which is opened for the
//! first of them.

use std::time::Duration;

use anyhow::Context as _;
use async_nats::ServerAddr;
use bytes::Bytes;
use levee_client::{Client, Error};
use levee_protocol::api::PubAck;
use levee_protocol::api::call::PubAckResponse;
use levee_protocol::wire::headers::HeaderBlock;
use tokio::time::Instant;

use super::CLIENT_NAME;
use crate::connection::Connection;
use crate::connection::raw::RawClient;

/// The second connection answers the server's pings only while it is in use, so it is replaced after a longer pause.
const IDLE_MAX: Duration = Duration::from_secs(1);
const NO_RESPONDERS: u16 = 503;

pub(crate) struct Publisher {
    client: Client,
    connection: Connection,
    raw: Option<RawConnection>,
}

struct RawConnection {
    client: RawClient,
    inbox: String,
    /// Numbers the reply subjects, because a subscriber may reply too, after the stream.
    sent: u64,
    last_used: Instant,
}

impl Publisher {
    pub(crate) const fn new(client: Client, connection: Connection) -> Self {
        Self { client, connection, raw: None }
    }

    /// False if only a connection without WebSocket could send the message unchanged.
    pub(super) fn can_send(&self, subject: &[u8], header: &[u8]) -> anyhow::Result<bool> {
        let is_text = str::from_utf8(subject).is_ok() && str::from_utf8(header).is_ok();
        Ok(is_text || !self.connection.servers()?.iter().all(ServerAddr::is_websocket))
    }

    /// Waits for the PubAck, and returns the stream and the sequence of the earlier copy if it is a duplicate.
    /// A rejection and a missing stream are errors of [`levee_client`].
    pub(crate) async fn publish(
        &mut self,
        subject: &[u8],
        header: Vec<u8>,
        payload: Bytes,
    ) -> anyhow::Result<Option<(String, u64)>> {
        if let (Ok(subject), Ok(_)) = (str::from_utf8(subject), str::from_utf8(&header)) {
            return Ok(earlier_copy(&self.client.publish(subject.to_owned(), header, payload).await?));
        }
        let mut raw = match self.raw.take().filter(|raw| raw.last_used.elapsed() < IDLE_MAX) {
            Some(raw) => raw,
            None => self.open_raw().await.context("open a second connection")?,
        };
        raw.sent += 1;
        let reply = format!("{}.{}", raw.inbox, raw.sent);
        raw.client.publish_with_header(subject, &reply, &header, &payload).await?;
        let response = loop {
            let message = raw.client.next().await?;
            if message.subject == reply {
                break message;
            }
        };
        self.raw = Some(RawConnection { last_used: Instant::now(), ..raw });
        if matches!(HeaderBlock(&response.header).status(), Some((NO_RESPONDERS, _))) {
            return Err(Error::NoStream.into());
        }
        Ok(earlier_copy(&PubAck::decode(&response.payload).map_err(Error::from)?))
    }

    async fn open_raw(&self) -> anyhow::Result<RawConnection> {
        let mut client = RawClient::connect(&self.connection, CLIENT_NAME).await?;
        let inbox = self.client.nats().new_inbox();
        client.subscribe(&format!("{inbox}.*")).await?;
        Ok(RawConnection { client, inbox, sent: 0, last_used: Instant::now() })
    }
}

fn earlier_copy(ack: &PubAckResponse<'_>) -> Option<(String, u64)> {
    ack.duplicate.then(|| (ack.stream.to_string(), ack.seq.0))
}
