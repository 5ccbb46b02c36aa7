//! `$JS.API.CONSUMER.NAMES.*` and `$JS.API.CONSUMER.LIST.*`

use std::collections::BTreeMap;
use std::time::Duration;

use levee_protocol::api::envelope;
use levee_protocol::api::response::{ConsumerList, ConsumerNames, LIST_PAGE, NAMES_PAGE};
use levee_protocol::api::{ApiError, ConsumerInfo, NamesRequest};
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::LeaderHandle;
use levee_replica::stream::members::cluster_info;
use levee_runtime::clock;

use crate::api::context::{ApiResult, Context};

/// How long one page may spend counting its consumers' pending messages. Clients wait five seconds.
const PENDING_SCAN_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn names(cx: &Context<'_>) -> ApiResult {
    let (offset, _, names) = requested(cx)?;
    let consumers = names.iter().skip(offset).take(NAMES_PAGE).map(ToString::to_string).collect();
    Ok(cx.request.endpoint.success(&ConsumerNames {
        total: names.len(),
        offset,
        limit: NAMES_PAGE,
        consumers,
    }))
}

pub(super) fn infos(cx: &Context<'_>) -> ApiResult {
    let (offset, led, names) = requested(cx)?;
    let deadline = clock::monotonic() + PENDING_SCAN_TIMEOUT;
    let cluster = cluster_info(&cx.jetstream.server, &led.replica);
    let (mut consumers, mut missing) = (Vec::new(), Vec::new());
    for name in names.iter().skip(offset).take(LIST_PAGE) {
        let driver = led.leader.driver(name);
        let known = driver.and_then(|driver| driver.info_by(&led.replica, Some(deadline)));
        let is_missing = known.is_none();
        // Falls back to the replicated state: clients advance the offset by the entries received, so omitting
        // a consumer would make them loop.
        let info = known.or_else(|| {
            let now = cx.jetstream.server.clock().now();
            led.replica
                .read(|machine, _| machine.consumer(name).map(|ledger| ledger.info(cx.request.stream, now)))
        });
        let Some(info) = info else { continue };
        consumers.push(ConsumerInfo { cluster: cluster.clone(), ..info });
        if is_missing {
            missing.push(name.to_string());
        }
    }
    Ok(cx.request.endpoint.success(&ConsumerList {
        total: names.len(),
        offset,
        limit: LIST_PAGE,
        consumers,
        missing,
        offline: BTreeMap::new(),
    }))
}

fn requested(cx: &Context<'_>) -> Result<(usize, LeaderHandle, Vec<ConsumerName>), ApiError> {
    let request: NamesRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let led = cx.local_leader()?;
    // Direct consumers serve mirrors and sources, and are not listed.
    let names: Vec<ConsumerName> = led.replica.read(|machine, _| {
        let listed = machine.consumers().filter(|(_, ledger)| !ledger.config().direct);
        listed.map(|(name, _)| name.clone()).collect()
    });
    let offset = usize::try_from(request.offset).unwrap_or(0).min(names.len());
    Ok((offset, led, names))
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::endpoints::Endpoint;
    use serde_json::{Value, json};

    use crate::api::tests::{ask, leading};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_consumer_without_live_info_is_listed_with_its_leader() {
        let jetstream = leading().await;
        let config = json!({ "durable_name": "C", "ack_policy": "explicit" });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        assert_eq!(ask(&jetstream, Endpoint::ConsumerCreate, &body).await.err(), None);
        jetstream.stop_consumers();

        let answer = ask(&jetstream, Endpoint::ConsumerList, "").await.unwrap();

        let list: Value = serde_json::from_slice(&answer).unwrap();
        assert_eq!(list["missing"], json!(["C"]));
        assert_eq!(list["consumers"][0]["cluster"]["leader"], json!(jetstream.nodes.identity().name));
    }
}
