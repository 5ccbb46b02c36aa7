//! Brings a stream's applied state up to date before its leader executes an API request on it (broker/design/reads.md).
//!
//! Two things reach that state late. Acks without a reply subject are batched, and a request must not overtake those that
//! arrived before it. Expired messages are removed by the next tick, and a request that counts messages would include them.
//! So would it include purged messages, until their sweep removes them.

use std::time::Duration;

use levee_broker_core::stream::StreamMachine;
use levee_protocol::api::RetentionPolicy;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::command::StreamCommand;
use levee_protocol::time::Timestamp;
use levee_replica::stream::{LeaderHandle, Replica, ticker};

use crate::api::context::Context;

/// After this long a request is executed on the state as it is: a stream whose log is stuck must still be inspected, purged and
/// moved.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when the request may be executed.
pub(super) async fn before(cx: &Context<'_>) {
    let group = cx.jetstream.server.directory().group(cx.account, cx.request.stream);
    if let Some(led) = group.and_then(|group| cx.jetstream.host.local_leader(group)) {
        let caught_up = async {
            wait_for_acks(cx, &led).await;
            if counts_messages(cx.request.endpoint) {
                ticker::remove_expired(&led.replica, cx.jetstream.server.clock()).await;
                // A purge is acknowledged after its sweep, so a stream's info is current without it. A rollup is not.
                let awaited = match cx.request.endpoint {
                    Endpoint::StreamInfo => StreamMachine::last_rollup,
                    _ => StreamMachine::last_purge,
                };
                led.replica.settle_counts(awaited).await;
            }
        };
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    }
}

/// Whether acks have arrived that may remove messages and are not applied yet.
pub(super) fn has_pending_removals(led: &LeaderHandle) -> bool {
    acks_remove(led) && !led.leader.progress.is_idle()
}

/// Returns when gets may be served: messages that were acked before the call are removed, if the retention policy says so.
pub(super) async fn before_gets(led: &LeaderHandle) {
    if has_pending_removals(led) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, led.leader.progress.acks_applied()).await;
    }
}

/// Commits a tick for a get that has met a message which has expired at `now`. False if that fails.
///
/// The get must not skip the message before that: a renewal may be in flight, and the next leader's clock may be behind.
pub(super) async fn commit_expiry(replica: &Replica, now: Timestamp) -> bool {
    if replica.ticked() < now
        && let Ok(Err(error)) =
            tokio::time::timeout(CATCH_UP_TIMEOUT, replica.commit(&StreamCommand::Tick { now })).await
    {
        drop(replica.failed("removing expired messages for a get", &error));
    }
    replica.ticked() >= now
}

async fn wait_for_acks(cx: &Context<'_>, led: &LeaderHandle) {
    let must_be_applied = match cx.request.endpoint {
        // These report the drivers' own state.
        Endpoint::ConsumerInfo | Endpoint::ConsumerList => return led.leader.progress.acks_processed().await,
        // These act on consumers' ledgers, or make another node take over from them.
        Endpoint::ConsumerReset
        | Endpoint::BackupRead
        | Endpoint::SiteFence
        | Endpoint::StreamSnapshot
        | Endpoint::StreamStepDown
        | Endpoint::ConsumerStepDown => true,
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => {
            acks_remove(led) || led.leader.driver_named(cx.request.consumer).is_some()
        }
        // These depend on which messages are left. Gets wait in the read queue.
        Endpoint::StreamInfo | Endpoint::StreamPurge | Endpoint::MessageDelete | Endpoint::ConsumerDelete => {
            acks_remove(led)
        }
        _ => false,
    };
    if must_be_applied {
        led.leader.progress.acks_applied().await;
    }
}

fn acks_remove(led: &LeaderHandle) -> bool {
    led.replica.assignment().config.retention != RetentionPolicy::Limits
}

/// Whether the response counts messages. It must not count one that a get no longer finds: a key-value watcher, for one, waits
/// for as many messages as its consumer reports pending.
fn counts_messages(endpoint: Endpoint) -> bool {
    matches!(
        endpoint,
        Endpoint::StreamInfo
            | Endpoint::StreamSnapshot
            | Endpoint::ConsumerCreate
            | Endpoint::ConsumerDurableCreate
            | Endpoint::ConsumerInfo
            | Endpoint::ConsumerList
    )
}
