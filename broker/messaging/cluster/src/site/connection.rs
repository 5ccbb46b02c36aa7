//! An established connection to one server of another site: opens channels and accepts those of the peer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::AccountName;
use levee_runtime::net::tcp;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use quinn::{ConnectionError, RecvStream, SendStream, VarInt};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::channel::{Channel, FrameError, FrameReader};
use super::error::{Code, Failure, describe};
use super::handshake::Established;
use super::refusal::Reason;
use super::remote::{Remote, Traffic};
use super::stream::{QuicWriter, Reader, Writer};
use super::{Incoming, Links, Service, wire};

/// How long opening a channel waits when the connection is at its limit of channels or bytes.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an incoming channel may take to name its account.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// After this much silence, new channels prefer other connections. Keep-alives arrive more than twice as often.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(1200);

pub(super) struct Connection {
    pub(super) quic: quinn::Connection,
    pub(super) service: Service,
    /// The remote server's name.
    pub(super) server: String,
    pub(super) incarnation: u64,
    pub(super) traffic: Arc<Traffic>,
    /// One permit. Channels queue for it while the connection's send window is full.
    pub(super) write_turn: Semaphore,
    /// The count of received datagrams, and when it was last seen to grow.
    heard: Mutex<(u64, Instant)>,
}

impl Connection {
    /// Opens a stream and names its account.
    pub(super) async fn open(
        self: &Arc<Self>,
        account: &AccountName,
    ) -> Result<(Writer, FrameReader), Failure> {
        let open = async {
            let (mut writer, reader) = self.halves(self.quic.open_bi().await?);
            for mut chunk in wire::encode_frame(Bytes::copy_from_slice(account.as_str().as_bytes())) {
                writer.write_unpaced(&mut chunk).await?;
            }
            Ok((Writer::Quic(writer), reader))
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, open).await;
        opened.unwrap_or_else(|_| {
            Err(Failure::Lost("the connection has no capacity for another channel".to_owned()))
        })
    }

    /// Notes whether anything has arrived since the last call.
    pub(super) fn sample(&self, now: Instant) {
        let datagrams = self.quic.stats().udp_rx.datagrams;
        let mut heard = self.heard.lock();
        if heard.0 != datagrams {
            *heard = (datagrams, now);
        }
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        self.heard.lock().1.elapsed() > UNRESPONSIVE_AFTER
    }

    pub(super) fn close(&self, reason: &str) {
        // Closing again would replace the reason that open channels report.
        if self.quic.close_reason().is_none() {
            self.quic.close(VarInt::from_u32(0), reason.as_bytes());
        }
    }

    fn halves(self: &Arc<Self>, (send, recv): (SendStream, RecvStream)) -> (QuicWriter, FrameReader) {
        let reader = Reader::Quic(recv, Arc::clone(&self.traffic));
        (QuicWriter::new(send, Arc::clone(self)), FrameReader::new(reader))
    }
}

/// Offers the connection for new channels and serves the peer's, until it ends. Dropping the future closes the connection.
pub(super) async fn run(links: &Arc<Links>, Established { quic, remote, hello }: Established) {
    let connection = Arc::new(Connection {
        quic,
        service: hello.service,
        server: hello.server,
        incarnation: hello.incarnation,
        traffic: Arc::clone(&remote.traffic),
        write_turn: Semaphore::new(1),
        heard: Mutex::new((0, clock::monotonic())),
    });
    let _registered = Registered { links, remote: &remote, connection: &connection };
    let (site, server) = (&remote.site, &connection.server);
    if remote.add(&connection) {
        let address = tcp::canonical(connection.quic.remote_address());
        tracing::info!("site link: connected to server {server} of site {site} at {address}");
    }
    links.notify_connected();
    links.changed.notify_one();
    let error = loop {
        match connection.quic.accept_bi().await {
            Ok(streams) => {
                let (links, remote, connection) =
                    (Arc::clone(links), Arc::clone(&remote), Arc::clone(&connection));
                tasks::spawn("channel from a site", serve(links, remote, connection, streams));
            }
            Err(error) => break error,
        }
    };
    if error != ConnectionError::LocallyClosed {
        let cause = describe(&error);
        remote.set_error(format!("lost the connection to server {server}: {cause}"));
        if remote.remove(&connection) {
            tracing::warn!("site link: lost the connection to server {server} of site {site}: {cause}");
        }
    }
}

struct Registered<'a> {
    links: &'a Links,
    remote: &'a Remote,
    connection: &'a Arc<Connection>,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.connection.close("the URL was removed from the configuration");
        self.remote.remove(self.connection);
        self.links.changed.notify_one();
    }
}

/// Checks the account of an incoming channel and runs its handler.
async fn serve(
    links: Arc<Links>,
    remote: Arc<Remote>,
    connection: Arc<Connection>,
    streams: (SendStream, RecvStream),
) {
    let (writer, mut reader) = connection.halves(streams);
    let mut writer = Writer::Quic(writer);
    let admitted = async {
        let account = read_account(&remote, &mut reader).await?;
        let grant = remote.grant(&account).map_err(|_| Code::AccountNotAllowed)?;
        let handler = links.handlers.read().get(&connection.service).cloned();
        Ok::<_, Code>((account, grant, handler.ok_or(Code::NotReady)?))
    };
    match admitted.await {
        Ok((account, grant, handler)) => {
            let channel =
                Channel::new((writer, reader), connection.service, grant, connection.server.clone());
            handler(Incoming { site: remote.site.clone(), account, channel }).await;
        }
        Err(code) => {
            writer.reset(code);
            reader.stop(code);
        }
    }
}

async fn read_account(remote: &Remote, reader: &mut FrameReader) -> Result<AccountName, Code> {
    let malformed = |cause: &str| {
        remote.refuse(
            Reason::Malformed,
            format_args!("a malformed channel from site {}: {cause}", remote.site),
        );
        Code::Malformed
    };
    match tokio::time::timeout(ACCOUNT_TIMEOUT, reader.next(wire::OPEN_BYTES_MAX)).await {
        Ok(Ok(Some(frame))) => {
            let account = std::str::from_utf8(&frame).ok().and_then(|name| AccountName::parse(name).ok());
            account.ok_or_else(|| malformed("invalid account name"))
        }
        // The opener gave up.
        Ok(Ok(None) | Err(FrameError::Failed(_))) => Err(Code::Closed),
        Ok(Err(error)) => Err(error.report(remote)),
        Err(_) => Err(malformed("it named no account in time")),
    }
}
