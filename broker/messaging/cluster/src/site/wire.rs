//! The bytes of the link protocol. Integers are little-endian; a name is its length (u8) and UTF-8.
//!
//! ```text
//!   first stream of a connection, each direction:
//!     "LVLK" | lowest version u16 | highest version u16 | service u8 | incarnation u64 | site | server | target site
//!   every other stream is a channel, a sequence of frames:
//!     length u32 | payload          the opener's first frame is the account name
//! ```
//!
//! The magic and the version range keep their place in all versions. Later versions may append fields to the hello.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Service;

/// The protocol versions that this server speaks.
pub(super) const VERSIONS: RangeInclusive<u16> = 1..=1;
pub(super) const HELLO_BYTES_MAX: usize = 4096;
/// The limit of a channel's first frame.
pub(super) const OPEN_BYTES_MAX: usize = 1024;

const MAGIC: &[u8] = b"LVLK";
const PREFIX_BYTES: usize = 4;
/// Smaller frames are copied behind their prefix: quinn searches its list of unacknowledged chunks for every packet.
const COPIED_BYTES_MAX: usize = 4096;
/// A length prefix alone reserves at most this much memory.
const RESERVED_BYTES_MAX: usize = 2 << 20;

/// What each side says first on a connection.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Hello {
    pub(super) service: Service,
    pub(super) incarnation: u64,
    /// The sender's site. Its certificate has to confirm that.
    pub(super) site: String,
    pub(super) server: String,
    /// The site that the sender means to talk to.
    pub(super) target: String,
}

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum HelloError {
    #[error("malformed hello")]
    Malformed,
    #[error(
        "incompatible version: link protocol {lowest} to {highest} was offered, {} to {} is supported",
        VERSIONS.start(),
        VERSIONS.end()
    )]
    Version { lowest: u16, highest: u16 },
}

impl Hello {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::from(MAGIC);
        out.put_u16_le(*VERSIONS.start());
        out.put_u16_le(*VERSIONS.end());
        out.put_u8(match self.service {
            Service::Api => 1,
            Service::Feed => 2,
        });
        out.put_u64_le(self.incarnation);
        for name in [&self.site, &self.server, &self.target] {
            // Only a server name can be longer. Truncating it just makes `prefer` miss.
            let len = (0..=u8::MAX).rfind(|len| name.is_char_boundary(usize::from(*len))).unwrap_or(0);
            out.put_u8(len);
            out.put_slice(&name.as_bytes()[..usize::from(len)]);
        }
        out.freeze()
    }

    /// Decodes the hello of a peer whose version range overlaps ours. Both sides then speak the highest common version.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        let mut rest = bytes.strip_prefix(MAGIC).ok_or(HelloError::Malformed)?;
        let (Ok(lowest), Ok(highest)) = (rest.try_get_u16_le(), rest.try_get_u16_le()) else {
            return Err(HelloError::Malformed);
        };
        if lowest.max(*VERSIONS.start()) > highest.min(*VERSIONS.end()) {
            return Err(HelloError::Version { lowest, highest });
        }
        Self::decode_fields(rest).ok_or(HelloError::Malformed)
    }

    fn decode_fields(mut rest: &[u8]) -> Option<Self> {
        let service = match rest.try_get_u8().ok()? {
            1 => Service::Api,
            2 => Service::Feed,
            _ => return None,
        };
        let incarnation = rest.try_get_u64_le().ok()?;
        let mut name = || {
            let len = usize::from(rest.try_get_u8().ok()?);
            let name = std::str::from_utf8(rest.split_off(..len)?).ok()?;
            (!name.is_empty() && !name.contains(char::is_control)).then(|| name.to_owned())
        };
        Some(Self { service, incarnation, site: name()?, server: name()?, target: name()? })
    }
}

/// A frame as two chunks to write in order. The caller has checked its size.
pub(super) fn encode_frame(payload: Bytes) -> [Bytes; 2] {
    let prefix = u32::try_from(payload.len()).expect("frame limits fit the prefix").to_le_bytes();
    if payload.len() <= COPIED_BYTES_MAX {
        [[&prefix[..], &payload[..]].concat().into(), Bytes::new()]
    } else {
        [Bytes::copy_from_slice(&prefix), payload]
    }
}

/// A length prefix above the limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("oversized frame: {bytes} bytes, the limit is {limit}")]
pub(super) struct Oversized {
    bytes: usize,
    limit: usize,
}

/// Assembles frames from the chunks of a stream, with one copy.
#[derive(Debug, Default)]
pub(super) struct FrameDecoder {
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    payload: Vec<u8>,
}

impl FrameDecoder {
    /// Consumes `chunk` up to the end of the current frame, and returns that frame if it is complete.
    pub(super) fn push(&mut self, chunk: &mut Bytes, limit: usize) -> Result<Option<Bytes>, Oversized> {
        let taken = chunk.len().min(PREFIX_BYTES - self.prefix_len);
        chunk.copy_to_slice(&mut self.prefix[self.prefix_len..self.prefix_len + taken]);
        self.prefix_len += taken;
        if self.prefix_len < PREFIX_BYTES {
            return Ok(None);
        }
        let bytes = u32::from_le_bytes(self.prefix) as usize;
        if bytes > limit {
            return Err(Oversized { bytes, limit });
        }
        let missing = bytes - self.payload.len();
        let taken = chunk.len().min(missing);
        if self.payload.capacity() - self.payload.len() < taken {
            self.payload.reserve_exact(missing.min(RESERVED_BYTES_MAX.max(3 * self.payload.len())));
        }
        self.payload.extend_from_slice(&chunk[..taken]);
        chunk.advance(taken);
        if taken < missing {
            return Ok(None);
        }
        self.prefix_len = 0;
        Ok(Some(std::mem::take(&mut self.payload).into()))
    }

    /// Whether the stream may end here.
    pub(super) fn is_between_frames(&self) -> bool {
        self.prefix_len == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn decode_all(
        bytes: &[u8],
        chunk_bytes: usize,
        limit: usize,
    ) -> (Result<Vec<Bytes>, Oversized>, FrameDecoder) {
        let (mut decoder, mut frames) = (FrameDecoder::default(), Vec::new());
        for mut chunk in bytes.chunks(chunk_bytes).map(Bytes::copy_from_slice) {
            while !chunk.is_empty() {
                match decoder.push(&mut chunk, limit) {
                    Ok(frame) => frames.extend(frame),
                    Err(error) => return (Err(error), decoder),
                }
            }
        }
        (Ok(frames), decoder)
    }

    fn hello() -> impl Strategy<Value = Hello> {
        let name = || "[a-z0-9é_-]{1,60}";
        (0..2_usize, any::<u64>(), name(), name(), name()).prop_map(
            |(at, incarnation, site, server, target)| Hello {
                service: Service::ALL[at],
                incarnation,
                site,
                server,
                target,
            },
        )
    }

    #[test]
    fn an_oversized_frame_is_refused_from_its_prefix_without_allocating() {
        let (frames, decoder) = decode_all(&101_u32.to_le_bytes(), 1, 100);

        assert_eq!(frames, Err(Oversized { bytes: 101, limit: 100 }));
        assert_eq!(decoder.payload.capacity(), 0);
    }

    #[test]
    fn a_large_prefix_reserves_little_until_its_payload_arrives() {
        let limit = Service::Feed.frame_bytes_max();
        let start = [&u32::try_from(limit).unwrap().to_le_bytes()[..], b"x"].concat();

        let (frames, decoder) = decode_all(&start, 5, limit);

        assert_eq!(frames, Ok(Vec::new()));
        assert_eq!(decoder.payload.capacity(), RESERVED_BYTES_MAX);
    }

    #[test]
    fn a_hello_of_other_versions_is_refused_whatever_follows() {
        assert_eq!(Hello::decode(b"LVLK\x07\0\x09\0?"), Err(HelloError::Version { lowest: 7, highest: 9 }));
    }

    proptest! {
        #[test]
        fn frames_survive_any_chunking(sizes in vec(0..6000_usize, 0..6), chunk_bytes in 1..7000_usize) {
            let frames: Vec<Bytes> = sizes.iter().map(|size| (0..*size).map(|at| at as u8).collect()).collect();
            let bytes: Vec<u8> = frames.iter().cloned().flat_map(encode_frame).flatten().collect();

            let (decoded, decoder) = decode_all(&bytes, chunk_bytes, 6000);

            prop_assert_eq!(decoded, Ok(frames));
            prop_assert!(decoder.is_between_frames());
        }

        #[test]
        fn garbage_decodes_the_same_in_any_chunking_and_within_the_limit(
            bytes in vec(prop_oneof![4 => Just(0_u8), 2 => 0..20_u8, 1 => any::<u8>()], 0..200),
            chunk_bytes in 1..50_usize,
        ) {
            let (frames, decoder) = decode_all(&bytes, chunk_bytes, 16);

            prop_assert!(decoder.payload.capacity() <= 16);
            prop_assert!(frames.iter().flatten().all(|frame| frame.len() <= 16));
            prop_assert_eq!(frames, decode_all(&bytes, 200, 16).0);
        }

        #[test]
        fn a_hello_survives_additions_of_later_versions(hello in hello(), added in vec(any::<u8>(), 0..20)) {
            let mut bytes = [&hello.encode()[..], &added[..]].concat();
            bytes[6] = 9;

            prop_assert_eq!(Hello::decode(&bytes), Ok(hello));
        }

        #[test]
        fn a_truncated_hello_is_malformed(hello in hello(), at in any::<prop::sample::Index>()) {
            let bytes = hello.encode();

            prop_assert_eq!(Hello::decode(&bytes[..at.index(bytes.len())]), Err(HelloError::Malformed));
        }

        #[test]
        fn a_corrupt_hello_is_refused_or_has_printable_names(
            hello in hello(),
            changes in vec(any::<(prop::sample::Index, u8)>(), 1..6),
        ) {
            let mut bytes = hello.encode().to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut bytes) = byte;
            }

            if let Ok(Hello { site, server, target, .. }) = Hello::decode(&bytes) {
                prop_assert!(![site, server, target].concat().contains(char::is_control));
            }
        }
    }
}
