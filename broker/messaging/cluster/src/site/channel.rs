//! Hot path: a channel, which carries frames in both directions. A large frame is not copied when sent, and once when received.

use std::collections::VecDeque;

use bytes::Bytes;

use super::error::{Code, Failure};
use super::refusal::Reason;
use super::remote::{Grant, Remote};
use super::stream::{Reader, Writer};
use super::wire::{self, FrameDecoder, Oversized};
use super::{LinkError, Service};

/// An ordered, reliable exchange of frames with one server of another site, for one account.
pub struct Channel {
    /// The outgoing direction.
    pub sender: ChannelSender,
    /// The incoming direction.
    pub receiver: ChannelReceiver,
    /// The remote server's name.
    pub server: String,
}

impl Channel {
    pub(super) fn new(
        (writer, reader): (Writer, FrameReader),
        service: Service,
        grant: Grant,
        server: String,
    ) -> Self {
        let limit = service.frame_bytes_max();
        Self {
            sender: ChannelSender { writer, grant: grant.clone(), limit, unsent: Default::default() },
            receiver: ChannelReceiver { reader, grant, limit, failed: None },
            server,
        }
    }
}

/// Sends frames. Dropping it finishes the direction after what was sent.
pub struct ChannelSender {
    writer: Writer,
    grant: Grant,
    limit: usize,
    /// The rest of the current frame.
    unsent: [Bytes; 2],
}

impl ChannelSender {
    /// Queues a frame, waiting for flow control and the bandwidth limit.
    ///
    /// Cancelling never corrupts the channel: the next call first completes a frame that was begun. Poll the future or drop it;
    /// while the connection is congested, a parked one holds up other channels.
    pub async fn send(&mut self, frame: Bytes) -> Result<(), LinkError> {
        if frame.len() > self.limit {
            return Err(LinkError::FrameTooLarge { site: self.grant.remote.site.clone() });
        }
        let Self { writer, unsent, grant, .. } = self;
        let write = async {
            flush(writer, unsent).await?;
            *unsent = wire::encode_frame(frame);
            flush(writer, unsent).await
        };
        // Both branches are cancel safe.
        let error = tokio::select! {
            biased;
            error = grant.revoked() => error,
            written = write => return written.map_err(|failure| grant.error(&failure)),
        };
        self.writer.reset(Code::AccountNotAllowed);
        Err(error)
    }
}

impl Drop for ChannelSender {
    fn drop(&mut self) {
        if self.grant.is_revoked() {
            self.writer.reset(Code::AccountNotAllowed);
        } else if self.unsent.iter().any(|chunk| !chunk.is_empty()) {
            // A clean end inside a frame would look like a protocol violation.
            self.writer.reset(Code::Closed);
        }
    }
}

async fn flush(writer: &mut Writer, chunks: &mut [Bytes]) -> Result<(), Failure> {
    for chunk in chunks {
        writer.write(chunk).await?;
    }
    Ok(())
}

/// Receives frames. Dropping it makes the other side's sends fail.
pub struct ChannelReceiver {
    reader: FrameReader,
    grant: Grant,
    limit: usize,
    failed: Option<LinkError>,
}

impl ChannelReceiver {
    /// The bytes that [`recv`](Self::recv) has read, including those of an incomplete frame.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.reader.received_bytes
    }

    /// The next frame, or `None` at a clean end. Cancel safe. An error is final.
    pub async fn recv(&mut self) -> Result<Option<Bytes>, LinkError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        // Both branches are cancel safe.
        let (code, error) = tokio::select! {
            biased;
            error = self.grant.revoked() => (Code::AccountNotAllowed, error),
            next = self.reader.next(self.limit) => match next {
                Ok(frame) => return Ok(frame),
                Err(FrameError::Failed(failure)) => (Code::Closed, self.grant.error(&failure)),
                Err(error) => {
                    let code = error.report(&self.grant.remote);
                    (code, self.grant.error(&Failure::Remote(code)))
                }
            },
        };
        self.reader.stop(code);
        Err(self.failed.insert(error).clone())
    }
}

/// Reads frames from a byte stream.
pub(super) struct FrameReader {
    reader: Reader,
    chunks: VecDeque<Bytes>,
    decoder: FrameDecoder,
    received_bytes: u64,
}

pub(super) enum FrameError {
    Failed(Failure),
    Oversized(Oversized),
    Truncated,
}

impl FrameReader {
    pub(super) fn new(reader: Reader) -> Self {
        Self { reader, chunks: VecDeque::new(), decoder: FrameDecoder::default(), received_bytes: 0 }
    }

    /// The next frame, of at most `limit` bytes. Cancel safe.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Option<Bytes>, FrameError> {
        loop {
            while let Some(chunk) = self.chunks.front_mut() {
                let frame = self.decoder.push(chunk, limit).map_err(FrameError::Oversized)?;
                if chunk.is_empty() {
                    self.chunks.pop_front();
                }
                if frame.is_some() {
                    return Ok(frame);
                }
            }
            if !self.reader.read(&mut self.chunks).await.map_err(FrameError::Failed)? {
                return if self.decoder.is_between_frames() { Ok(None) } else { Err(FrameError::Truncated) };
            }
            self.received_bytes += self.chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
        }
    }

    pub(super) fn stop(&mut self, code: Code) {
        self.reader.stop(code);
    }

    /// The byte stream, of which nothing has been read.
    pub(super) fn into_unread(self) -> Reader {
        debug_assert!(self.chunks.is_empty() && self.decoder.is_between_frames());
        self.reader
    }
}

impl FrameError {
    /// Records bad input as a refusal, and returns the code for the peer.
    pub(super) fn report(&self, remote: &Remote) -> Code {
        let site = &remote.site;
        match self {
            Self::Failed(failure) => failure.code(),
            Self::Oversized(error) => {
                remote.refuse(Reason::Oversized, format_args!("a frame from site {site}: {error}"));
                Code::FrameTooLarge
            }
            Self::Truncated => {
                remote.refuse(
                    Reason::Malformed,
                    format_args!("a malformed frame from site {site}: it is truncated"),
                );
                Code::Malformed
            }
        }
    }
}
