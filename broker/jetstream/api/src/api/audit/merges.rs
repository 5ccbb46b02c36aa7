//! A merge from a backup sends its messages in many requests on one connection. Only the first one for a stream is recorded.

use std::collections::HashMap;
use std::time::Duration;

use levee_protocol::api::audit::{Actor, Change};
use levee_protocol::ids::AccountName;
use levee_protocol::topic::PartitionName;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::context::Context;

/// A request after a longer pause begins another merge.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The requests of further merges are all recorded.
const MERGES_MAX: usize = 1024;

#[derive(Eq, Hash, PartialEq)]
struct Merge {
    account: AccountName,
    stream: String,
    user: String,
    /// The client's server, and its id there.
    connection: (String, u64),
}

/// The recent merges into streams that this server leads, with the times of their last requests.
#[derive(Default)]
pub(crate) struct Merges(Mutex<HashMap<Merge, Instant>>);

/// Records a request that is about to add messages, unless it continues a merge.
pub(in crate::api) fn record(cx: &Context<'_>) {
    let (stream, now) = (PartitionName::stream_of(cx.request.stream), clock::monotonic());
    let merge = Merge {
        account: cx.account.clone(),
        stream: stream.to_owned(),
        user: Actor::from(cx.client).user,
        connection: (cx.client.server.clone(), cx.client.id),
    };
    let mut recent = cx.jetstream.merges.0.lock();
    recent.retain(|_, last| now - *last <= PAUSE_MAX);
    let is_first = recent.remove(&merge).is_none();
    if recent.len() < MERGES_MAX {
        recent.insert(merge, now);
    }
    drop(recent);
    if is_first {
        let change = Change { detail: "merge".to_owned(), ..Change::new(super::STREAM_RESTORE, stream) };
        super::record(cx, cx.account, change);
    }
}
