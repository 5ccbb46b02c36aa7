//! Frees a [seed](levee_broker_core::feed::seed) while its standby copies it, so that a rejoin needs no room for a second copy.

use levee_meta::local_api::LocalApi;
use levee_protocol::api::PurgeRequest;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::Seq;
use levee_protocol::mirror::FetchAnswer;
use levee_replica::stream::{Replica, StreamHost};
use serde::de::IgnoredAny;

/// Purges what precedes the messages that the standby stores next. It has copied those, or its origin has removed them. Diverged
/// messages stay. False if it has no seed, or that may still hold them.
pub(super) async fn trim(host: &StreamHost, api: &LocalApi, standby: &Replica, next: &FetchAnswer) -> bool {
    let assignment = standby.assignment();
    let Some((seed, first)) = assignment.seed.zip(next.seqs.first()) else { return false };
    let seq = seed.through.saturating_add(1).min(*first);
    let is_trimmed = host.replica(seed.group).is_some_and(|seed| {
        seed.read(|machine, _| machine.stored().first_from(Seq(1)).is_none_or(|oldest| oldest.0 >= seq))
    });
    // A purge without a sequence would remove everything.
    if is_trimmed || seq <= 1 {
        return true;
    }
    let name = host.nodes.meta().read(|meta| Some(meta.stream_of_group(seed.group)?.config.name.clone()));
    let Some(name) = name else { return false };
    let purge = PurgeRequest { seq, ..PurgeRequest::default() };
    api.send::<IgnoredAny>(&assignment.account, Endpoint::StreamPurge, &name, &purge).await.is_ok()
}
