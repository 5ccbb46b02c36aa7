//! Runs each query of an outbox in a short transaction of its own.
//!
//! The session keeps no setting and no prepared statement, because behind a pooler they would miss the next query, and affect the
//! application's. An unnamed statement is also planned for its parameters; a generic plan does not know that few rows are new.

use anyhow::Context as _;
use futures::future::try_join3;
use futures::{FutureExt as _, TryStreamExt as _};
use tokio_postgres::error::DbError;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, RowStream};

use crate::postgres::within_timeout;

/// - At a stricter isolation level, a table looks empty to a query that has waited for its rewrite.
/// - Without `row_security`, a query that a policy would filter fails.
/// - A query that waits for a lock holds a snapshot, also after its client has given up.
/// - A backend whose rows do not get through holds its lock until TCP gives up, and no timeout of a statement interrupts it.
/// - Compiling a query takes longer than running any of these.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY; SET LOCAL row_security = off; \
                     SET LOCAL lock_timeout = '10s'; SET LOCAL tcp_user_timeout = '10s'; SET LOCAL jit = off";

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// The table is locked until the caller has read all rows, so it must wait for nothing else meanwhile.
pub(super) async fn stream(
    client: &Client,
    query: &str,
    parameters: &[Parameter<'_>],
) -> anyhow::Result<RowStream> {
    // The first poll of each request sends it, so Postgres commits without waiting for this process.
    let begin = within_timeout(client.batch_execute(BEGIN));
    let rows = within_timeout(client.query_typed_raw(query, parameters.to_vec()));
    // The response comes after the rows. Nothing was written, and a broken connection fails the next query.
    let commit =
        async { client.batch_execute("COMMIT").now_or_never().transpose().context("query Postgres") };
    let ((), rows, _) = try_join3(begin, rows, commit).await.map_err(explain)?;
    Ok(rows)
}

pub(super) async fn all(
    client: &Client,
    query: &str,
    parameters: &[Parameter<'_>],
) -> anyhow::Result<Vec<Row>> {
    within_timeout(stream(client, query, parameters).await?.try_collect()).await
}

pub(super) async fn one(client: &Client, query: &str, parameters: &[Parameter<'_>]) -> anyhow::Result<Row> {
    all(client, query, parameters).await?.pop().context("Postgres returned no row")
}

fn explain(error: anyhow::Error) -> anyhow::Error {
    // The code is that of any missing privilege, and the message may be translated.
    let routine = error.chain().find_map(|cause| cause.downcast_ref::<DbError>()?.routine());
    if routine == Some("check_enable_rls") {
        error.context("row-level security could hide rows from the connector; give its user BYPASSRLS")
    } else {
        error
    }
}
