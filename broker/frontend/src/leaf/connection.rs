//! A connection during its handshake, before an outbound queue takes over its writing half.

use std::net::SocketAddr;

use bytes::{Buf as _, Bytes, BytesMut};
use levee_runtime::net::tcp::{ReadHalf, WriteHalf};

use super::decode::{Decoded, Op, decode};
use super::error::HandshakeError;

/// The most that is buffered for an operation of the handshake. Permissions and JWTs are its large parts.
pub(super) const HANDSHAKE_BYTES_MAX: usize = 256 << 10;
pub(super) const READ_MIN: usize = 4 << 10;

/// A socket, with TLS and WebSocket framing if they apply.
pub(super) struct Connection {
    pub(super) reader: ReadHalf,
    pub(super) writer: WriteHalf,
    /// Received bytes that are not processed yet.
    pub(super) buf: BytesMut,
    pub(super) address: SocketAddr,
}

impl Connection {
    pub(super) fn new((reader, writer): (ReadHalf, WriteHalf), address: SocketAddr) -> Self {
        Self { reader, writer, buf: BytesMut::new(), address }
    }

    /// Reads more bytes into the buffer. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<(), HandshakeError> {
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
    pub(super) async fn peek(&mut self) -> Result<(Op, usize), HandshakeError> {
        loop {
            match decode(&self.buf, 0, HANDSHAKE_BYTES_MAX)? {
                Decoded::Op(op, len) => return Ok((op, len)),
                Decoded::NeedMore(_) => self.fill().await?,
            }
        }
    }

    /// Takes the next operation, with the bytes that its spans refer to. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<(Op, Bytes), HandshakeError> {
        let (op, len) = self.peek().await?;
        Ok((op, self.buf.copy_to_bytes(len)))
    }

    pub(super) async fn send(&self, bytes: &[u8]) -> Result<(), HandshakeError> {
        Ok(self.writer.write_all(bytes).await?)
    }
}
