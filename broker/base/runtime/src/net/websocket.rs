//! Hot path: WebSocket framing between a session and its plaintext or TLS connection. Inbound data is copied
//! once, outbound data only if the socket does not accept it at once.
//!
//! Bytes flushed together go in one frame. A write is reported only once the kernel has its whole frame, and
//! the caller retries with the same bytes until then. The send buffer therefore holds whole frames, except
//! that the first may be partly sent. Pongs go between frames, flushed by the next write or by a waiting
//! reader.
//!
//! The framing is our own, because the libraries assemble whole messages and lack compression.

mod deflate;
mod frames;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use self::deflate::{Inflater, deflate};
use self::frames::{BINARY, COMPRESSED_BINARY, Form, Frames, Piece};
use crate::net::tcp::{ByteReader, ByteWriter, take_prefix};
use crate::net::tls::would_block;

/// Whether messages may be compressed. A client has to offer it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Compression {
    /// No message is compressed.
    Off,
    /// Either side may compress any message.
    On,
}

/// Maximum payload of a frame. Its length, compressed or not, fits into two bytes, and it does not delay the
/// next frame for long.
const FRAME_MAX: usize = 60 << 10;
/// Buffers that become one frame, if they are small.
const PARTS_MAX: usize = 64;
/// Maximum bytes per read.
const RECEIVED_MAX: usize = 64 << 10;
/// Maximum bytes per read with compression, where input can expand a thousandfold.
const COMPRESSED_RECEIVED_MAX: usize = 8 << 10;
/// Shorter messages do not shrink when compressed.
const COMPRESSED_MIN: usize = 64;

/// Starts framing on an upgraded connection.
pub(crate) fn split(
    reader: ByteReader,
    writer: ByteWriter,
    compression: Compression,
) -> (ReadHalf, WriteHalf) {
    let channel = Channel {
        waiting: BytesMut::new(),
        unreported: 0,
        ping: None,
        close_payload: None,
        compresses: compression == Compression::On,
        masks: false,
    };
    let link = Arc::new(Link { writer, channel: Mutex::new(channel) });
    let reader = ReadHalf {
        link: Arc::clone(&link),
        reader,
        received: BytesMut::new(),
        frames: Frames::new(compression == Compression::On),
        inflater: None,
        is_eof: false,
    };
    (reader, WriteHalf(link))
}

/// Like [`split`], as the client: it masks its frames, and the server does not. `received` is the start of the input.
pub(crate) fn split_as_client(
    reader: ByteReader,
    writer: ByteWriter,
    received: BytesMut,
) -> (ReadHalf, WriteHalf) {
    let (mut reader, writer) = split(reader, writer, Compression::Off);
    (reader.received, reader.frames.are_masked) = (received, false);
    writer.0.channel.lock().masks = true;
    (reader, writer)
}

#[derive(Debug)]
struct Link {
    writer: ByteWriter,
    channel: Mutex<Channel>,
}

#[derive(Debug)]
struct Channel {
    /// Frames that the socket did not take yet.
    waiting: BytesMut,
    /// Bytes that are framed but not yet reported as written.
    unreported: usize,
    /// The latest unanswered ping. Earlier ones need no pong.
    ping: Option<Vec<u8>>,
    /// The close frame's payload, if the client closed or violated the protocol.
    close_payload: Option<Vec<u8>>,
    compresses: bool,
    /// Whether this side is the client.
    masks: bool,
}

impl Channel {
    /// Appends a frame to those that wait.
    fn put(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let start = self.waiting.len();
        write(&mut self.waiting);
        if self.masks {
            frames::mask_last(&mut self.waiting, start, rand::random());
        }
    }
}

impl Link {
    /// Flushes pending frames. Fails with `WouldBlock` if the socket does not accept all of them.
    fn send(&self, channel: &mut Channel) -> io::Result<()> {
        loop {
            if channel.waiting.is_empty() {
                // Frees the buffer: most sockets accept everything at once and rarely need it.
                channel.waiting = BytesMut::new();
                let Some(payload) = channel.ping.take() else { return Ok(()) };
                channel.put(|out| frames::pong(out, &payload));
            }
            match self.writer.try_write(&channel.waiting) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => channel.waiting.advance(count),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Frames a prefix of `buffers` and returns its length. Bytes that the socket does not accept are
    /// buffered.
    fn begin(&self, channel: &mut Channel, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut parts = [IoSlice::new(&[]); PARTS_MAX];
        let count = 1 + take_prefix(buffers, FRAME_MAX, &mut parts[1..]);
        let len: usize = parts[1..count].iter().map(|part| part.len()).sum();
        if len == 0 {
            return Ok(0);
        }
        if channel.compresses
            && len > COMPRESSED_MIN
            && let Some(message) = deflate(&parts[1..count])?
        {
            let (head, size) = frames::head(COMPRESSED_BINARY, message.len());
            channel.waiting.extend_from_slice(&head[..size]);
            channel.waiting.extend_from_slice(&message);
            return Ok(len);
        }
        let (head, size) = frames::head(BINARY, len);
        parts[0] = IoSlice::new(&head[..size]);
        if channel.masks {
            channel.put(|out| parts[..count].iter().for_each(|part| out.extend_from_slice(part)));
            return Ok(len);
        }
        let mut written = match self.writer.try_write_vectored(&parts[..count]) {
            Ok(written) => written,
            // TLS may have begun to send these bytes anyway, and gets the same ones again.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
            Err(error) => return Err(error),
        };
        for part in &parts[..count] {
            let gone = written.min(part.len());
            channel.waiting.extend_from_slice(&part[gone..]);
            written -= gone;
        }
        Ok(len)
    }

    /// Flushes control frames. Returns whether the caller must wait for the socket because no writer does.
    fn flush_control(&self) -> io::Result<bool> {
        let channel = &mut *self.channel.lock();
        // A writer with an unreported write will retry and flush this too.
        Ok(channel.unreported == 0 && would_block(self.send(channel))?)
    }
}

/// The half that a session reads.
#[derive(Debug)]
pub(crate) struct ReadHalf {
    link: Arc<Link>,
    reader: ByteReader,
    /// Received bytes that are not parsed yet.
    received: BytesMut,
    frames: Frames,
    /// The decompressor of the current message, if it is compressed.
    inflater: Option<Inflater>,
    /// Whether the input has ended.
    is_eof: bool,
}

impl ReadHalf {
    /// Appends frame payloads until `into` is at or slightly over its capacity. Returns the bytes received,
    /// including framing, or 0 at EOF. Cancel safe.
    pub(crate) async fn read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        let before = into.len();
        let room = (into.capacity() - before).max(1);
        let mut came = 0;
        loop {
            while !self.is_eof && into.len() - before < room && self.take(into)? {}
            match into.len() - before {
                0 if self.is_eof => return Ok(0),
                0 => {}
                taken => return Ok(taken.max(came)),
            }
            let most = if self.frames.may_be_compressed { COMPRESSED_RECEIVED_MAX } else { RECEIVED_MAX };
            let room = room.min(most);
            if self.received.is_empty() && self.received.capacity() > 2 * room {
                // Shrinks the buffer after a burst.
                self.received = BytesMut::new();
            }
            self.received.reserve(room);
            came = self.receive().await?;
            self.is_eof = came == 0;
        }
    }

    /// The raw socket, for draining.
    pub(crate) fn socket(&self) -> &TcpStream {
        self.reader.socket()
    }

    /// Processes the next piece of received data. Returns false if more input is needed.
    fn take(&mut self, into: &mut BytesMut) -> io::Result<bool> {
        match self.frames.next(&mut self.received) {
            Err(violation) => return Err(self.refuse(violation)),
            Ok(None) => return Ok(false),
            Ok(Some(Piece::Payload { len, form: Form::Plain, .. })) => {
                into.extend_from_slice(&self.received[..len]);
                self.received.advance(len);
            }
            Ok(Some(Piece::Payload { len, form: Form::Compressed, ends_message })) => {
                if self.inflate(len, ends_message, into).is_err() {
                    return Err(self.refuse("message can not be decompressed"));
                }
            }
            // The pong is sent before the next read.
            Ok(Some(Piece::Ping(payload))) => self.link.channel.lock().ping = Some(payload),
            Ok(Some(Piece::Pong)) => {}
            Ok(Some(Piece::Close(farewell))) => {
                self.link.channel.lock().close_payload = Some(farewell);
                self.is_eof = true;
            }
        }
        Ok(true)
    }

    fn inflate(&mut self, len: usize, ends_message: bool, into: &mut BytesMut) -> io::Result<()> {
        let mut inflater = self.inflater.take().unwrap_or_else(Inflater::new);
        inflater.inflate(&self.received[..len], into)?;
        self.received.advance(len);
        if ends_message {
            return inflater.finish(into);
        }
        self.inflater = Some(inflater);
        Ok(())
    }

    /// Records a protocol violation, which the close frame reports to the client.
    fn refuse(&self, violation: &'static str) -> io::Error {
        self.link.channel.lock().close_payload = Some(frames::violation_payload(violation));
        io::Error::new(ErrorKind::InvalidData, violation)
    }

    /// Reads more bytes from the connection.
    async fn receive(&mut self) -> io::Result<usize> {
        if self.frames.may_be_compressed {
            // Decompressing the previous input may have taken long. This yields before any read.
            tokio::task::yield_now().await;
        }
        while self.link.flush_control()? {
            // Cancel safe: what was read is in the buffer, and the other only waits.
            tokio::select! {
                read = self.reader.read(&mut self.received) => return read,
                ready = self.link.writer.writable() => ready?,
            }
        }
        self.reader.read(&mut self.received).await
    }
}

/// The write half of a WebSocket connection.
#[derive(Debug)]
pub(crate) struct WriteHalf(Arc<Link>);

impl WriteHalf {
    /// Writes a prefix of `buffers`. After `WouldBlock`, the caller must retry with the same bytes once the
    /// socket is writable; more may follow them.
    pub(crate) fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        let channel = &mut *self.0.channel.lock();
        self.0.send(channel)?;
        if channel.unreported == 0 {
            channel.unreported = self.0.begin(channel, buffers)?;
            self.0.send(channel)?;
        }
        Ok(std::mem::take(&mut channel.unreported))
    }

    /// Waits until a write may succeed. Cancel safe.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.0.writer.writable().await
    }

    /// Sends a close frame, if the socket accepts it. A status caused by the client takes precedence.
    pub(crate) fn send_close(&self, status: u16, reason: &str) {
        let channel = &mut *self.0.channel.lock();
        let farewell = channel.close_payload.take().unwrap_or_else(|| frames::close_payload(status, reason));
        channel.ping = None;
        channel.put(|out| frames::close(out, &farewell));
        let _ = self.0.send(channel);
    }

    /// Ends the connection in both directions.
    pub(crate) fn shutdown(&self) {
        self.0.writer.shutdown();
    }
}
