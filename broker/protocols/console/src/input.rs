//! Queries and bodies. Their errors are problems like all others, and each has a limit.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Query};
use bytes::Bytes;
use futures::StreamExt as _;
use http::StatusCode;
use http::request::Parts;
use levee_gateway::Problem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const QUERY_BYTES_MAX: usize = 8 << 10;
/// How long a client may take for a JSON body, during which it holds one of the port's connections.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const LIMIT_DEFAULT: usize = 50;
/// The items in a page of any list.
pub(crate) const LIMIT_MAX: usize = 200;
/// The offset in a list that is merged from all servers.
const MERGED_OFFSET_MAX: usize = 10_000;

/// The query of a request.
pub(crate) struct Params<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Problem> {
        if request.uri.query().is_some_and(|query| query.len() > QUERY_BYTES_MAX) {
            return Err(Problem::bad_request(format_args!(
                "the query is longer than {QUERY_BYTES_MAX} bytes"
            )));
        }
        let query = Query::try_from_uri(&request.uri);
        query.map(|Query(params)| Self(params)).map_err(|error| Problem::bad_request(error.body_text()))
    }
}

/// The number of items in a page.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "usize")]
pub(crate) struct Limit(pub(crate) usize);

impl Default for Limit {
    fn default() -> Self {
        Self(LIMIT_DEFAULT)
    }
}

impl TryFrom<usize> for Limit {
    type Error = String;

    fn try_from(limit: usize) -> Result<Self, String> {
        if (1..=LIMIT_MAX).contains(&limit) {
            Ok(Self(limit))
        } else {
            Err(format!("expected 1 to {LIMIT_MAX}"))
        }
    }
}

/// The part of a list that a request wants.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Paging {
    pub(crate) offset: usize,
    pub(crate) limit: Limit,
    pub(crate) search: String,
}

/// A page of a list.
#[derive(Serialize)]
pub(crate) struct Listing<T> {
    pub(crate) total: usize,
    pub(crate) items: Vec<T>,
}

impl Paging {
    pub(crate) fn search(&self) -> Search {
        Search::new(&self.search)
    }

    /// How many of its first items each server sends, so that the page can be cut from all of them.
    pub(crate) fn count_per_server(&self) -> Result<usize, Problem> {
        if self.offset > MERGED_OFFSET_MAX {
            return Err(Problem::bad_request(format_args!(
                "offset: expected at most {MERGED_OFFSET_MAX}; use a search"
            )));
        }
        Ok(self.offset + self.limit.0)
    }

    /// The page of all matching items.
    pub(crate) fn page<T>(&self, all: Vec<T>) -> Listing<T> {
        Listing { total: all.len(), items: all.into_iter().skip(self.offset).take(self.limit.0).collect() }
    }
}

/// A text to find, in any case.
pub(crate) struct Search(String);

impl Search {
    pub(crate) fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        self.0.is_empty() || text.to_lowercase().contains(&self.0)
    }

    /// Searches an address as the pages show it.
    pub(crate) fn matches_address(&self, ip: &str, port: u16) -> bool {
        self.matches(&if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") })
    }
}

/// Reads a JSON body of up to `bytes_max`.
pub(crate) async fn json<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Result<T, Problem> {
    let bytes = bytes(body, bytes_max).await?;
    serde_json::from_slice(&bytes).map_err(|error| Problem::bad_request(format_args!("the body: {error}")))
}

/// Reads a body of up to `bytes_max`.
pub(crate) async fn bytes(body: Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let read = tokio::time::timeout(BODY_TIMEOUT, read(body, bytes_max)).await;
    read.map_err(|_| too_slow(BODY_TIMEOUT))?
}

async fn read(body: Body, bytes_max: usize) -> Result<Bytes, Problem> {
    let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(Problem::bad_request)?;
        if bytes.len() + chunk.len() > bytes_max {
            return Err(too_large("the body", bytes_max));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

pub(crate) fn too_large(what: &str, bytes_max: usize) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format_args!("{what} is larger than {bytes_max} bytes"))
}

pub(crate) fn too_slow(timeout: Duration) -> Problem {
    Problem::new(StatusCode::REQUEST_TIMEOUT, format_args!("the body did not arrive within {timeout:?}"))
}
