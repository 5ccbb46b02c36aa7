//! The event gateway's resources and MQTT's streams in the site commands. The servers copy the resources by themselves, so the
//! commands only check and report them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use levee_protocol::api::call;
use levee_protocol::api::site::resources::{
    MqttReplaced, ReplaceMqttRequest, ResourceState, ResourceStatus, ResourcesRequest,
};
use serde::Serialize;
use tokio::time::Instant;

use crate::apply::gateway;
use crate::site::api::Api;
use crate::table;

/// How long a check continues without progress. It is shorter than a request that times out, so that a site that hangs delays a
/// promotion by one or two requests at most.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The gateway resources of another site, and their copies here.
#[derive(Debug, Default, Serialize)]
pub(super) struct Resources {
    pub(super) rows: Vec<ResourceStatus>,
    /// Why the list may be incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) warning: Option<String>,
}

/// Has the site copy what has changed in `from`, and returns the result. It changes nothing in `from`.
pub(super) async fn check(here: &Api, from: &str) -> Resources {
    let unknown = |why: String| Some(format!("The gateway resources of {from} could not be checked: {why}."));
    match read(here, from).await {
        Ok((rows, why)) => Resources { rows, warning: if why.is_empty() { None } else { unknown(why) } },
        Err(error) => Resources { rows: Vec::new(), warning: unknown(format!("{error:#}")) },
    }
}

/// The rows and the server's warning.
async fn read(here: &Api, from: &str) -> Result<(Vec<ResourceStatus>, String)> {
    let (mut rows, mut total, mut progressed) = (Vec::new(), 0, Instant::now());
    loop {
        let request = ResourcesRequest { from: from.to_owned(), offset: rows.len() };
        let page = here.call(call::site_resources(&request)).await?;
        if std::mem::replace(&mut total, page.total) != page.total {
            progressed = Instant::now();
        }
        // The first copy of many resources takes several requests.
        if page.is_copying && progressed.elapsed() < PROGRESS_TIMEOUT {
            continue;
        }
        let is_last = page.resources.is_empty() || rows.len() + page.resources.len() >= page.total;
        rows.extend(page.resources);
        if is_last {
            return Ok((rows, page.warning));
        }
    }
}

impl Resources {
    /// Only the resources of some streams.
    pub(super) fn of_streams(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.rows.retain(|row| keep(&row.stream));
        self
    }

    /// The resources that a switchover would lose or replace.
    pub(super) fn blockers(&self) -> impl Iterator<Item = &ResourceStatus> {
        self.rows.iter().filter(|row| matches!(row.state, ResourceState::Behind | ResourceState::Conflict))
    }

    /// Whether a promotion now would continue with every resource.
    pub(super) fn is_protected(&self) -> bool {
        self.warning.is_none() && self.rows.iter().all(|row| row.state == ResourceState::Current)
    }

    /// What this site's gateway finds wrong with the copied triggers, such as an author that it does not know.
    pub(super) async fn trigger_warnings(&self, here: &Api) -> Vec<String> {
        let Some(client) = here.gateway_client() else { return Vec::new() };
        let mut warnings = Vec::new();
        for row in self.rows.iter().filter(|row| row.resource.split('/').nth(2) == Some("triggers")) {
            match gateway::get(client, &format!("/v1/{}", row.resource)).await {
                Ok(trigger) => {
                    let warning = trigger.as_ref().and_then(|trigger| trigger["status"]["warning"].as_str());
                    warnings
                        .extend(warning.map(|warning| format!("Warning for {}: {warning}.", row.resource)));
                }
                Err(error) => {
                    warnings.push(format!("The authors of triggers could not be checked: {error:#}."));
                    break;
                }
            }
        }
        warnings
    }

    /// The result in sentences.
    pub(super) fn notes(&self) -> Vec<String> {
        let count = |state| self.rows.iter().filter(|row| row.state == state).count() as u64;
        let summary = |state, what: &str| {
            let count = count(state);
            (count > 0).then(|| format!("This site has {what} {}.", table::count(count, "gateway resource")))
        };
        let summaries = [
            summary(ResourceState::Current, "current copies of"),
            summary(ResourceState::Unverified, "copies, as of the last contact, of"),
        ];
        let problems = self.rows.iter().filter(|row| !row.detail.is_empty());
        let problems =
            problems.map(|row| format!("{} ({}): {}.", row.resource, label(row.state), row.detail));
        summaries.into_iter().flatten().chain(problems).chain(self.warning.clone()).collect()
    }

    /// Empty without resources.
    pub(super) fn table(&self) -> String {
        if self.rows.is_empty() {
            return String::new();
        }
        let cells = |row: &ResourceStatus| {
            [row.resource.clone(), row.stream.clone(), label(row.state).to_owned(), row.detail.clone()]
        };
        table::render(["RESOURCE", "STREAM", "STATE", "DETAIL"], self.rows.iter().map(cells))
    }
}

fn label(state: ResourceState) -> &'static str {
    match state {
        ResourceState::Current => "current",
        ResourceState::Behind => "behind",
        ResourceState::Conflict => "conflict",
        ResourceState::Unprotected => "unprotected",
        ResourceState::Unverified => "unverified",
    }
}

/// Deletes this site's own MQTT streams if they are in the way of `from`'s and hold nothing. For each stream that was in the
/// way, the result is `Ok` if it is gone, or would be, and otherwise the conflict.
///
/// After a failure the result is empty: the streams stay, and the caller reports them like any other of the same name.
pub(super) async fn replace_mqtt_streams(
    here: &Api,
    from: &str,
    dry_run: bool,
) -> BTreeMap<String, Result<(), String>> {
    let request = ReplaceMqttRequest { from: from.to_owned(), dry_run };
    let replaced = here.call(call::site_mqtt(&request)).await;
    let MqttReplaced { deleted, kept, conflict } = replaced.unwrap_or_default();
    let deleted = deleted.into_iter().map(|stream| (stream, Ok(())));
    deleted.chain(kept.into_iter().map(|stream| (stream, Err(conflict.clone())))).collect()
}
