//! The warning about consumers that a failover leaves behind, because standbys do not get them.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::{ConsumerConfig, NamesRequest, call};

use crate::site::CONCURRENCY;
use crate::site::api::Snapshot;

/// Names the consumers of these streams or partitions of the origin's site that would be lost.
pub(super) async fn warning(there: &Snapshot, streams: impl Iterator<Item = &str>) -> Option<String> {
    let from = there.name();
    let streams: BTreeSet<&str> =
        streams.filter(|name| there.streams.contains_key(*name)).map(|name| there.whole_name(name)).collect();
    let lists = futures::stream::iter(streams).map(|stream| staying(there, stream)).buffered(CONCURRENCY);
    // Streams without a leader are retried, and a warning must not hold up a failover for long.
    let listed = tokio::time::timeout(there.api.timeout(), lists.try_concat()).await;
    let consumers = match listed.unwrap_or_else(|_| Err(anyhow!("their lists did not arrive in time"))) {
        Ok(consumers) => consumers,
        Err(error) => return Some(format!("Which consumers stay behind in {from} is unknown: {error:#}")),
    };
    (!consumers.is_empty()).then(|| {
        format!(
            "Warning: these consumers stay behind in {from}, and their clients must create them again: {}. A consumer moves if \
             it has a durable name or an inactive threshold above 5 s.",
            consumers.join(", ")
        )
    })
}

async fn staying(there: &Snapshot, stream: &str) -> Result<Vec<String>> {
    // Libraries create ordered consumers again by themselves, and so do mirrors and sources.
    let stays = |config: &ConsumerConfig| {
        !(config.is_lasting() || config.is_disposable() || config.direct || config.sourcing)
    };
    let (mut names, mut offset) = (Vec::new(), 0);
    loop {
        let request = NamesRequest { offset: offset as i64, ..NamesRequest::default() };
        let page = there.api.call(call::consumer_list(stream, &request)).await?;
        let consumers = page.consumers.iter().filter(|consumer| consumer.config.as_ref().is_some_and(stays));
        names.extend(consumers.map(|consumer| format!("{stream} > {}", consumer.name)));
        offset += page.consumers.len();
        if offset >= page.total || page.consumers.is_empty() {
            return Ok(names);
        }
    }
}
