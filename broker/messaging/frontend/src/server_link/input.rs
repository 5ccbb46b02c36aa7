//! Hot path: the read buffer of an open link. Like a client's session, a link reads large chunks, processes them in place and
//! flushes once per chunk.

use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use futures::future::BoxFuture;
use levee_router::ClientInfo;
use levee_router::closing::CloseReason;
use levee_router::stage::Stage;
use levee_runtime::net::tcp::ReadHalf;

use super::connection::READ_MIN;
use super::ending::Ending;
use super::keep_alive::KeepAlive;

const READ_MAX: usize = 256 << 10;

/// The reading half of a link.
pub(crate) struct Input {
    pub(crate) buf: BytesMut,
    /// The end of the processed part of `buf`.
    pub(crate) at: usize,
    reader: ReadHalf,
    read_size: usize,
}

/// Why processing of a chunk paused.
pub(crate) enum Step {
    /// This many more bytes are needed.
    NeedMore(usize),
    /// Much is staged, or the time slice is used up.
    Pause,
}

impl Input {
    /// `buf` has what the handshake has left over.
    pub(crate) fn new(reader: ReadHalf, buf: BytesMut) -> Self {
        Self { buf, at: 0, reader, read_size: READ_MIN }
    }

    /// Drops the processed bytes, after it has handed them to the services that `stage` has messages for. Then flushes the link's
    /// own output. Returns the futures to await before the next chunk.
    pub(crate) fn consume(
        &mut self,
        stage: &mut Stage,
        from: &Arc<ClientInfo>,
    ) -> Vec<BoxFuture<'static, ()>> {
        let (mut full, done) = (Vec::new(), std::mem::take(&mut self.at));
        if stage.has_sinks() {
            stage.flush_sinks(from, &self.buf.split_to(done).freeze(), &mut full);
        } else {
            self.skip(done);
        }
        stage.flush_own();
        full
    }

    /// Drops the first bytes.
    pub(crate) fn skip(&mut self, done: usize) {
        if done == self.buf.len() {
            self.buf.clear();
        } else {
            self.buf.advance(done);
        }
    }

    /// Yields or reads, as the last step requires.
    pub(crate) async fn resume(&mut self, step: Step, keep_alive: &KeepAlive) -> Result<(), Ending> {
        let Step::NeedMore(missing) = step else {
            tokio::task::yield_now().await;
            return Ok(());
        };
        if self.buf.is_empty() && self.buf.capacity() > 4 * self.read_size {
            self.buf = BytesMut::new();
        }
        self.buf.reserve(missing.max(self.read_size));
        let count = match self.reader.read(&mut self.buf).await {
            Ok(0) => {
                return Err(Ending::silent(
                    CloseReason::ClientClosed,
                    "the other server closed it".to_owned(),
                ));
            }
            Ok(count) => count,
            Err(error) => return Err(Ending::silent(CloseReason::ReadError, error.to_string())),
        };
        keep_alive.on_received();
        // A busy link gets a large buffer, for fewer and larger batches; a quiet link's buffer shrinks slowly.
        let next =
            if count >= self.read_size { self.read_size * 2 } else { self.read_size - self.read_size / 32 };
        self.read_size = next.clamp(READ_MIN, READ_MAX);
        Ok(())
    }

    /// Reads to the end for a short time, so that the other server gets the last lines and no reset.
    pub(crate) async fn discard(&mut self) {
        self.reader.discard().await;
    }
}
