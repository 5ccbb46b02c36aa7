//! Hot path: the two directions of the byte stream under a channel, over QUIC or through a relay. Writes to QUIC do not copy.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use levee_runtime::clock;
use quinn::{RecvStream, SendStream};
use tokio::time::Instant;

use super::Service;
use super::connection::Connection;
use super::error::{Code, Failure};
use super::relay::{PipeReader, PipeWriter};
use super::remote::Traffic;

/// A channel that cannot write for this long gives up its turn: its own window may be the full one.
const TURN_TIMEOUT: Duration = Duration::from_millis(10);
/// Packets taken from quinn under one lock.
const READ_CHUNKS: usize = 32;

/// The sending direction. Dropping it ends the stream after what was written.
pub(super) enum Writer {
    Quic(QuicWriter),
    Relayed(PipeWriter),
}

impl Writer {
    /// Writes all of `data`. Cancel safe: `data` keeps what was not written.
    pub(super) async fn write(&mut self, data: &mut Bytes) -> Result<(), Failure> {
        match self {
            Self::Quic(writer) => writer.write(data).await,
            Self::Relayed(writer) => writer.write(data).await,
        }
    }

    /// Ends the stream with an error. Data in flight may be discarded.
    pub(super) fn reset(&mut self, code: Code) {
        match self {
            Self::Quic(writer) => drop(writer.stream.reset(code.into())),
            Self::Relayed(writer) => writer.reset(code),
        }
    }
}

pub(super) struct QuicWriter {
    stream: SendStream,
    connection: Arc<Connection>,
    /// Bytes that the pacer has granted and that are not written yet.
    reserved: usize,
    /// When they may be written.
    ready_at: Option<Instant>,
}

impl QuicWriter {
    pub(super) fn new(stream: SendStream, connection: Arc<Connection>) -> Self {
        Self { stream, connection, reserved: 0, ready_at: None }
    }

    /// Writes a few bytes without waiting for the bandwidth limit.
    pub(super) async fn write_unpaced(&mut self, data: &mut Bytes) -> Result<(), Failure> {
        self.reserved += data.len();
        self.connection.traffic.pacer.charge(data.len(), clock::monotonic());
        self.write(data).await
    }

    async fn write(&mut self, data: &mut Bytes) -> Result<(), Failure> {
        while !data.is_empty() {
            if self.reserved == 0 {
                self.reserve(data.len());
            }
            if let Some(at) = self.ready_at {
                tokio::time::sleep_until(at).await;
                self.ready_at = None;
            }
            let written = self.write_in_turn(data.slice(..self.reserved.min(data.len()))).await?;
            data.advance(written);
            self.reserved -= written;
            self.connection.traffic.sent.fetch_add(written as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn reserve(&mut self, wanted: usize) {
        let (pacer, now) = (&self.connection.traffic.pacer, clock::monotonic());
        self.reserved = wanted.min(pacer.slice_bytes());
        match self.connection.service {
            Service::Api => pacer.charge(self.reserved, now),
            Service::Feed => self.ready_at = pacer.reserve(self.reserved, now),
        }
    }

    /// Writes a part of `slice`. When the connection's window is full, quinn gives freed space to the first task that runs,
    /// which can starve the others, so blocked channels queue here.
    async fn write_in_turn(&mut self, slice: Bytes) -> Result<usize, Failure> {
        let mut chunks = [slice];
        let mut write = pin!(self.stream.write_chunks(&mut chunks));
        let turns = &self.connection.write_turn;
        if turns.available_permits() > 0
            && let Some(written) = write.as_mut().now_or_never()
        {
            return Ok(written?.bytes);
        }
        let turn = turns.acquire().await;
        if let Ok(written) = tokio::time::timeout(TURN_TIMEOUT, write.as_mut()).await {
            return Ok(written?.bytes);
        }
        drop(turn);
        Ok(write.await?.bytes)
    }
}

/// The receiving direction. Dropping it makes the other end's writes fail.
pub(super) enum Reader {
    Quic(RecvStream, Arc<Traffic>),
    Relayed(PipeReader),
}

impl Reader {
    /// Appends the next chunks to `into`. Returns false at the clean end of the stream. Cancel safe.
    pub(super) async fn read(&mut self, into: &mut VecDeque<Bytes>) -> Result<bool, Failure> {
        match self {
            Self::Quic(stream, traffic) => {
                let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
                let Some(count) = stream.read_chunks(&mut chunks).await? else { return Ok(false) };
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                traffic.received.fetch_add(bytes as u64, Ordering::Relaxed);
                into.extend(chunks.into_iter().take(count));
                Ok(true)
            }
            Self::Relayed(reader) => reader.read(into).await,
        }
    }

    /// Discards the rest of the stream and makes the other end's writes fail with `code`.
    pub(super) fn stop(&mut self, code: Code) {
        match self {
            Self::Quic(stream, _) => drop(stream.stop(code.into())),
            Self::Relayed(reader) => reader.stop(code),
        }
    }
}
