//! Hot path: TLS between a session and its socket. One short lock per record, no extra buffers, and no system
//! call that a plaintext connection would not make.
//!
//! Both halves share one cipher state, because reading can cause output: a key update request is answered
//! with the next write.
//!
//! A write is reported only once the kernel has all of it, and the caller retries with the same bytes until
//! then, so no application data is left without a task to flush it. TLS control records that the socket does
//! not accept at once are flushed by the next write or by a waiting reader.

use std::io::{self, BufRead as _, ErrorKind, IoSlice, Read as _, Write as _};
use std::net::Shutdown;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{
    ClientConfig, ClientConnection, Connection, ProtocolVersion, ServerConfig, ServerConnection,
    SupportedCipherSuite,
};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::net::tcp::take_prefix;

/// The first byte of a TLS handshake, which never starts a NATS operation.
pub const FIRST_BYTE: u8 = 0x16;

/// Maximum bytes encrypted ahead of the socket: a few records.
const ENCRYPTED_MAX: usize = 64 << 10;
/// Buffers that become one record, if they are small.
const PARTS_MAX: usize = 64;
/// Read from the socket at once: about a record.
const RECEIVED_MAX: usize = 16 << 10;

/// Splits a connection on which the client starts TLS. Call [`ReadHalf::handshake`] first.
pub fn split(stream: TcpStream, config: Arc<ServerConfig>) -> io::Result<(ReadHalf, WriteHalf)> {
    split_with(stream, ServerConnection::new(config).map_err(io::Error::other)?.into())
}

/// Like [`split`], for a connection that this server has opened to `name`.
pub fn split_as_client(
    stream: TcpStream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<(ReadHalf, WriteHalf)> {
    split_with(stream, ClientConnection::new(config, name).map_err(io::Error::other)?.into())
}

fn split_with(stream: TcpStream, mut tls: Connection) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nodelay(true)?;
    // `ENCRYPTED_MAX` bounds the buffer instead.
    tls.set_buffer_limit(None);
    let link = Arc::new(Link { socket: stream, channel: Mutex::new(Channel { tls, unreported: 0 }) });
    let reader = ReadHalf { link: Arc::clone(&link), early: BytesMut::new(), is_eof: false };
    Ok((reader, WriteHalf(link)))
}

/// The parameters negotiated in a handshake.
#[derive(Debug)]
pub struct NegotiatedTls {
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// Its name, see [`cipher_suite_name`].
    pub cipher_suite: String,
    /// The client's certificate chain, leaf first. Empty if none was requested.
    pub certificates: Vec<CertificateDer<'static>>,
}

impl NegotiatedTls {
    fn of(tls: &Connection) -> Self {
        Self {
            version: if tls.protocol_version() == Some(ProtocolVersion::TLSv1_2) { "1.2" } else { "1.3" },
            cipher_suite: tls.negotiated_cipher_suite().map(cipher_suite_name).unwrap_or_default(),
            certificates: tls.peer_certificates().map(<[_]>::to_vec).unwrap_or_default(),
        }
    }
}

/// The suite's IANA name, which nats-server uses too.
#[must_use]
pub fn cipher_suite_name(suite: SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

#[derive(Debug)]
struct Link {
    socket: TcpStream,
    channel: Mutex<Channel>,
}

#[derive(Debug)]
struct Channel {
    tls: Connection,
    /// Bytes that are encrypted but not yet reported as written, because the kernel does not have all of
    /// them.
    unreported: usize,
}

/// The half that a session reads.
#[derive(Debug)]
pub struct ReadHalf {
    link: Arc<Link>,
    /// Plaintext that arrived with the end of the handshake.
    early: BytesMut,
    /// Whether the input has ended.
    is_eof: bool,
}

impl ReadHalf {
    /// Runs the handshake, verifying the client's certificate if one is required.
    pub async fn handshake(&mut self) -> io::Result<NegotiatedTls> {
        let link = Arc::clone(&self.link);
        loop {
            let has_to_wait = {
                let mut channel = link.channel.lock();
                let has_to_wait = would_block(send(&link.socket, &mut channel.tls))?;
                if !channel.tls.is_handshaking() {
                    return Ok(NegotiatedTls::of(&channel.tls));
                }
                has_to_wait
            };
            if has_to_wait {
                link.socket.writable().await?;
                continue;
            }
            link.socket.readable().await?;
            let mut early = std::mem::take(&mut self.early);
            let received = self.receive(&mut early);
            self.early = early;
            if !is_blocked(&received) {
                received?;
            }
            // A client may send all its data and close together with the end of the handshake.
            if self.is_eof && link.channel.lock().tls.is_handshaking() {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Appends available plaintext until `into` is at or slightly over its capacity. Returns 0 at EOF. Cancel
    /// safe.
    pub async fn read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        // Lets other tasks run even if the client never pauses. This comes before any read.
        tokio::task::consume_budget().await;
        let (before, full) = (into.len(), into.capacity());
        if !self.early.is_empty() {
            into.extend_from_slice(&std::mem::take(&mut self.early));
            return Ok(into.len() - before);
        }
        loop {
            while !self.is_eof {
                let received = self.receive(into);
                if is_blocked(&received) {
                    break;
                }
                if into.len() == before {
                    received?;
                    // Records can be empty, and a client could send them endlessly.
                    tokio::task::consume_budget().await;
                } else if into.len() >= full || received.is_err() {
                    // The next call sees the error again, or EOF.
                    break;
                }
            }
            if self.is_eof || into.len() > before {
                return Ok(into.len() - before);
            }
            self.wait().await?;
        }
    }

    /// The raw socket, for draining.
    pub(crate) fn socket(&self) -> &TcpStream {
        &self.link.socket
    }

    /// Decrypts one socket read. A partial record yields no plaintext yet.
    fn receive(&mut self, into: &mut BytesMut) -> io::Result<()> {
        let Link { socket, channel } = &*self.link;
        let mut decrypted = None;
        let read = socket.try_io(Interest::READABLE, || {
            let mut ciphertext = [0; RECEIVED_MAX];
            let count = (&*SockRef::from(socket)).read(&mut ciphertext)?;
            decrypted = Some(match count {
                0 => Ok(Flow::Ended),
                _ => decrypt(&mut channel.lock().tls, &ciphertext[..count], into),
            });
            // A short read emptied the socket: clearing readiness saves a read until more arrives.
            if (1..RECEIVED_MAX).contains(&count) { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        let Some(decrypted) = decrypted else { return read };
        self.is_eof = !matches!(decrypted, Ok(Flow::Open));
        if decrypted.is_err() {
            // Sends the TLS alert, if the socket accepts it.
            let _ = send(socket, &mut channel.lock().tls);
        }
        decrypted.map(drop)
    }

    /// Waits until there may be something to read. Cancel safe.
    async fn wait(&self) -> io::Result<()> {
        let socket = &self.link.socket;
        let has_more_to_say = {
            let mut channel = self.link.channel.lock();
            // A writer with an unreported write will retry and flush this too.
            channel.unreported == 0 && would_block(send(socket, &mut channel.tls))?
        };
        if !has_more_to_say {
            return socket.readable().await;
        }
        // Cancel safe: both only wait.
        tokio::select! {
            ready = socket.readable() => ready,
            ready = socket.writable() => ready,
        }
    }
}

/// The write half of a TLS connection.
#[derive(Debug)]
pub struct WriteHalf(Arc<Link>);

impl WriteHalf {
    /// Writes a prefix of `buffers`. After `WouldBlock`, the caller must retry with the same bytes once the
    /// socket is writable; more may follow them.
    pub(crate) fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut channel = self.0.channel.lock();
        let Channel { tls, unreported: untold } = &mut *channel;
        if *untold == 0 {
            *untold = encrypt(tls, buffers)?;
        }
        send(&self.0.socket, tls)?;
        Ok(std::mem::take(untold))
    }

    /// Waits until a write may succeed. Cancel safe.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.0.socket.writable().await
    }

    /// Sends `close_notify`, if the socket accepts it, and shuts down both directions.
    pub(crate) fn shutdown(&self) {
        let mut channel = self.0.channel.lock();
        channel.tls.send_close_notify();
        let _ = send(&self.0.socket, &mut channel.tls);
        // It fails only when the connection is gone already.
        let _ = SockRef::from(&self.0.socket).shutdown(Shutdown::Both);
    }
}

/// Whether the client's stream is still open.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Flow {
    Open,
    Ended,
}

fn decrypt(tls: &mut Connection, mut ciphertext: &[u8], into: &mut BytesMut) -> io::Result<Flow> {
    while !ciphertext.is_empty() {
        if tls.read_tls(&mut ciphertext)? == 0 {
            return Ok(Flow::Ended);
        }
        let state =
            tls.process_new_packets().map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let (mut left, mut reader) = (state.plaintext_bytes_to_read(), tls.reader());
        while left > 0 {
            let plaintext = reader.fill_buf()?;
            into.extend_from_slice(plaintext);
            let count = plaintext.len();
            reader.consume(count);
            left -= count;
        }
        if state.peer_has_closed() {
            return Ok(Flow::Ended);
        }
    }
    Ok(Flow::Open)
}

/// Encrypts a prefix of `buffers`, at most `ENCRYPTED_MAX` bytes, and returns its length.
fn encrypt(tls: &mut Connection, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
    let mut parts = [IoSlice::new(&[]); PARTS_MAX];
    let count = take_prefix(buffers, ENCRYPTED_MAX, &mut parts);
    tls.writer().write_vectored(&parts[..count])
}

/// Flushes the ciphertext. Fails with `WouldBlock` if the socket does not accept all of it.
fn send(socket: &TcpStream, tls: &mut Connection) -> io::Result<()> {
    while tls.wants_write() {
        match tls.write_tls(&mut Socket(socket)) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether a send would block. Other errors are passed on.
pub(crate) fn would_block(sent: io::Result<()>) -> io::Result<bool> {
    if is_blocked(&sent) { Ok(true) } else { sent.map(|()| false) }
}

fn is_blocked(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted))
}

/// Adapts a socket to `io::Write` for `rustls`.
struct Socket<'a>(&'a TcpStream);

impl io::Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(buffers)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::ServerName;
    use rustls::version::{TLS12, TLS13};
    use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::coop;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::client::TlsStream;

    use super::*;
    use crate::net::tcp;
    use crate::net::testing::{Half, fill, much, try_write, write_all};
    use crate::tasks;

    /// A client, and the server's halves of its connection.
    async fn pair(version: &'static SupportedProtocolVersion) -> (TlsStream<TcpStream>, ReadHalf, WriteHalf) {
        let provider = Arc::new(crate::net::authorities::provider());
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], own.signing_key.into())
            .unwrap();
        // The client would not read the tickets, and closing with unread data discards what it sent.
        server.send_tls13_tickets = 0;
        let mut roots = RootCertStore::empty();
        roots.add(own.cert.into()).unwrap();
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();

        let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let connecting = tasks::spawn("client", async move {
            let stream = TcpStream::connect(address).await.unwrap();
            let name = ServerName::try_from("localhost").unwrap();
            TlsConnector::from(Arc::new(client)).connect(name, stream).await.unwrap()
        });
        let (stream, _) = listener.accept().await;
        let (mut reader, writer) = split(stream, Arc::new(server)).unwrap();
        let agreement = reader.handshake().await.unwrap();
        assert_eq!(agreement.version, if version == &TLS12 { "1.2" } else { "1.3" });
        assert!(agreement.cipher_suite.starts_with("TLS_"), "{}", agreement.cipher_suite);
        (connecting.await.unwrap().unwrap(), reader, writer)
    }

    impl Half for WriteHalf {
        fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
            self.try_write_vectored(buffers)
        }

        async fn writable(&self) -> io::Result<()> {
            self.writable().await
        }
    }

    #[tokio::test]
    async fn bulk_data_flows_both_ways_at_once() {
        for version in [&TLS12, &TLS13] {
            let (client, mut reader, writer) = pair(version).await;
            let (mut from_server, mut to_server) = tokio::io::split(client);
            let bytes = much();
            let (mut up, mut down) = (BytesMut::new(), vec![0; bytes.len()]);

            let sending = async {
                to_server.write_all(&bytes).await.unwrap();
                to_server.flush().await.unwrap();
            };
            let receiving = async {
                while up.len() < bytes.len() {
                    up.reserve(100_000);
                    assert!(reader.read(&mut up).await.unwrap() > 0);
                }
            };
            let reading = async { from_server.read_exact(&mut down).await.unwrap() };
            tokio::join!(sending, receiving, reading, write_all(&writer, &bytes));

            assert!(up == bytes && down == bytes);
        }
    }

    #[tokio::test]
    async fn a_partial_write_is_reported_and_the_rest_is_retried() {
        let (mut client, _reader, writer) = pair(&TLS13).await;
        let bytes = much();

        let written = fill(&writer, &bytes);
        assert_eq!(fill(&writer, &bytes[written..]), 0, "nothing has been read");
        let mut all = vec![0; bytes.len()];
        let (read, ()) = tokio::join!(client.read_exact(&mut all), write_all(&writer, &bytes[written..]));

        read.unwrap();
        assert!(all == bytes);
    }

    #[tokio::test]
    async fn a_waiting_reader_flushes_pending_output() {
        let (mut client, mut reader, writer) = pair(&TLS13).await;
        let written = fill(&writer, &much());
        // Treats the rest as TLS control data: no writer retries.
        let left = std::mem::take(&mut writer.0.channel.lock().unreported);
        assert!(left > 0);

        let waiting = tasks::spawn("reader", async move { reader.read(&mut BytesMut::new()).await.unwrap() });
        let mut all = vec![0; written + left];
        let read = tokio::time::timeout(Duration::from_secs(10), client.read_exact(&mut all)).await;

        read.expect("all of it comes").unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(waiting.await.unwrap(), Some(0));
    }

    #[tokio::test]
    async fn a_read_yields_before_any_plaintext_arrives() {
        const RECORD: usize = 16 << 10;
        let (mut client, mut reader, _writer) = pair(&TLS13).await;
        // With the record overhead, this exceeds one read.
        client.write_all(&[0; RECORD]).await.unwrap();
        client.flush().await.unwrap();
        reader.socket().readable().await.unwrap();
        tokio::task::yield_now().await;
        let mut steps = 0;
        while coop::has_budget_remaining() {
            tokio::task::consume_budget().await;
            steps += 1;
        }

        tokio::task::yield_now().await;
        for _ in 1..steps {
            tokio::task::consume_budget().await;
        }
        let mut received = BytesMut::new();
        let reading = reader.read(&mut received);
        tokio::pin!(reading);

        assert!(futures::poll!(&mut reading).is_pending(), "a turn has no more steps");
        assert_eq!(reading.await.unwrap(), RECORD);
    }

    #[tokio::test]
    async fn a_drained_socket_is_not_read_again() {
        let moment = Duration::from_millis(20);
        let (mut client, mut reader, _writer) = pair(&TLS13).await;
        client.write_all(b"x").await.unwrap();
        client.flush().await.unwrap();
        // Lets the socket report readiness.
        tokio::time::sleep(moment).await;

        assert_eq!(reader.read(&mut BytesMut::new()).await.unwrap(), 1);

        let more = tokio::time::timeout(moment, reader.socket().readable()).await;
        assert!(more.is_err(), "it does not know that it is empty");
    }

    #[tokio::test]
    async fn a_client_may_close_cleanly_or_abruptly() {
        for says_so in [true, false] {
            let (mut client, mut reader, writer) = pair(&TLS13).await;
            client.write_all(b"last").await.unwrap();
            client.flush().await.unwrap();
            if says_so {
                client.shutdown().await.unwrap();
            } else {
                drop(client);
            }

            let mut all = BytesMut::new();
            while reader.read(&mut all).await.unwrap() > 0 {}

            assert_eq!(all, "last");
            assert_eq!(reader.read(&mut all).await.unwrap(), 0);
            writer.shutdown();
        }
    }

    #[tokio::test]
    async fn shutdown_sends_close_notify() {
        let (mut client, mut reader, writer) = pair(&TLS12).await;
        write_all(&writer, b"bye").await;

        writer.shutdown();

        let mut all = String::new();
        client.read_to_string(&mut all).await.unwrap();
        assert_eq!(all, "bye");
        assert_eq!(reader.read(&mut BytesMut::new()).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn text_in_the_clear_ends_an_encrypted_connection() {
        let (mut client, mut reader, writer) = pair(&TLS13).await;

        client.get_mut().0.write_all(b"PUB a 1\r\nx\r\n").await.unwrap();

        let refused = reader.read(&mut BytesMut::new()).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidData);
        assert_eq!(reader.read(&mut BytesMut::new()).await.unwrap(), 0);
        assert_eq!(try_write(&writer, b"x").unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
