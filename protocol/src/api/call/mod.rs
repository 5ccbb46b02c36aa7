//! Typed requests to the JetStream API, without I/O.
//!
//! A [`Call`] has a subject and a body, and decodes its response. Any transport can send it, to Levee or to nats-server:
//!
//! ```
//! use levee_protocol::api::call;
//!
//! let call = call::stream_info("ORDERS");
//! assert_eq!(call.target.subject_under(&call::domain_prefix("hub")), "$JS.hub.API.STREAM.INFO.ORDERS");
//! assert_eq!(call.decode(br#"{"state":{"last_seq":7}}"#).unwrap().state.last_seq.0, 7);
//! ```
//!
//! The functions that build calls are not generic, so each document's decoder is compiled once, in this crate.

mod backup;
mod decode;
mod jetstream;
mod levee;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::backup::*;
pub use self::decode::{PubAckResponse, ResponseError, check};
pub use self::jetstream::*;
pub use self::levee::*;
use crate::api::endpoints::codec::Carried;
use crate::api::endpoints::{Caller, Endpoint};
use crate::api::site::AccountRequest;

/// The prefix of the API of the server that a client is connected to.
pub const DEFAULT_PREFIX: &str = "$JS.API";
/// The start of every subject under [`DEFAULT_PREFIX`].
pub const SUBJECT_START: &str = "$JS.API.";
/// The filter that matches every subject under [`DEFAULT_PREFIX`].
pub const ALL_SUBJECTS: &str = "$JS.API.>";

/// The prefix of the API of a domain, or of a linked site.
#[must_use]
pub fn domain_prefix(domain: &str) -> String {
    format!("$JS.{domain}.API")
}

/// An endpoint with its arguments. It displays as the part of the subject that follows the prefix.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Target {
    pub(super) endpoint: Endpoint,
    path: String,
}

impl Endpoint {
    /// This endpoint with the names that follow it in a subject: a stream, a consumer and a filter, or an account and a
    /// stream. The caller has checked that each name is a valid part of a subject.
    #[must_use]
    pub fn target(self, arguments: &[&str]) -> Target {
        let mut path = self.words().to_owned();
        for argument in arguments {
            path.push('.');
            path.push_str(argument);
        }
        Target { endpoint: self, path }
    }
}

impl Target {
    /// The accounts that may send a request to it.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.endpoint.caller()
    }

    /// The subject under [`DEFAULT_PREFIX`]. Permissions are written for this subject.
    #[must_use]
    pub fn subject(&self) -> String {
        self.subject_under(DEFAULT_PREFIX)
    }

    /// The subject under the prefix of a domain or an import, which has no dot at its end.
    #[must_use]
    pub fn subject_under(&self, prefix: &str) -> String {
        [prefix, &self.path].join(".")
    }
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.path)
    }
}

/// A request whose successful response is an `R`.
pub struct Call<R> {
    /// Where it goes.
    pub target: Target,
    /// Its payload; empty if it has none.
    pub body: Vec<u8>,
    decode: fn(&[u8]) -> Result<R, ResponseError>,
}

impl<R> Call<R> {
    /// Decodes the payload of the response. Unknown fields are ignored, and `null` is the same as absent.
    pub fn decode(&self, response: &[u8]) -> Result<R, ResponseError> {
        check(response)?;
        (self.decode)(response)
    }

    /// The same request with the response as plain JSON, for callers that must keep fields that Levee does not know.
    #[must_use]
    pub fn untyped(self) -> Call<Value> {
        untyped(self.target, self.body)
    }

    /// The same request, made by a user of the system account in another account. `site` is the linked site that is to
    /// answer it, or empty for this one. The body must be JSON or empty.
    #[must_use]
    pub fn in_account(self, account: &str, site: &str) -> Self {
        let body = account_request(&self.target, &self.body, site);
        Self { target: Endpoint::SiteAccount.target(&[account]), body, decode: self.decode }
    }
}

impl<R> Clone for Call<R> {
    fn clone(&self) -> Self {
        Self { target: self.target.clone(), body: self.body.clone(), decode: self.decode }
    }
}

impl<R> fmt::Debug for Call<R> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Call({})", self.target)
    }
}

/// A request with any body, whose response is plain JSON.
#[must_use]
pub(crate) fn untyped(target: Target, body: Vec<u8>) -> Call<Value> {
    Call { target, body, decode: decode::value }
}

/// A request with any body, whose response only says whether it succeeded.
#[must_use]
pub fn command(target: Target, body: Vec<u8>) -> Call<()> {
    Call { target, body, decode: |_| Ok(()) }
}

fn typed<R: DeserializeOwned>(endpoint: Endpoint, arguments: &[&str], body: Vec<u8>) -> Call<R> {
    Call { target: endpoint.target(arguments), body, decode: decode::document }
}

fn carried<T: Carried, R: DeserializeOwned>(arguments: &[&str], request: &T) -> Call<R> {
    typed(T::ENDPOINT, arguments, request.encode())
}

fn carried_command<T: Carried>(arguments: &[&str], request: &T) -> Call<()> {
    command(T::ENDPOINT.target(arguments), request.encode())
}

pub(super) fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("API documents have string keys")
}

fn account_request(target: &Target, body: &[u8], site: &str) -> Vec<u8> {
    // A body that is not JSON goes as a string, which every endpoint rejects.
    let text = || Value::from(String::from_utf8_lossy(body));
    let body = if body.is_empty() { Value::Null } else { decode::value(body).unwrap_or_else(|_| text()) };
    json(&AccountRequest { site: site.to_owned(), request: target.to_string(), body })
}
