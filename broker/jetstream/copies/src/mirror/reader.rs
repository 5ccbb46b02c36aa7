//! Reads a stream of this cluster from any server, the way a mirror does: without a consumer, and without state on the
//! leader.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_replica::stream::StreamHost;

use crate::mirror::link::{Cluster, Link as _};

/// How often a reader polls when too many others wait on other servers.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends one request to the stream's leader. The caller has checked that its client may read the stream.
pub async fn fetch(
    host: &Arc<StreamHost>,
    account: &AccountName,
    stream: &str,
    mut request: FetchRequest,
) -> FetchAnswer {
    let directory = host.server.directory();
    let leader = directory.group(account, stream).and_then(|group| directory.leader(group));
    let waits_in_rpc = request.wait_ms > 0 && leader != Some(host.nodes.node());
    let permit = waits_in_rpc.then(|| host.server.permits().waiting_readers.try_acquire());
    if matches!(permit, Some(Err(_))) {
        request.wait_ms = 0;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let link = Cluster { host: Arc::downgrade(host), account: account.clone(), stream: stream.to_owned() };
    link.fetch(request).await
}
