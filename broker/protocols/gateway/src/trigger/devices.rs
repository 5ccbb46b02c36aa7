//! Queues the events of a `subject:` sink for MQTT sessions, as a QoS 2 publish would. Each subscription then gets its own QoS.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_jetstream::JetStream;
use levee_protocol::api::site::resources::MQTT_MESSAGES;
use levee_protocol::ids::{AccountName, GroupId};
use levee_runtime::clock;
use levee_stream_handle::Draft;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Route;
use crate::gateway::Gateway;
use crate::ingest::store;
use crate::problem::Problem;
use crate::read::page::RETRY_INTERVAL;

/// The start of the subjects of [`MQTT_MESSAGES`].
const QUEUE_PREFIX: &str = "$MQTT.message.";
/// Subscriptions with QoS 1 or 2 skip a live message with this header, and take it from the queue.
const QOS_HEADER: &str = "Nmqtt-Pub";
/// How long a lookup waits for the queue's leader. A trigger that no device has listened to must not depend on it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// A lookup may visit every session, so its result is used for this many times as long as it took.
const REUSE_FACTOR: u32 = 20;
const REUSE_MAX: Duration = Duration::from_secs(4);

/// For the sink and the dead-letter sink: whether a session subscribes to it, and until when that is assumed.
#[derive(Default)]
pub(super) struct Devices(Mutex<HashMap<String, (bool, Instant)>>);

/// Queues a message if a session wants it, connected or not, and marks it as queued. Returns whether one does.
pub(super) async fn queue(
    gateway: &Gateway,
    route: &Route,
    subject: &str,
    draft: &mut Draft,
) -> Result<bool, Problem> {
    let (jetstream, account) = (&gateway.jetstream, &route.account);
    let Some(group) = jetstream.server.directory().group(account, MQTT_MESSAGES) else { return Ok(false) };
    if jetstream.server.directory().is_passive(group) || goes_elsewhere(gateway, account, subject) {
        return Ok(false);
    }
    let queued = format!("{QUEUE_PREFIX}{subject}");
    if !route.devices.subscribe_to(jetstream, group, &queued).await {
        return Ok(false);
    }
    draft.header.push(QOS_HEADER, "2");
    let copy = Draft { subject: queued.into(), ..draft.clone() };
    store::one(&route.settings.access.own_client(account), copy.finish()).await?;
    Ok(true)
}

/// Devices behind a mapping or an import would skip the live message, and find none in their queue.
fn goes_elsewhere(gateway: &Gateway, account: &AccountName, subject: &str) -> bool {
    let table = gateway.sessions.router().account(account);
    table.is_mapped(subject.as_bytes()) || table.any_crossing(subject.as_bytes(), &|_, _| true)
}

impl Devices {
    async fn subscribe_to(&self, jetstream: &JetStream, group: GroupId, subject: &str) -> bool {
        // Held during the lookup, so that concurrent deliveries share it.
        let mut known = self.0.lock().await;
        let start = clock::monotonic();
        let (before, until) = known.get(subject).copied().unwrap_or((false, start));
        if start < until {
            return before;
        }
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, ask_leader(jetstream, group, subject))
            .await
            .unwrap_or(before);
        let end = clock::monotonic();
        known.insert(subject.to_owned(), (found, end + (REUSE_FACTOR * (end - start)).min(REUSE_MAX)));
        found
    }
}

async fn ask_leader(jetstream: &JetStream, group: GroupId, subject: &str) -> bool {
    loop {
        if let Some(leader) = jetstream.server.directory().leader(group) {
            let request = Json((group.0, subject.to_owned()));
            let response =
                jetstream.nodes.peers().call(leader, HasConsumerRpc, request, LOOKUP_TIMEOUT / 4).await;
            if let Ok(Some(Json(found))) = response {
                return found;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Takes a stream's group and a subject. A server that does not lead the stream responds with nothing.
struct HasConsumerRpc;

impl Rpc for HasConsumerRpc {
    const CALL: Call = Call::HasConsumer;
    type Request = Json<(u64, String)>;
    type Response = Option<Json<bool>>;
}

pub(crate) fn register_rpc(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(HasConsumerRpc, jetstream, has_consumer);
}

async fn has_consumer(
    jetstream: Arc<JetStream>,
    Json((group, subject)): Json<(u64, String)>,
) -> Option<Json<bool>> {
    let led = jetstream.host.local_leader(GroupId(group))?;
    let matches = |filter: &String| levee_protocol::subject::matches(filter.as_bytes(), subject.as_bytes());
    let found = led.replica.read(|machine, _| {
        let mut configs = machine.consumers().map(|(_, ledger)| ledger.config());
        configs.any(|config| matches(&config.filter_subject) || config.filter_subjects.iter().any(matches))
    });
    Some(Json(found))
}
