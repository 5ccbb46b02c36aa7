//! Decompresses records, up to [`RECORD_BYTES_MAX`].
//!
//! Decoder memory is bounded too. The window of gzip is 32 KiB. LZ4 buffers at most 16 MiB, for the largest
//! blocks that its format allows. Snappy and zstd use the output as their window.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use lz4_flex::frame::FrameDecoder;
use zstd_safe::zstd_sys::ZSTD_ErrorCode;

use super::{BatchError, RECORD_BYTES_MAX};
use crate::reader::Reader;

/// Starts the framing of snappy-java. Two version numbers follow, then length-prefixed raw blocks.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_VERSIONS_BYTES: usize = 8;
const INVALID_SNAPPY: BatchError = BatchError::Decompression("snappy");
/// Functions of zstd return their error codes negated.
const ZSTD_OUTPUT_FULL: usize = (ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize).wrapping_neg();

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
        let mut reader = Reader(framed.get(XERIAL_VERSIONS_BYTES..).ok_or(INVALID_SNAPPY)?);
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
