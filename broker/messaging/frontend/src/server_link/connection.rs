//! A connection during its handshake, before an outbound queue takes over its writing half.

use std::net::SocketAddr;

use bytes::{Buf as _, Bytes, BytesMut};
use levee_protocol::wire::encode;
use levee_runtime::net::tcp::{HANDSHAKE_TIMEOUT, ReadHalf, WriteHalf};

use super::decode::{Decoded, Dialect, Op, decode};
use super::ending::Ending;
use super::error::HandshakeError;
use super::tls::Cipher;

/// The most that is buffered for an operation of the handshake. Permissions and JWTs are its large parts.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 256 << 10;
pub(crate) const READ_MIN: usize = 4 << 10;

/// A socket, with TLS and WebSocket framing if they apply.
pub(crate) struct Connection {
    pub(crate) reader: ReadHalf,
    pub(crate) writer: WriteHalf,
    /// Received bytes that are not processed yet.
    pub(crate) buf: BytesMut,
    pub(crate) address: SocketAddr,
    /// For monitoring, if it has TLS.
    pub(crate) cipher: Option<Cipher>,
    dialect: Dialect,
}

impl Connection {
    pub(crate) fn new(
        (reader, writer): (ReadHalf, WriteHalf),
        address: SocketAddr,
        dialect: Dialect,
    ) -> Self {
        Self { reader, writer, buf: BytesMut::new(), address, cipher: None, dialect }
    }

    /// Reads more bytes into the buffer. Cancel safe.
    pub(crate) async fn fill(&mut self) -> Result<(), HandshakeError> {
        if self.buf.len() >= HANDSHAKE_BYTES_MAX {
            return Err(HandshakeError::LineTooLong);
        }
        self.buf.reserve(READ_MIN);
        match self.reader.read(&mut self.buf).await {
            Ok(0) => Err(HandshakeError::Closed),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The next operation and its length. It stays in the buffer. Cancel safe.
    pub(crate) async fn peek(&mut self) -> Result<(Op, usize), HandshakeError> {
        loop {
            match decode(&self.buf, 0, HANDSHAKE_BYTES_MAX, self.dialect)? {
                Decoded::Op(op, len) => return Ok((op, len)),
                Decoded::NeedMore(_) => self.fill().await?,
            }
        }
    }

    /// Takes the next operation, with the bytes that its spans refer to. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<(Op, Bytes), HandshakeError> {
        let (op, len) = self.peek().await?;
        Ok((op, self.buf.copy_to_bytes(len)))
    }

    pub(crate) async fn send(&self, bytes: &[u8]) -> Result<(), HandshakeError> {
        Ok(self.writer.write_all(bytes).await?)
    }

    /// Sends the error of a failed handshake, and closes the connection.
    pub(crate) async fn refuse(mut self, ending: &Ending) {
        let mut line = Vec::new();
        encode::err(&mut line, ending.error.as_deref().unwrap_or_default());
        // The connection closes whether or not the other server takes it.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.send(&line)).await;
        self.writer.send_close(ending.reason.status(), ending.reason.text());
        self.writer.shutdown();
        self.reader.discard().await;
    }
}
