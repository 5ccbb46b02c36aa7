//! Frames on a gRPC stream: the messages of `raft.proto`, without the copies that a general codec makes.
//!
//! Such a codec assembles each message in one buffer on both sides. Here large payloads are sent from their
//! own buffers, and each received payload is copied into its own allocation, so that holding a payload does
//! not pin the whole message.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use http::HeaderMap;
use http_body::{Body as _, Frame as Part};
use levee_storage::BufferPool;
use prost::{Message as _, encode_length_delimiter};
use tokio::sync::mpsc;
use tonic::body::Body;

use crate::pb;
use crate::replication::codec::Malformed;

/// Largest message accepted: one entry with the largest configurable payload, plus a margin.
pub(super) const MESSAGE_BYTES_MAX: usize = 160 << 20;
/// Smaller payloads are copied into a shared buffer, because a separate buffer costs a system call.
const OWN_PIECE_BYTES_MIN: usize = 16 << 10;
/// Size of gRPC's message prefix: a compression flag and the length.
const HEAD_BYTES: usize = 5;

/// Protobuf wire types and field tags (field number and wire type).
mod field {
    pub(super) const VARINT: u64 = 0;
    pub(super) const FIXED64: u64 = 1;
    pub(super) const LENGTH: u64 = 2;

    pub(super) const FRAMES: u64 = 1 << 3 | LENGTH;
    pub(super) const GROUP: u64 = 1 << 3 | FIXED64;
    pub(super) const KIND: u64 = 2 << 3 | VARINT;
    pub(super) const REQUEST: u64 = 3 << 3 | VARINT;
    pub(super) const HEAD: u64 = 4 << 3 | LENGTH;
    pub(super) const PAYLOADS: u64 = 5 << 3 | LENGTH;
}

/// The body that one side of a connection sends.
pub(super) struct Outbound {
    batches: mpsc::Receiver<pb::Batch>,
    pieces: VecDeque<Bytes>,
    /// The trailers with which a server ends the body.
    trailers: Option<HeaderMap>,
}

impl Outbound {
    /// Creates a body that sends the messages from `batches`.
    pub(super) fn new(batches: mpsc::Receiver<pb::Batch>, trailers: Option<HeaderMap>) -> Self {
        Self { batches, pieces: VecDeque::new(), trailers }
    }
}

impl http_body::Body for Outbound {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Part<Bytes>, Infallible>>> {
        if self.pieces.is_empty() {
            match ready!(self.batches.poll_recv(context)) {
                Some(batch) => self.pieces = pieces(batch),
                None => {
                    return Poll::Ready(self.trailers.take().map(|trailers| Ok(Part::trailers(trailers))));
                }
            }
        }
        Poll::Ready(self.pieces.pop_front().map(|piece| Ok(Part::data(piece))))
    }
}

/// Encodes a message as a non-empty list of buffers.
fn pieces(batch: pb::Batch) -> VecDeque<Bytes> {
    let is_own = |payload: &Bytes| payload.len() >= OWN_PIECE_BYTES_MIN;
    let payloads = batch.frames.iter().flat_map(|frame| &frame.payloads);
    let own: usize = payloads.filter(|payload| is_own(payload)).map(Bytes::len).sum();
    let len = batch.encoded_len();
    let mut pieces = VecDeque::new();
    // Encoding fails only without buffer capacity, and this buffer is large enough and can grow.
    let mut together = BytesMut::with_capacity(HEAD_BYTES + len - own);
    together.put_u8(0);
    together.put_u32(len as u32);
    for mut frame in batch.frames {
        put_length(field::FRAMES, frame.encoded_len(), &mut together);
        // The field with the highest number, so it can follow the others.
        let payloads = std::mem::take(&mut frame.payloads);
        let _ = frame.encode(&mut together);
        for payload in payloads {
            put_length(field::PAYLOADS, payload.len(), &mut together);
            if is_own(&payload) {
                pieces.extend([together.split().freeze(), payload]);
            } else {
                together.put(payload);
            }
        }
    }
    if !together.is_empty() {
        pieces.push_back(together.freeze());
    }
    pieces
}

fn put_length(field: u64, len: usize, to: &mut BytesMut) {
    to.put_u8(field as u8);
    let _ = encode_length_delimiter(len, to);
}

/// The received frames, one message at a time, until the connection ends.
pub(super) type Inbound = BoxStream<'static, Vec<pb::Frame>>;

/// Decodes the messages in `body`. Payloads are allocated from `memory`.
pub(super) fn inbound(body: Body, memory: Arc<BufferPool>) -> Inbound {
    let reader = Reader { body, memory, chunk: Bytes::new(), left: 0 };
    Box::pin(stream::unfold(reader, |mut reader| async move {
        match reader.batch().await {
            Ok(frames) => Some((frames, reader)),
            Err(Ended::Closed) => None,
            Err(Ended::Malformed(malformed)) => {
                tracing::warn!("closing a Raft connection after a protocol error: {malformed}");
                None
            }
        }
    }))
}

/// Why reading has ended.
#[derive(Debug, Eq, PartialEq)]
enum Ended {
    /// The connection is closed or broke.
    Closed,
    Malformed(Malformed),
}

const BEYOND: Ended = Ended::Malformed(Malformed("message: a length leads beyond its end"));

struct Reader {
    body: Body,
    memory: Arc<BufferPool>,
    /// Received bytes that are not read yet.
    chunk: Bytes,
    /// Bytes that are left of the message.
    left: usize,
}

impl Reader {
    async fn batch(&mut self) -> Result<Vec<pb::Frame>, Ended> {
        self.left = HEAD_BYTES;
        let is_compressed = self.byte().await? != 0;
        let mut len = 0;
        while self.left > 0 {
            len = len << 8 | usize::from(self.byte().await?);
        }
        if is_compressed || len > MESSAGE_BYTES_MAX {
            return Err(Ended::Malformed(Malformed("head of a message")));
        }
        self.left = len;
        let mut frames = Vec::new();
        while self.left > 0 {
            match self.number().await? {
                field::FRAMES => frames.push(self.frame().await?),
                unknown => self.skip(unknown).await?,
            }
        }
        Ok(frames)
    }

    async fn frame(&mut self) -> Result<pb::Frame, Ended> {
        let len = self.number().await? as usize;
        let end = self.left.checked_sub(len).ok_or(BEYOND)?;
        let mut frame = pb::Frame::default();
        while self.left > end {
            match self.number().await? {
                field::GROUP => frame.group = self.fixed().await?,
                // An out-of-range kind becomes an unknown kind.
                field::KIND => frame.kind = u32::try_from(self.number().await?).unwrap_or(u32::MAX),
                field::REQUEST => frame.request = self.number().await?,
                field::HEAD => frame.head = self.bytes().await?,
                field::PAYLOADS => frame.payloads.push(self.bytes().await?),
                unknown => self.skip(unknown).await?,
            }
        }
        if self.left == end { Ok(frame) } else { Err(BEYOND) }
    }

    /// Skips an unknown field, which a later version may send.
    async fn skip(&mut self, unknown: u64) -> Result<(), Ended> {
        match unknown & 7 {
            field::VARINT => self.number().await.map(drop),
            field::FIXED64 => self.fixed().await.map(drop),
            field::LENGTH => self.bytes().await.map(drop),
            _ => Err(Ended::Malformed(Malformed("field of a message"))),
        }
    }

    async fn bytes(&mut self) -> Result<Bytes, Ended> {
        let mut missing = self.number().await? as usize;
        self.left = self.left.checked_sub(missing).ok_or(BEYOND)?;
        let mut own = self.memory.buffer(missing);
        while missing > 0 {
            self.arrive().await?;
            let piece = self.chunk.split_to(missing.min(self.chunk.len()));
            own.extend(&piece);
            missing -= piece.len();
        }
        Ok(own.finish())
    }

    async fn fixed(&mut self) -> Result<u64, Ended> {
        let mut bytes = [0; 8];
        for byte in &mut bytes {
            *byte = self.byte().await?;
        }
        Ok(u64::from_le_bytes(bytes))
    }

    async fn number(&mut self) -> Result<u64, Ended> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte().await?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(Ended::Malformed(Malformed("number")))
    }

    async fn byte(&mut self) -> Result<u8, Ended> {
        self.left = self.left.checked_sub(1).ok_or(BEYOND)?;
        self.arrive().await?;
        Ok(self.chunk.get_u8())
    }

    /// Waits until there is something to read.
    async fn arrive(&mut self) -> Result<(), Ended> {
        while self.chunk.is_empty() {
            let part = poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await;
            let Some(Ok(part)) = part else { return Err(Ended::Closed) };
            // Trailers come last and add nothing to the end of the stream.
            self.chunk = part.into_data().unwrap_or_default();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    /// A body of these pieces.
    fn body(pieces: impl IntoIterator<Item = Bytes>) -> Body {
        let (_, nothing_more) = mpsc::channel(1);
        Body::new(Outbound { pieces: pieces.into_iter().collect(), ..Outbound::new(nothing_more, None) })
    }

    fn frame(request: u64, payloads: &[usize]) -> pb::Frame {
        let payload = |(number, len): (usize, &usize)| Bytes::from(vec![number as u8 + 1; *len]);
        pb::Frame {
            group: request.wrapping_add(0x0102_0304_0506_0708),
            kind: 200,
            request,
            head: Bytes::from_static(b"head"),
            payloads: payloads.iter().enumerate().map(payload).collect(),
        }
    }

    fn batch() -> pb::Batch {
        let large = OWN_PIECE_BYTES_MIN;
        pb::Batch {
            frames: vec![
                frame(1, &[]),
                frame(300, &[3, large, 0, large - 1, 200 << 10]),
                pb::Frame::default(),
                frame(u64::MAX, &[5 << 20, 1]),
            ],
        }
    }

    fn together(pieces: &VecDeque<Bytes>) -> Vec<u8> {
        pieces.iter().flatten().copied().collect()
    }

    fn read(pieces: impl IntoIterator<Item = Bytes>) -> Reader {
        Reader { body: body(pieces), memory: Arc::default(), chunk: Bytes::new(), left: 0 }
    }

    /// A message of these bytes.
    fn message(bytes: &[u8]) -> Bytes {
        let mut message = BytesMut::new();
        message.put_u8(0);
        message.put_u32(bytes.len() as u32);
        message.put(bytes);
        message.freeze()
    }

    #[test]
    fn a_message_is_what_the_proto_file_says_and_large_payloads_are_not_copied() {
        let batch = batch();
        let large = batch.frames[1].payloads[4].clone();

        let pieces = pieces(batch.clone());

        assert_eq!(together(&pieces), message(&batch.encode_to_vec()));
        assert!(pieces.iter().any(|piece| piece.as_ptr() == large.as_ptr()));
        // Three large payloads, the bytes before each, and the tail.
        assert_eq!(pieces.len(), 7);
    }

    #[tokio::test]
    async fn messages_read_back_however_they_are_cut() {
        let whole = together(&pieces(batch()));
        for size in [1000, 16 << 10, 100_003, whole.len()] {
            let twice = whole.chunks(size).chain(whole.chunks(size)).map(Bytes::copy_from_slice);
            let mut reader = read(twice);

            assert_eq!(reader.batch().await.unwrap(), batch().frames, "pieces of {size} bytes");
            assert_eq!(reader.batch().await.unwrap(), batch().frames, "pieces of {size} bytes");
            assert_eq!(reader.batch().await, Err(Ended::Closed));
        }
        let small = pb::Batch { frames: vec![frame(7, &[1, 2, 3])] };
        let bytes = together(&pieces(small.clone()));
        let mut reader = read(bytes.chunks(1).map(Bytes::copy_from_slice));
        assert_eq!(reader.batch().await, Ok(small.frames));
    }

    #[tokio::test]
    async fn fields_of_later_versions_are_passed_over() {
        let mut frame = frame(7, &[3]).encode_to_vec();
        frame.extend([6 << 3, 0xff, 0x01, 7 << 3 | 2, 2, 0, 0, 8 << 3 | 1, 0, 0, 0, 0, 0, 0, 0, 0]);
        let mut batch = vec![2 << 3, 5, 1 << 3 | 2, frame.len() as u8];
        batch.extend(frame);

        assert_eq!(read([message(&batch)]).batch().await, Ok(vec![self::frame(7, &[3])]));
    }

    #[tokio::test]
    async fn what_is_not_a_message_ends_the_connection() {
        let malformed: [(&str, Bytes); 7] = [
            ("compressed", Bytes::from_static(&[1, 0, 0, 0, 0])),
            ("larger than any", Bytes::from_static(&[0, 0xff, 0, 0, 0])),
            ("a frame beyond the message", message(&[1 << 3 | 2, 9, 2 << 3, 1])),
            ("a payload beyond its frame", message(&[1 << 3 | 2, 2, 5 << 3 | 2, 3, 1, 2, 3])),
            ("a payload beyond the message", message(&[1 << 3 | 2, 2, 5 << 3 | 2, 0x7f])),
            ("an endless number", message(&[0xff; 12])),
            ("a type that is none", message(&[7])),
        ];
        for (what, bytes) in malformed {
            let ended = read([bytes.clone()]).batch().await;
            assert!(matches!(ended, Err(Ended::Malformed(_))), "{what}: {ended:?}");
            assert_eq!(
                inbound(body([bytes]), Arc::default()).collect::<Vec<_>>().await,
                Vec::<Vec<_>>::new()
            );
        }
    }

    #[tokio::test]
    async fn a_server_ends_with_its_trailers() {
        let (batches, queued) = mpsc::channel(1);
        let trailers = HeaderMap::from_iter([(http::header::TE, http::HeaderValue::from_static("x"))]);
        let mut outbound = Outbound::new(queued, Some(trailers.clone()));
        let small = pb::Batch { frames: vec![frame(7, &[1])] };
        batches.send(small.clone()).await.unwrap();
        drop(batches);

        let mut next = async || poll_fn(|context| Pin::new(&mut outbound).poll_frame(context)).await;
        let first = next().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), message(&small.encode_to_vec()));
        assert_eq!(next().await.unwrap().unwrap().into_trailers().unwrap(), trailers);
        assert!(next().await.is_none());
    }
}
