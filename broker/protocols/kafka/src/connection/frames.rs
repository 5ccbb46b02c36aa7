//! Hot path: splits a client's bytes into frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use levee_router::closing::CloseReason;
use levee_runtime::clock;
use levee_runtime::net::tcp::ReadHalf;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::Closed;

/// The largest frame before the login. After it, larger ones count against the account's budget.
const SMALL_BYTES_MAX: usize = 64 << 10;
const FRAME_BYTES_MAX: usize = 16 << 20;
/// How long a frame may hold its share of the budget while it arrives.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES_MIN: usize = 4 << 10;
const LENGTH_BYTES: usize = 4;

pub(super) struct Frames {
    reader: ReadHalf,
    buffer: BytesMut,
    /// Of a large frame that is arriving, with its deadline.
    reserved: Option<(OwnedSemaphorePermit, Instant)>,
}

pub(super) struct Frame {
    pub(super) bytes: Bytes,
    pub(super) reserved: Option<OwnedSemaphorePermit>,
}

impl Frames {
    pub(super) fn new(reader: ReadHalf) -> Self {
        Self { reader, buffer: BytesMut::new(), reserved: None }
    }

    /// The next frame. There is no `budget` before the login. Cancel safe.
    pub(super) async fn next(&mut self, budget: Option<&Arc<Semaphore>>) -> Result<Frame, Closed> {
        let length = loop {
            match self.buffer.first_chunk::<LENGTH_BYTES>() {
                Some(length) => break u32::from_be_bytes(*length),
                None => self.read(READ_BYTES_MIN).await?,
            }
        };
        let (bytes, limit) =
            (length as usize, if budget.is_some() { FRAME_BYTES_MAX } else { SMALL_BYTES_MAX });
        if bytes > limit {
            return Err(Closed::because(
                CloseReason::MaximumPayloadExceeded,
                format_args!("a frame has {length} bytes, and the limit is {limit}"),
            ));
        }
        if let Some(budget) = budget.filter(|_| bytes > SMALL_BYTES_MAX && self.reserved.is_none()) {
            let permit =
                Arc::clone(budget).acquire_many_owned(length).await.expect("the budget is never closed");
            self.reserved = Some((permit, clock::monotonic() + ARRIVAL_TIMEOUT));
        }
        while let missing @ 1.. = (LENGTH_BYTES + bytes).saturating_sub(self.buffer.len()) {
            self.read(missing + READ_BYTES_MIN).await?;
        }
        self.buffer.advance(LENGTH_BYTES);
        Ok(Frame {
            bytes: self.buffer.split_to(bytes).freeze(),
            reserved: self.reserved.take().map(|(permit, _)| permit),
        })
    }

    /// Resolves if the client disconnects without sending anything more. Cancel safe.
    pub(super) async fn closed(&mut self) -> Closed {
        if self.buffer.is_empty()
            && let Err(closed) = self.read(READ_BYTES_MIN).await
        {
            return closed;
        }
        std::future::pending().await
    }

    /// Whether the client has begun a frame that only a logged-in client may send.
    pub(super) fn has_large_frame(&self) -> bool {
        let length = self.buffer.first_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize);
        (SMALL_BYTES_MAX + 1..=FRAME_BYTES_MAX).contains(&length)
    }

    /// Whether a part of the next frame has arrived.
    pub(super) fn has_begun(&self) -> bool {
        !self.buffer.is_empty()
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.reserved.as_ref().is_some_and(|(_, deadline)| *deadline < clock::monotonic())
    }

    /// Frees the memory of earlier frames.
    pub(super) fn shrink(&mut self) {
        if self.reserved.is_none() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    async fn read(&mut self, room: usize) -> Result<(), Closed> {
        self.buffer.reserve(room);
        match self.reader.read(&mut self.buffer).await {
            Ok(0) => Err(CloseReason::ClientClosed.into()),
            Ok(_) => Ok(()),
            Err(_) => Err(CloseReason::ReadError.into()),
        }
    }
}
