//! Foresees how the server fits a file that was written for another site to a stream that has come from there.

use levee_client::Client;
use levee_failover::copies::has_moved;
use levee_protocol::api::site::{InfoRequest, StatusRequest};
use levee_protocol::api::stream_check::REPLICAS_MAX;
use levee_protocol::api::{ConsumerConfig, StreamConfig, call};

use super::Plan;

impl Plan<'_> {
    /// Keeps the settings that this site can not change.
    pub(super) async fn fit_stream(&mut self, old: &StreamConfig, new: &mut StreamConfig) {
        let changes_storage = (old.storage, old.persist_mode) != (new.storage, new.persist_mode);
        let scales = old.replica_count() != new.replica_count() && new.num_replicas <= REPLICAS_MAX;
        if !changes_storage && !scales {
            return;
        }
        let Some(servers) = servers_of_new_site(self.client, old).await else { return };
        let mut kept = Vec::new();
        if changes_storage {
            (new.storage, new.persist_mode) = (old.storage, old.persist_mode);
            kept.push("storage and persist_mode");
        }
        if scales && new.placement.is_some() && new.placement != old.placement {
            new.placement.clone_from(&old.placement);
            kept.push("placement");
        }
        if scales && new.replica_count() > servers.max(1) {
            new.num_replicas = old.num_replicas;
            kept.push("replicas");
        }
        self.notes
            .extend(kept.iter().map(|kept| format!("it has come from another site, and keeps its {kept}")));
    }
}

/// Drops replicas that the consumer's stream does not have here, and returns a note if it did.
pub(super) async fn fit_consumer(
    client: &Client,
    stream: &StreamConfig,
    new: &mut ConsumerConfig,
) -> Option<String> {
    if new.num_replicas <= stream.num_replicas || new.num_replicas > REPLICAS_MAX {
        return None;
    }
    servers_of_new_site(client, stream).await?;
    new.num_replicas = 0;
    Some("it has the replicas of its stream, which has come from another site".to_owned())
}

/// The number of servers here, if the stream was taken over. A migration promotes a stream too, but needs no link.
async fn servers_of_new_site(client: &Client, stream: &StreamConfig) -> Option<usize> {
    let status = client.call(call::site_status(&StatusRequest::without_streams())).await.ok()?;
    if status.links.is_empty() || stream.standby_of().is_some() {
        return None;
    }
    let first = if stream.is_partitioned() { stream.of_partition(0).name } else { stream.name.clone() };
    let state = client.call(call::site_info(&first, &InfoRequest::default())).await.ok()?;
    has_moved(&state).then_some(status.servers)
}
