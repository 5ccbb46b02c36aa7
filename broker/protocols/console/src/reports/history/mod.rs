//! `/history/servers` and `/history/stream`: the last hour, for charts. Each server keeps its own samples in memory
//! (broker/design/operations.md).

mod recorder;
mod series;

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_protocol::ids::{AccountName, ConsumerName, StreamName};
use levee_protocol::topic::partition_name;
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
    let points = if partition_count(&console.monitor, &target).is_some() {
        let servers =
            ask_all::<Vec<Vec<Point>>>(&console, scope.reach(), Query::PartitionHistory(target)).await?;
        let count = servers.iter().map(Vec::len).max().unwrap_or(0);
        let of_partition = |index| {
            series::merge(servers.iter().filter_map(move |server| server.get(index)).flatten().copied())
        };
        series::sum(&(0..count).map(|index: usize| of_partition(index).collect()).collect::<Vec<_>>())
    } else {
        let servers = ask_all::<Vec<Point>>(&console, scope.reach(), Query::StreamHistory(target)).await?;
        series::merge(servers.into_iter().flatten()).collect()
    };
    let points = points.into_iter().map(|Point { time, values }| {
        let named = names.into_iter().zip(values).map(|(name, value)| (name.to_owned(), json!(value)));
        Map::from_iter([("time".to_owned(), json!(time))].into_iter().chain(named))
    });
    Ok(Json(json!({ "scope": scope.reach(), "points": points.collect::<Vec<_>>() })))
}

/// This server's series of each partition of the target, by index.
pub(super) fn of_partitions(monitor: &Monitor, recorder: &Recorder, target: &Target) -> Vec<Vec<Point>> {
    let series = |index| {
        let stream = StreamName::parse(&partition_name(target.stream.as_str(), index));
        stream
            .map(|stream| recorder.of_stream(monitor, &Target { stream, ..target.clone() }))
            .unwrap_or_default()
    };
    (0..partition_count(monitor, target).unwrap_or(0)).map(series).collect()
}

fn partition_count(monitor: &Monitor, target: &Target) -> Option<u32> {
    let (directory, account) =
        (monitor.jetstream.as_ref()?.server.directory(), AccountName::parse(&target.account).ok()?);
    u32::try_from(directory.partitions(&account, target.stream.as_str())?.groups.len()).ok()
}
