//! What an open event stream counts against: its account's `max_connections`, and its share of `max_open_streams`.

use std::sync::Arc;

use http::Extensions;
use levee_frontend::admission::HttpReader;

use crate::access::Client;
use crate::gateway::Gateway;
use crate::metrics;
use crate::problem::Problem;
use crate::server::Connection;
use crate::shares::budget::Permit;

/// The admission of one reader, until this is dropped.
pub(super) struct Admission {
    pub(super) session: HttpReader,
    pub(super) connection: Arc<Connection>,
    _permit: Permit,
}

impl Admission {
    pub(super) fn take(
        gateway: &Gateway,
        client: &Client,
        request: &Extensions,
        stream: &str,
    ) -> Result<Self, Problem> {
        let connection = request.get::<Arc<Connection>>().cloned();
        let connection = connection.ok_or_else(|| Problem::bad_request("streams are followed over HTTP"))?;
        let permit = gateway.shares.readers.of(client.account()).try_take(1);
        let permit = permit.map_err(|_| {
            Problem::unavailable("the account has its share of this server's max_open_streams readers")
        })?;
        let session = HttpReader::open(
            &gateway.sessions,
            &client.identity,
            connection.remote,
            format!("reader of {stream}"),
        );
        let session = session
            .ok_or_else(|| Problem::unavailable("the account has max_connections clients and readers"))?;
        metrics::open_streams().increment(1.0);
        Ok(Self { session, connection, _permit: permit })
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        metrics::open_streams().decrement(1.0);
    }
}
