//! Warns of servers that may not return from a restart.
//!
//! They do not change the verdict, because a server also fails to load a file that is already written for the next release.

use std::time::Duration;

use futures::future::join_all;
use levee_reports::healthz::Healthz;
use levee_reports::problemz::{self, Problem, kinds};
use serde_json::json;

use crate::connection::Connection;
use crate::reports::discover;
use crate::table::printable;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Prints nothing if the reports are unavailable, because the verdict needs no permission to read them.
pub(super) async fn warn(connection: &Connection) {
    let Ok(Ok(problems)) = tokio::time::timeout(TIMEOUT, problems(connection)).await else { return };
    for problem in problems {
        if problem.is(kinds::RESTART_WILL_FAIL) || problem.is(kinds::CERTIFICATE_UNUSABLE) {
            eprintln!("warning: {}", printable(&problem.text()));
        }
    }
}

async fn problems(connection: &Connection) -> anyhow::Result<Vec<Problem>> {
    let client = connection.client("levee upgrade").await?;
    let servers = discover(&client, TIMEOUT).await?;
    let options = json!({"details": true, "problemz": true});
    let reports = join_all(servers.iter().map(|server| server.report(&client, "HEALTHZ", &options))).await;
    let lists = reports
        .into_iter()
        .filter_map(|report| levee_reports::decode::<Healthz>(report.ok()?).ok()?.problemz);
    Ok(problemz::merge(lists))
}
