//! The compression libraries. Each thread keeps their contexts, which cost more to set up than a small block to compress.

use std::cell::RefCell;

use serde::{Deserialize, Serialize};
use zstd_safe::{CCtx, DCtx};

/// The fastest level that includes entropy coding. A leader compresses before it proposes, so publishers wait for it.
const ZSTD_LEVEL: i32 = 1;

/// A compression algorithm. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Codec {
    /// Snappy's block format, which is a subset of S2's.
    S2 = 1,
    /// Zstandard.
    Zstd = 2,
}

thread_local! {
    static SNAPPY_ENCODER: RefCell<snap::raw::Encoder> = RefCell::new(snap::raw::Encoder::new());
    static ZSTD_ENCODER: RefCell<CCtx<'static>> = RefCell::default();
    static ZSTD_DECODER: RefCell<DCtx<'static>> = RefCell::default();
    static OUTPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Codec {
    /// The codec with this discriminant.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::S2, Self::Zstd].into_iter().find(|codec| *codec as u8 == number)
    }

    /// Compresses a frame and passes the result to `take`. `None` if the library fails.
    pub(super) fn compress<T>(self, plain: &[u8], take: impl FnOnce(&[u8]) -> T) -> Option<T> {
        OUTPUT.with_borrow_mut(|output| {
            let bound = snap::raw::max_compress_len(plain.len()).max(zstd_safe::compress_bound(plain.len()));
            output.resize(output.len().max(bound), 0);
            let output = &mut output[..];
            let len = match self {
                Self::S2 => SNAPPY_ENCODER.with_borrow_mut(|snappy| snappy.compress(plain, output).ok()),
                Self::Zstd => {
                    ZSTD_ENCODER.with_borrow_mut(|zstd| zstd.compress(output, plain, ZSTD_LEVEL).ok())
                }
            }?;
            Some(take(&output[..len]))
        })
    }

    /// Decompresses a frame, and returns its length. `None` if it is malformed or longer than `plain`.
    pub(super) fn decompress(self, frame: &[u8], plain: &mut [u8]) -> Option<usize> {
        match self {
            Self::S2 => snap::raw::Decoder::new().decompress(frame, plain).ok(),
            Self::Zstd => ZSTD_DECODER.with_borrow_mut(|zstd| zstd.decompress(plain, frame).ok()),
        }
    }
}
