//! Tests of the coordinator through its public interface.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

/// Sends a request and returns its immediate response.
macro_rules! call {
    ($driver:expr, $api:ident, $request:expr) => {{
        let token = $driver.send(Request::$api($request));
        reply!($driver, $api, token)
    }};
}

/// Returns the response for a token.
macro_rules! reply {
    ($driver:expr, $api:ident, $token:expr) => {
        match $driver.responses.remove(&$token) {
            Some(Response::$api(response)) => response,
            other => panic!("unexpected response: {other:?}"),
        }
    };
}

mod driver;
mod requests;

mod admin;
mod classic;
mod consumer;
mod epochs;
mod formats;
mod mixed;
mod offsets;
mod simulation;
mod transactions;
