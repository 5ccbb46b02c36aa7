//! Compresses the batches of Fetch, and decompresses the records of Produce up to [`RECORD_BYTES_MAX`].
//!
//! Decoder memory is bounded too. The window of gzip is 32 KiB. LZ4 buffers at most 16 MiB, for the largest
//! blocks that its format allows. Snappy and zstd use the output as their window.

use std::io::{self, Read, Write as _};

use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use zstd_safe::zstd_sys::ZSTD_ErrorCode;

use super::header::{BatchHeader, CONTROL, HEADER_BYTES, LENGTH_END};
use super::{BatchError, RECORD_BYTES_MAX};
use crate::reader::Reader;

/// Starts the framing of snappy-java. Two version numbers follow, then length-prefixed raw blocks.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_VERSIONS: &[u8] = &[0, 0, 0, 1, 0, 0, 0, 1];
const XERIAL_BLOCK_BYTES: usize = 32 << 10;
/// The Fetch version whose clients know zstd (KIP-110).
const ZSTD_SINCE: i16 = 10;
const INVALID_SNAPPY: BatchError = BatchError::Decompression("snappy");
/// Functions of zstd return their error codes negated.
const ZSTD_OUTPUT_FULL: usize = (ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize).wrapping_neg();

/// A codec for fetches, with its number in a batch's attributes. Each runs at its fastest level, because every fetch pays for it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[allow(missing_docs, reason = "these are Kafka's names")]
pub enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Codec {
    /// For a topic's `compression.type`. `None` if it names no codec that clients of this Fetch version know.
    #[must_use]
    pub fn of_topic(compression_type: &str, fetch_version: i16) -> Option<Self> {
        match compression_type {
            "gzip" => Some(Self::Gzip),
            "snappy" => Some(Self::Snappy),
            "lz4" => Some(Self::Lz4),
            "zstd" if fetch_version >= ZSTD_SINCE => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Compresses each of the batches, except control batches, as in Kafka.
    ///
    /// # Panics
    ///
    /// Unless they come from a [`BatchWriter`](super::BatchWriter).
    #[must_use]
    pub fn compress_batches(self, mut batches: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        while let Some(mut length) = batches.get(LENGTH_END - size_of::<u32>()..LENGTH_END) {
            let (batch, rest) = batches.split_at(LENGTH_END + length.get_u32() as usize);
            let (mut header, start) = (BatchHeader::read(batch).expect("written by this crate"), out.len());
            batches = rest;
            if header.attributes & CONTROL != 0 {
                out.extend_from_slice(batch);
                continue;
            }
            header.attributes |= self as i16;
            out.extend_from_slice(&[0; HEADER_BYTES]);
            self.compress(&batch[HEADER_BYTES..], &mut out).expect("compression into memory does not fail");
            header.write(&mut out[start..]);
        }
        out
    }

    fn compress(self, records: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::Gzip => {
                let mut encoder = GzEncoder::new(out, flate2::Compression::fast());
                encoder.write_all(records)?;
                encoder.finish()?;
            }
            Self::Snappy => {
                let mut encoder = snap::raw::Encoder::new();
                out.extend_from_slice(XERIAL_MAGIC);
                out.extend_from_slice(XERIAL_VERSIONS);
                for block in records.chunks(XERIAL_BLOCK_BYTES) {
                    let block = encoder.compress_vec(block)?;
                    out.put_u32(block.len() as u32);
                    out.extend_from_slice(&block);
                }
            }
            Self::Lz4 => {
                // The Java client refuses linked blocks.
                let info = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Independent);
                let mut encoder = FrameEncoder::with_frame_info(info, out);
                encoder.write_all(records)?;
                encoder.finish()?;
            }
            Self::Zstd => {
                let start = out.len();
                out.resize(start + zstd_safe::compress_bound(records.len()), 0);
                let length = zstd_safe::compress(&mut out[start..], records, 1)
                    .map_err(|code| io::Error::other(zstd_safe::get_error_name(code)))?;
                out.truncate(start + length);
            }
        }
        Ok(())
    }
}

pub(super) fn decompress(codec: i16, input: Bytes) -> Result<Bytes, BatchError> {
    let mut output = match codec {
        0 if input.len() > RECORD_BYTES_MAX => return Err(BatchError::TooLarge),
        0 => return Ok(input),
        1 => read_limited("gzip", MultiGzDecoder::new(&input[..]))?,
        2 => snappy(&input)?,
        3 => read_limited("lz4", FrameDecoder::new(&input[..]))?,
        4 => zstd(&input)?,
        _ => return Err(BatchError::UnknownCodec(codec)),
    };
    // Callers account for a batch's memory by its length.
    output.shrink_to_fit();
    Ok(output.into())
}

fn read_limited(codec: &'static str, decoder: impl Read) -> Result<Vec<u8>, BatchError> {
    let mut output = Vec::new();
    match decoder.take(RECORD_BYTES_MAX as u64 + 1).read_to_end(&mut output) {
        Ok(..=RECORD_BYTES_MAX) => Ok(output),
        Ok(_) => Err(BatchError::TooLarge),
        Err(_) => Err(BatchError::Decompression(codec)),
    }
}

fn snappy(input: &[u8]) -> Result<Vec<u8>, BatchError> {
    let mut output = Vec::new();
    if let Some(framed) = input.strip_prefix(XERIAL_MAGIC) {
        let mut reader = Reader(framed.get(XERIAL_VERSIONS.len()..).ok_or(INVALID_SNAPPY)?);
        while !reader.0.is_empty() {
            let block = reader.i32().and_then(|length| reader.take(length.try_into().ok()?));
            append_snappy_block(block.ok_or(INVALID_SNAPPY)?, &mut output)?;
        }
    } else {
        append_snappy_block(input, &mut output)?;
    }
    Ok(output)
}

fn append_snappy_block(block: &[u8], output: &mut Vec<u8>) -> Result<(), BatchError> {
    let start = output.len();
    let length = snap::raw::decompress_len(block).map_err(|_| INVALID_SNAPPY)?;
    if length > RECORD_BYTES_MAX - start {
        return Err(BatchError::TooLarge);
    }
    // Three bytes expand to at most 64, so a larger claim is refused before it costs an allocation.
    if length / 64 > block.len() / 3 {
        return Err(INVALID_SNAPPY);
    }
    output.resize(start + length, 0);
    snap::raw::Decoder::new().decompress(block, &mut output[start..]).map_err(|_| INVALID_SNAPPY)?;
    Ok(())
}

/// Decompresses in a single pass, and starts over with a larger buffer if needed. The streaming decoder would
/// allocate the window that the frame declares, which is 128 MiB at the highest level even for a small batch.
fn zstd(input: &[u8]) -> Result<Vec<u8>, BatchError> {
    let mut capacity = input.len().saturating_mul(16).clamp(32 << 10, RECORD_BYTES_MAX);
    loop {
        let mut output = vec![0; capacity];
        match zstd_safe::decompress(&mut output[..], input) {
            Ok(length) => {
                output.truncate(length);
                return Ok(output);
            }
            Err(ZSTD_OUTPUT_FULL) if capacity == RECORD_BYTES_MAX => return Err(BatchError::TooLarge),
            Err(ZSTD_OUTPUT_FULL) => capacity = RECORD_BYTES_MAX.min(capacity * 4),
            Err(_) => return Err(BatchError::Decompression("zstd")),
        }
    }
}
