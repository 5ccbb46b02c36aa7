//! `/kafka/topics`, `/kafka/partitions` and `/kafka/groups`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_kafka_wire::permission;
use levee_kafka_wire::report::{self, Group, Partition, Topic};
use serde::Deserialize;

use super::{Query, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Paging, Params};

#[derive(Deserialize)]
pub(crate) struct Name {
    topic: String,
    #[serde(default)]
    account: String,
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

pub(crate) async fn partitions(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(Name { topic, account }): Params<Name>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Partition>>, Problem> {
    let (topics, account) = (visible(&console, &scope).await?.topics, scope.account_or_own(account));
    let found = topics.into_iter().find(|one| one.account == account && one.name == topic);
    let found = found.ok_or_else(|| Problem::not_found("topic", &topic))?;
    Ok(Json(Report { scope: scope.reach(), listing: paging.page(found.partitions) }))
}

pub(crate) async fn groups(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Group>>, Problem> {
    let (mut groups, search) = (visible(&console, &scope).await?.groups, paging.search());
    groups.retain(|group| group.lag.keys().chain([&group.name]).any(|name| search.matches(name)));
    Ok(Json(Report { scope: scope.reach(), listing: paging.page(groups) }))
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
                && client.may_publish_either([&permission::of_group(&group.name), &group.subject])
        });
    }
    Ok(report)
}
