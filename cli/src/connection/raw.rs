//! A minimal NATS client that reads and publishes messages with their header blocks as they were stored.
//!
//! async-nats parses headers into a hash map, which loses their order and spacing, and it drops the connection on a header that
//! is not UTF-8. This client has one subscription and does not reconnect: after an error, the caller opens another.
//!
//! Hot path: a message is a slice of the read buffer, without a copy or an allocation.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_nats::ServerAddr;
use base64::Engine as _;
use bytes::{Buf as _, Bytes, BytesMut};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::{TlsConnector, rustls};

use super::{Connection, Identity, TlsFiles, line_in, seed_in};

const READ_BYTES: usize = 256 << 10;
/// The longest protocol line, which is the INFO of a large cluster.
const LINE_BYTES_MAX: usize = 1 << 20;
/// nats-server's highest `max_payload`, and room for the headers that a server adds.
const MESSAGE_BYTES_MAX: usize = 65 << 20;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// An authenticated connection.
pub(crate) struct RawClient {
    socket: Box<dyn Socket>,
    buffer: BytesMut,
    timeout: Duration,
}

/// A message as the server sent it.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct RawMessage {
    pub(crate) subject: Bytes,
    /// Empty if there is none.
    pub(crate) reply: Bytes,
    /// The whole header block, or empty.
    pub(crate) header: Bytes,
    pub(crate) payload: Bytes,
}

#[derive(Debug, Eq, PartialEq)]
enum Frame {
    Message(RawMessage),
    /// Any other operation, without its line end.
    Line(Bytes),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Info {
    tls_required: bool,
    nonce: String,
}

impl RawClient {
    /// Connects to the first of the servers that accepts the connection. WebSocket is not supported.
    pub(crate) async fn connect(connection: &Connection, name: &str) -> anyhow::Result<Self> {
        let mut failure = anyhow::anyhow!("WebSocket is not supported");
        for server in connection.servers()?.iter().filter(|server| !server.is_websocket()) {
            match timeout(connection.timeout(), Self::connect_to(connection, server, name)).await {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(error)) => failure = error,
                Err(elapsed) => failure = elapsed.into(),
            }
        }
        Err(failure)
    }

    async fn connect_to(connection: &Connection, server: &ServerAddr, name: &str) -> anyhow::Result<Self> {
        let context = connection.load_context()?;
        let tls = connection.tls(&context)?;
        let socket = TcpStream::connect((server.host(), server.port())).await?;
        socket.set_nodelay(true)?;
        let mut client =
            Self { socket: Box::new(socket), buffer: BytesMut::new(), timeout: connection.timeout() };
        if tls.first {
            client = client.secured(&tls, server).await?;
        }
        let Frame::Line(line) = client.frame().await? else { bail!("the server did not send INFO") };
        let info: Info =
            serde_json::from_slice(line.strip_prefix(b"INFO").context("the server did not send INFO")?)?;
        let is_secure = tls.require_tls() || info.tls_required || server.tls_required();
        if is_secure && !tls.first {
            client = client.secured(&tls, server).await?;
        }

        let name = connection.client_name(name);
        let mut connect = json!({
            "verbose": false, "pedantic": false, "tls_required": is_secure, "name": name, "lang": "rust",
            "headers": true, "no_responders": true,
        });
        let (token, identity) = connection.credentials(&context)?;
        if let Some(token) = token {
            connect["auth_token"] = token.into();
        }
        match &identity {
            Identity::Anonymous => {}
            Identity::Password { user, password } => {
                connect["user"] = user.as_str().into();
                connect["pass"] = password.as_str().into();
            }
            Identity::Credentials(path) | Identity::NKey(path) => {
                let key = nkeys::KeyPair::from_seed(&seed_in(path)?)?;
                let signature = key.sign(info.nonce.as_bytes())?;
                connect["sig"] = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(signature).into();
                if matches!(identity, Identity::NKey(_)) {
                    connect["nkey"] = key.public_key().into();
                } else {
                    // Every JWT starts with `{"` in base64.
                    connect["jwt"] = line_in(path, "eyJ")?.context("the credentials file has no JWT")?.into();
                }
            }
        }
        client.send(&format!("CONNECT {connect}\r\n")).await?;
        client.flush().await?;
        Ok(client)
    }

    async fn secured(self, files: &TlsFiles, server: &ServerAddr) -> anyhow::Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(match &files.authorities {
            Some(path) => CertificateDer::pem_file_iter(path)?.collect::<Result<_, _>>()?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let builder = levee_runtime::net::authorities::client_builder(roots.into());
        let config = match &files.client {
            Some((certificate, key)) => builder.with_client_auth_cert(
                CertificateDer::pem_file_iter(certificate)?.collect::<Result<_, _>>()?,
                PrivateKeyDer::from_pem_file(key)?,
            )?,
            None => builder.with_no_client_auth(),
        };
        let name = ServerName::try_from(server.host().to_owned())?;
        let socket = TlsConnector::from(Arc::new(config)).connect(name, self.socket).await?;
        // Bytes that arrived before the handshake are not authenticated.
        Ok(Self { socket: Box::new(socket), buffer: BytesMut::new(), timeout: self.timeout })
    }

    /// Subscribes, and waits until the server has the subscription.
    pub(crate) async fn subscribe(&mut self, subject: &str) -> anyhow::Result<()> {
        self.send(&format!("SUB {subject} 1\r\n")).await?;
        self.flush().await
    }

    /// Publishes a request.
    pub(crate) async fn publish(&mut self, subject: &str, reply: &str, payload: &[u8]) -> anyhow::Result<()> {
        let line = format!("PUB {subject} {reply} {}\r\n", payload.len());
        self.send_bytes(&[line.as_bytes(), payload, b"\r\n"].concat()).await
    }

    /// Publishes a request with a whole header block. The subject must have no white space.
    pub(crate) async fn publish_with_header(
        &mut self,
        subject: &[u8],
        reply: &str,
        header: &[u8],
        payload: &[u8],
    ) -> anyhow::Result<()> {
        let rest = format!(" {reply} {} {}\r\n", header.len(), header.len() + payload.len());
        let parts: [&[u8]; 6] = [b"HPUB ", subject, rest.as_bytes(), header, payload, b"\r\n"];
        self.send_bytes(&parts.concat()).await
    }

    /// The next message. Fails if the server sends nothing within the timeout.
    pub(crate) async fn next(&mut self) -> anyhow::Result<RawMessage> {
        loop {
            if let Frame::Message(message) = self.frame().await? {
                return Ok(message);
            }
        }
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        self.send("PING\r\n").await?;
        while !matches!(self.frame().await?, Frame::Line(line) if line == "PONG") {}
        Ok(())
    }

    async fn send(&mut self, text: &str) -> anyhow::Result<()> {
        self.send_bytes(text.as_bytes()).await
    }

    async fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.socket.write_all(bytes).await?;
        Ok(self.socket.flush().await?)
    }

    async fn frame(&mut self) -> anyhow::Result<Frame> {
        loop {
            match cut_frame(&mut self.buffer)? {
                Some(Frame::Line(line)) if line == "PING" => self.send("PONG\r\n").await?,
                Some(Frame::Line(line)) if line.starts_with(b"-ERR") => {
                    bail!("the server sent {}", line.escape_ascii())
                }
                Some(frame) => return Ok(frame),
                None => {
                    if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 16 {
                        self.buffer.reserve(READ_BYTES.max(self.buffer.len()));
                    }
                    let read = timeout(self.timeout, self.socket.read_buf(&mut self.buffer)).await;
                    ensure!(
                        read.context("the server does not respond")?? > 0,
                        "the server closed the connection"
                    );
                }
            }
        }
    }
}

/// Takes the first operation out of the buffer, if all of it is there.
fn cut_frame(buffer: &mut BytesMut) -> anyhow::Result<Option<Frame>> {
    let Some(end) = memchr::memchr(b'\n', buffer) else {
        ensure!(buffer.len() <= LINE_BYTES_MAX, "the server sent a line of over {LINE_BYTES_MAX} bytes");
        return Ok(None);
    };
    let has_header = buffer.starts_with(b"HMSG ");
    if !has_header && !buffer.starts_with(b"MSG ") {
        let line = buffer.split_to(end + 1).freeze();
        return Ok(Some(Frame::Line(line.slice_ref(line.trim_ascii_end()))));
    }
    let (_, _, _, total) =
        message_line(&buffer[..end], has_header).context("the server sent a malformed message")?;
    if buffer.len() < end + 1 + total + 2 {
        return Ok(None);
    }
    let frame = buffer.split_to(end + 1 + total).freeze();
    buffer.advance(2);
    let (subject, reply, header_len, _) = message_line(&frame[..end], has_header).expect("parsed above");
    Ok(Some(Frame::Message(RawMessage {
        subject: frame.slice_ref(subject),
        reply: frame.slice_ref(reply),
        header: frame.slice(end + 1..end + 1 + header_len),
        payload: frame.slice(end + 1 + header_len..),
    })))
}

/// The subject, reply subject, header length and total length in `[H]MSG <subject> <sid> [reply] [header length] <length>`.
fn message_line(line: &[u8], has_header: bool) -> Option<(&[u8], &[u8], usize, usize)> {
    let mut fields = line.trim_ascii_end().split(|byte| *byte == b' ').filter(|field| !field.is_empty());
    let mut length = || std::str::from_utf8(fields.next_back()?).ok()?.parse::<usize>().ok();
    let total = length().filter(|total| *total <= MESSAGE_BYTES_MAX)?;
    let header_len = if has_header { length().filter(|len| *len <= total)? } else { 0 };
    let (subject, _sid) = (fields.nth(1)?, fields.next()?);
    Some((subject, fields.next().unwrap_or_default(), header_len, total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_cut_wherever_a_read_ends() {
        let wire = b"PING\r\nHMSG a.b 1 r.1 18 20\r\nNATS/1.0\r\nk:\xff \r\n\r\nhi\r\nMSG c 1  0\r\n\r\n";
        let message = |parts: [&'static [u8]; 4]| {
            let [subject, reply, header, payload] = parts.map(Bytes::from_static);
            Frame::Message(RawMessage { subject, reply, header, payload })
        };
        let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());

        for byte in wire {
            buffer.extend_from_slice(&[*byte]);
            frames.extend(cut_frame(&mut buffer).unwrap());
        }

        let expected = [
            Frame::Line("PING".into()),
            message([b"a.b", b"r.1", b"NATS/1.0\r\nk:\xff \r\n\r\n", b"hi"]),
            message([b"c", b"", b"", b""]),
        ];
        assert_eq!(frames, expected);
    }

    #[test]
    fn impossible_lengths_are_refused() {
        for line in ["MSG a 1 x\r\n", "MSG a 1 99999999999\r\n", "HMSG a 1 5 4\r\n", "MSG 3\r\n"] {
            assert!(cut_frame(&mut BytesMut::from(line)).is_err(), "{line}");
        }
    }
}
