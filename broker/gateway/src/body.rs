//! Reads request bodies within limits on size, time and total memory.

use std::io::Read as _;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::problem::Problem;

/// The limit on the bodies of all requests in flight.
const BUDGET_BYTES: usize = 256 << 20;
/// The time for sending a whole body.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The memory for request bodies, in bytes.
pub(crate) struct BodyBudget(Semaphore);

impl Default for BodyBudget {
    fn default() -> Self {
        Self(Semaphore::new(BUDGET_BYTES))
    }
}

/// A body, which counts against the budget until it is dropped.
pub(crate) struct Received<'a> {
    pub(crate) bytes: Bytes,
    budget: &'a BodyBudget,
    permit: SemaphorePermit<'a>,
}

impl BodyBudget {
    /// Reads a body as it was sent.
    pub(crate) async fn read(&self, mut body: Body, limit: usize) -> Result<Received<'_>, Problem> {
        if body.size_hint().lower() > limit as u64 {
            return Err(too_large(limit, ""));
        }
        let read = async {
            let (mut chunks, mut permit) = (Vec::new(), self.take(0)?);
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| {
                    Problem::bad_request(format_args!("the body can not be read: {error}"))
                })?;
                let Ok(chunk) = frame.into_data() else { continue };
                if permit.num_permits() + chunk.len() > limit {
                    return Err(too_large(limit, ""));
                }
                permit.merge(self.take(chunk.len())?);
                if chunks.is_empty() && body.is_end_stream() {
                    return Ok(Received { bytes: chunk, budget: self, permit });
                }
                chunks.extend_from_slice(&chunk);
            }
            Ok(Received { bytes: chunks.into(), budget: self, permit })
        };
        let timed_out = |_| {
            Problem::new(StatusCode::REQUEST_TIMEOUT, format_args!("the body took longer than {TIMEOUT:?}"))
        };
        tokio::time::timeout(TIMEOUT, read).await.map_err(timed_out)?
    }

    fn take(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Problem> {
        let permit = u32::try_from(bytes).ok().and_then(|bytes| self.0.try_acquire_many(bytes).ok());
        permit.ok_or_else(|| Problem::unavailable("too many large requests are in flight"))
    }
}

impl Received<'_> {
    /// Undoes the `Content-Encoding`. `limit` applies to the result.
    pub(crate) fn decoded(mut self, headers: &HeaderMap, limit: usize) -> Result<Self, Problem> {
        let encoding =
            headers.get(header::CONTENT_ENCODING).map_or(&b"identity"[..], |value| value.as_bytes());
        if encoding.eq_ignore_ascii_case(b"identity") {
            return Ok(self);
        }
        if !encoding.eq_ignore_ascii_case(b"gzip") && !encoding.eq_ignore_ascii_case(b"x-gzip") {
            return Err(Problem::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "the only supported Content-Encoding is gzip",
            ));
        }
        let mut plain = Vec::new();
        let read = flate2::bufread::MultiGzDecoder::new(&self.bytes[..])
            .take(limit as u64 + 1)
            .read_to_end(&mut plain);
        read.map_err(|error| Problem::bad_request(format_args!("the body is not valid gzip: {error}")))?;
        if plain.len() > limit {
            return Err(too_large(limit, " after decompression"));
        }
        self.permit = self.budget.take(plain.len())?;
        self.bytes = plain.into();
        Ok(self)
    }
}

fn too_large(limit: usize, when: &str) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format_args!("the body is larger than {limit} bytes{when}"))
}
