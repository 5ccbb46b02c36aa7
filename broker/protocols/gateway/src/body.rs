//! Reads request bodies within limits on size, time and memory.

use std::io::Read as _;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use levee_protocol::ids::AccountName;

use crate::problem::Problem;
use crate::shares::Shares;
use crate::shares::anonymous::Ticket;
use crate::shares::budget::Permit;

/// What a request takes besides its body. It bounds the uploads that stall before their first byte.
pub(crate) const REQUEST_OVERHEAD_BYTES: usize = 8 << 10;
/// The time for sending a whole body.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A body, which counts against its account's share until it is dropped.
pub(crate) struct Received {
    pub(crate) bytes: Bytes,
    permit: Permit,
}

/// A body whose account is not known yet.
pub(crate) struct Unverified {
    pub(crate) bytes: Bytes,
    _ticket: Ticket,
}

/// Reads a body as it was sent.
pub(crate) async fn read(
    shares: &Shares,
    account: &AccountName,
    body: Body,
    limit: usize,
) -> Result<Received, Problem> {
    let mut permit = shares.bodies.of(account).try_take(REQUEST_OVERHEAD_BYTES)?;
    let bytes = collect(body, limit, |bytes| permit.try_grow(bytes)).await?;
    Ok(Received { bytes, permit })
}

/// Reads a body that carries its own proof of origin.
pub(crate) async fn read_unverified(
    shares: &Shares,
    body: Body,
    limit: usize,
) -> Result<Unverified, Problem> {
    let ticket = shares.anonymous.admit(REQUEST_OVERHEAD_BYTES);
    let count = |bytes| {
        ticket.grow(bytes);
        Ok(())
    };
    let bytes = tokio::select! {
        biased;
        bytes = collect(body, limit, count) => bytes?,
        problem = ticket.evicted() => return Err(problem),
    };
    Ok(Unverified { bytes, _ticket: ticket })
}

async fn collect(
    mut body: Body,
    limit: usize,
    mut count: impl FnMut(usize) -> Result<(), Problem>,
) -> Result<Bytes, Problem> {
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large(limit, ""));
    }
    let read = async {
        let mut chunks = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Problem::bad_request(format_args!("the body can not be read: {error}")))?;
            let Ok(chunk) = frame.into_data() else { continue };
            if chunks.len() + chunk.len() > limit {
                return Err(too_large(limit, ""));
            }
            count(chunk.len())?;
            if chunks.is_empty() && body.is_end_stream() {
                return Ok(chunk);
            }
            chunks.extend_from_slice(&chunk);
        }
        Ok(Bytes::from(chunks))
    };
    let timed_out =
        |_| Problem::new(StatusCode::REQUEST_TIMEOUT, format_args!("the body took longer than {TIMEOUT:?}"));
    tokio::time::timeout(TIMEOUT, read).await.map_err(timed_out)?
}

impl Unverified {
    /// Moves the body to the share of the account that it has turned out to be for.
    pub(crate) fn verified(self, shares: &Shares, account: &AccountName) -> Result<Received, Problem> {
        let permit = shares.bodies.of(account).try_take(REQUEST_OVERHEAD_BYTES + self.bytes.len())?;
        Ok(Received { bytes: self.bytes, permit })
    }
}

impl Received {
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
        self.permit.try_grow(plain.len().saturating_sub(self.bytes.len()))?;
        self.bytes = plain.into();
        Ok(self)
    }
}

fn too_large(limit: usize, when: &str) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format_args!("the body is larger than {limit} bytes{when}"))
}
