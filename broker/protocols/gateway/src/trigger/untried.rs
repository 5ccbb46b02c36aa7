//! The deliveries that were no attempts. A dispatcher that drains records them in the consumer's metadata before it returns its
//! events, and the next one subtracts them from the delivery counts.
//!
//! They are not in the [`journal`], which the next dispatcher has already loaded, and overwrites.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use levee_protocol::api::ConsumerConfig;
use levee_protocol::ids::ConsumerName;
use serde_json::json;

use super::{Route, consumer, journal};
use crate::gateway::Gateway;
use crate::problem::Problem;

const KEY: &str = "gateway.untried";
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// More than a trigger holds, apart from retries in extra slots.
const EVENTS_MAX: usize = 2048;

/// By the event's sequence.
pub(super) type Untried = BTreeMap<u64, u64>;

pub(super) fn recorded(config: &ConsumerConfig) -> Untried {
    let text = config.metadata.get(&journal::key(config, KEY));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Reads this server's replica. As the leader, it has applied the record before the event was returned.
pub(super) fn of_event(gateway: &Gateway, route: &Route, seq: u64) -> Option<u64> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (replica, name) =
        (gateway.jetstream.host.replica(group)?, ConsumerName::parse(&route.consumer).ok()?);
    let config = replica.read(|machine, _| machine.consumer(&name).map(|ledger| ledger.config().clone()))?;
    recorded(&config).remove(&seq)
}

/// Adds to the record, and removes the events up to the ack floor. It waits for a leader for at most the ack wait.
pub(super) async fn record(route: Arc<Route>, added: Untried) -> Result<(), Problem> {
    let merge = |config: &mut ConsumerConfig, floor: u64| {
        let mut all = recorded(config);
        all.extend(&added);
        all.retain(|seq, _| *seq > floor);
        while all.len() > EVENTS_MAX {
            all.pop_first();
        }
        journal::set(config, KEY, (!all.is_empty()).then(|| json!(all).to_string()));
    };
    let writing = async {
        loop {
            match journal::write(&route, merge).await {
                Err(problem) if problem.is(StatusCode::SERVICE_UNAVAILABLE) => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                outcome => return outcome,
            }
        }
    };
    let outcome = tokio::time::timeout(consumer::ACK_WAIT, writing).await;
    outcome.unwrap_or_else(|_| Err(Problem::unavailable("its untried events were not recorded in time")))
}
