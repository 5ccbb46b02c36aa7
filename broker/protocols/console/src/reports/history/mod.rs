//! `/history/servers` and `/history/stream`: the last hour, for charts. Each server keeps its own samples in memory (decision 98).

mod recorder;
mod series;

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_protocol::ids::{ConsumerName, StreamName};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub(crate) use self::recorder::Recorder;
use self::recorder::ServerHistory;
use self::series::Point;
use super::{Query, Scope, ask_all};
use crate::console::Console;
use crate::input::Params;

/// The names of a point's values.
const OF_STREAM: [&str; 3] = ["last_seq", "messages", "bytes"];
const OF_CONSUMER: [&str; 3] = ["deliveries", "num_pending", "num_ack_pending"];

/// A stream, or one of its consumers.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Target {
    #[serde(default)]
    account: String,
    stream: StreamName,
    consumer: Option<ConsumerName>,
}

pub(crate) async fn servers(
    State(console): State<Arc<Console>>,
    scope: Scope,
) -> Result<Json<Value>, Problem> {
    let reach = scope.reach_of_servers();
    let servers = ask_all::<ServerHistory>(&console, reach, Query::ServerHistory).await?;
    Ok(Json(json!({ "scope": reach, "servers": servers })))
}

pub(crate) async fn stream(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(target): Params<Target>,
) -> Result<Json<Value>, Problem> {
    let target = Target { account: scope.account_or_own(target.account), ..target };
    let (account, stream) = (&target.account, target.stream.as_str());
    let names = match &target.consumer {
        None if scope.shows_stream(account, stream) => OF_STREAM,
        None => return Err(Problem::not_found("stream", stream)),
        Some(name) if scope.shows_consumer(account, stream, name.as_str()) => OF_CONSUMER,
        Some(name) => return Err(Problem::not_found("consumer", name.as_str())),
    };
    let parts = ask_all::<Vec<Point>>(&console, scope.reach(), Query::StreamHistory(target)).await?;
    let points = series::merge(parts.into_iter().flatten()).map(|Point { time, values }| {
        let named = names.into_iter().zip(values).map(|(name, value)| (name.to_owned(), json!(value)));
        Map::from_iter([("time".to_owned(), json!(time))].into_iter().chain(named))
    });
    Ok(Json(json!({ "scope": scope.reach(), "points": points.collect::<Vec<_>>() })))
}
