//! `/kafka/topics`, `/kafka/topic`, `/kafka/partitions` and `/kafka/groups`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_kafka_wire::report::{self, Group, Partition, Topic};
use levee_kafka_wire::{configs, permission};
use levee_protocol::api::StreamConfig;
use levee_protocol::topic::GROUPS_STREAM;
use serde::{Deserialize, Serialize};

use super::inventory::{self, Detail};
use super::{Incomplete, Query, Reach, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Paging, Params};

#[derive(Deserialize)]
pub(crate) struct Name {
    topic: String,
    #[serde(default)]
    account: String,
}

/// The topic whose groups a request wants. Without one, it wants all groups.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct OfTopic {
    topic: String,
    account: String,
}

#[derive(Serialize)]
pub(crate) struct TopicDocument {
    scope: Reach,
    #[serde(flatten)]
    topic: Topic,
    /// Empty if no server within reach has reported its stream.
    configs: Vec<Config>,
}

/// A topic config, as `DescribeConfigs` reports it.
#[derive(Serialize)]
struct Config {
    name: &'static str,
    value: String,
    is_default: bool,
}

pub(crate) async fn topics(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Topic>>, Problem> {
    let (mut topics, search) = (visible(&console, &scope).await?.topics, paging.search());
    topics.retain(|topic| search.matches(&topic.name));
    Ok(Json(Report { scope: scope.reach(), listing: paging.page(topics) }))
}

pub(crate) async fn topic(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(name): Params<Name>,
) -> Result<Json<TopicDocument>, Problem> {
    let topic = find(&console, &scope, name).await?;
    let inventory = inventory::get(&console, scope.reach(), Detail::Streams).await?;
    let stream = inventory.view.stream(&topic.account, &topic.stream);
    let configs = stream.and_then(|stream| stream.config.as_ref()).map(configs_of).unwrap_or_default();
    Ok(Json(TopicDocument { scope: scope.reach(), topic, configs }))
}

pub(crate) async fn partitions(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(name): Params<Name>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Partition>>, Problem> {
    let found = find(&console, &scope, name).await?;
    Ok(Json(Report { scope: scope.reach(), listing: paging.page(found.partitions) }))
}

pub(crate) async fn groups(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(OfTopic { topic, account }): Params<OfTopic>,
    Params(paging): Params<Paging>,
) -> Result<Json<Incomplete<Group>>, Problem> {
    let (report, inventory) =
        tokio::join!(visible(&console, &scope), inventory::get(&console, scope.reach(), Detail::Streams));
    let (report::Report { mut topics, mut groups }, inventory, search) =
        (report?, inventory?, paging.search());
    if !topic.is_empty() {
        let account = scope.account_or_own(account);
        topics.retain(|one| one.account == account && one.name == topic);
        groups.retain_mut(|group| {
            group.lag.retain(|name, _| *name == topic);
            group.account == account && !group.lag.is_empty()
        });
        groups.sort_by_key(|group| Reverse(group.total_lag()));
    }
    groups.retain(|group| group.lag.keys().chain([&group.name]).any(|name| search.matches(name)));
    // The groups come from the leader of their own stream, and their lag from the leaders of the topics.
    let needed =
        topics.iter().flat_map(|topic| [(&topic.account, &*topic.stream), (&topic.account, GROUPS_STREAM)]);
    let needed = BTreeSet::from_iter(needed)
        .into_iter()
        .filter_map(|(account, name)| inventory.view.stream(account, name));
    let unavailable = scope.first_names(needed.filter(|stream| !stream.is_current));
    Ok(Json(Incomplete {
        report: Report { scope: scope.reach(), listing: paging.page(groups) },
        unavailable,
    }))
}

async fn find(console: &Console, scope: &Scope, Name { topic, account }: Name) -> Result<Topic, Problem> {
    let (topics, account) = (visible(console, scope).await?.topics, scope.account_or_own(account));
    let found = topics.into_iter().find(|one| one.account == account && one.name == topic);
    found.ok_or_else(|| Problem::not_found("topic", &topic))
}

fn configs_of(stream: &StreamConfig) -> Vec<Config> {
    let all = configs::in_effect(stream);
    all.map(|one| Config { name: one.name, is_default: !one.is_set, value: one.value }).collect()
}

/// An ordinary user sees the topics whose streams it sees, and the groups that it may use.
async fn visible(console: &Console, scope: &Scope) -> Result<report::Report, Problem> {
    let parts: Vec<Option<report::Report>> = ask_all(console, scope.reach(), Query::Kafka).await?;
    let mut report = report::Report::merge(parts.into_iter().flatten());
    if let Scope::Account(client) = scope {
        report.topics.retain(|topic| scope.shows_stream(&topic.account, &topic.stream));
        let topics: BTreeSet<&String> = report.topics.iter().map(|topic| &topic.name).collect();
        report.groups.retain_mut(|group| {
            group.lag.retain(|topic, _| topics.contains(topic));
            group.account == client.account().as_str()
                && client.may_publish(&permission::of_group(&group.name))
        });
    }
    Ok(report)
}
