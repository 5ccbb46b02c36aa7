//! Buckets whose name a connected cluster has too. A new one is refused, and one that exists is reported.

use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_reports::problemz::{Affected, Problem, kinds};

use crate::JetStream;

/// Refuses to create such a bucket. One that exists here can be declared again.
pub(crate) fn check_new_bucket(
    jetstream: &JetStream,
    account: &AccountName,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let is_new = || jetstream.nodes.meta().read(|meta| meta.whole_config(account, &config.name).is_none());
    let Some(cluster) = namesake(jetstream, account, config).filter(|_| is_new()) else { return Ok(()) };
    Err(ApiError::stream_invalid_config(format_args!(
        "{}: use that one through its domain, or choose another name",
        cause(&cluster)
    )))
}

/// Both may have been created at once, while the clusters were apart, or by a restore.
pub(super) fn problem(jetstream: &JetStream, stream: &StreamAssignment) -> Option<Problem> {
    let cluster =
        namesake(jetstream, &stream.account, &stream.config).filter(|_| stream.fenced_by.is_none())?;
    let cause = cause(&cluster);
    let affected = Affected::stream(stream.account.as_str(), stream.config.whole_name());
    Some(kinds::BUCKET_SHADOWED.of(Affected { remote_cluster: Some(cluster), ..affected }, cause))
}

/// The other cluster that has such a bucket.
fn namesake(jetstream: &JetStream, account: &AccountName, config: &StreamConfig) -> Option<String> {
    // Each cluster has connectors of its own.
    if config.bucket_kind().is_none() || config.is_connector_bucket() {
        return None;
    }
    jetstream.server.router().cluster_with_bucket(account, config.whole_name())
}

fn cause(cluster: &str) -> String {
    format!("cluster {cluster} has a bucket of this name, and clients cannot tell two such buckets apart")
}
