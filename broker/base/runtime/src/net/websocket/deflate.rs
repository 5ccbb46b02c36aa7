//! Message compression (RFC 7692) without context takeover, so an idle connection holds no compression state.

use std::cell::RefCell;
use std::io::{self, IoSlice, Write as _};

use bytes::BytesMut;
use flate2::write::DeflateDecoder;
use flate2::{Compress, Compression, FlushCompress};

/// The trailer of every compressed message, which is omitted on the wire.
const TAIL: [u8; 4] = [0, 0, 0xFF, 0xFF];

thread_local! {
    /// Per thread, because it is large and a message is compressed in one call.
    static DEFLATER: RefCell<Compress> = RefCell::new(Compress::new(Compression::fast(), false));
}

/// Compresses a message. `None` if it gets no smaller.
pub(super) fn deflate(parts: &[IoSlice<'_>]) -> io::Result<Option<Vec<u8>>> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    // While the output has capacity, each step consumes all its input and the flush is complete.
    // `DeflateEncoder` has a smaller buffer, and its flush is sometimes incomplete.
    let mut message = Vec::with_capacity(len);
    DEFLATER.with_borrow_mut(|deflater| {
        deflater.reset();
        for part in parts {
            deflater.compress_vec(part, &mut message, FlushCompress::None)?;
        }
        deflater.compress_vec(&[], &mut message, FlushCompress::Sync)
    })?;
    if message.len() >= len {
        return Ok(None);
    }
    if message.ends_with(&TAIL) {
        message.truncate(message.len() - TAIL.len());
    }
    Ok(Some(message))
}

/// Decompresses a client's message incrementally.
#[derive(Debug)]
pub(super) struct Inflater(DeflateDecoder<Vec<u8>>);

impl Inflater {
    pub(super) fn new() -> Self {
        Self(DeflateDecoder::new(Vec::new()))
    }

    /// Appends the decompressed bytes to `into`.
    pub(super) fn inflate(&mut self, mut compressed: &[u8], into: &mut BytesMut) -> io::Result<()> {
        while !compressed.is_empty() {
            match self.0.write(compressed)? {
                // The deflate stream has ended; the rest is ignored.
                0 => break,
                taken => compressed = &compressed[taken..],
            }
        }
        self.0.flush()?;
        into.extend_from_slice(self.0.get_ref());
        self.0.get_mut().clear();
        Ok(())
    }

    /// Appends the end of the message.
    pub(super) fn finish(mut self, into: &mut BytesMut) -> io::Result<()> {
        self.inflate(&TAIL, into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_the_same_after_all_cut_anywhere() {
        let text = "MSG orders.new 1 5\r\nhello\r\n".repeat(20);
        // Reuses the compressor across messages.
        for text in [text.as_str(), &"x".repeat(40), &text] {
            let (one, other) = text.as_bytes().split_at(text.len() / 3);
            let compressed =
                deflate(&[IoSlice::new(one), IoSlice::new(other)]).unwrap().expect("it is smaller");
            assert!(compressed.len() < 200 && !compressed.ends_with(&TAIL));

            for cut in 0..=compressed.len() {
                let (mut inflater, mut all) = (Inflater::new(), BytesMut::new());
                inflater.inflate(&compressed[..cut], &mut all).unwrap();
                inflater.inflate(&compressed[cut..], &mut all).unwrap();
                inflater.finish(&mut all).unwrap();
                assert_eq!(all, text.as_bytes(), "cut at {cut}");
            }
        }
    }

    #[test]
    fn noise_stays_as_it_is_and_what_is_around_it_is_compressed() {
        let mut state = 1_u64;
        let mut bytes: Vec<u8> = std::iter::repeat_with(|| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        })
        .take(60 << 10)
        .collect();
        assert_eq!(deflate(&[IoSlice::new(&bytes)]).unwrap(), None);

        for zeros in [500, 10_000] {
            bytes[..zeros].fill(0);
            let compressed = deflate(&[IoSlice::new(&bytes)]).unwrap().expect("it is smaller");
            let (mut inflater, mut all) = (Inflater::new(), BytesMut::new());
            inflater.inflate(&compressed, &mut all).unwrap();
            inflater.finish(&mut all).unwrap();
            assert!(all == bytes, "{zeros} zeros");
        }
    }

    #[test]
    fn what_is_not_compressed_is_refused() {
        assert!(Inflater::new().inflate(b"\xFFPUB a 1\r\n", &mut BytesMut::new()).is_err());
    }
}
