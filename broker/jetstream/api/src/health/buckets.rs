//! Buckets whose name a connected JetStream has too. A new one is refused, and one that exists is reported.

use levee_protocol::api::bucket::CONNECTORS_DESCRIPTION;
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_reports::problemz::{Affected, Problem, kinds};
use levee_router::buckets::Namesake;

use crate::JetStream;

/// Refuses to create such a bucket. One that exists here can be declared again.
pub(crate) fn check_new_bucket(
    jetstream: &JetStream,
    account: &AccountName,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let is_new = || jetstream.nodes.meta().read(|meta| meta.whole_config(account, &config.name).is_none());
    let Some(namesake) = namesake(jetstream, account, config).filter(|_| is_new()) else { return Ok(()) };
    let remedy = match namesake {
        Namesake::InCluster(_) => "use that one through its domain",
        Namesake::BehindLeafLink => "give each side a `jetstream.domain` of its own",
    };
    Err(ApiError::stream_invalid_config(format_args!(
        "{}: {remedy}, or choose another name",
        cause(&namesake)
    )))
}

/// Both may have been created at once, while the link was down, or by a restore.
pub(super) fn problem(jetstream: &JetStream, stream: &StreamAssignment) -> Option<Problem> {
    let namesake =
        namesake(jetstream, &stream.account, &stream.config).filter(|_| stream.fenced_by.is_none())?;
    let cause = cause(&namesake);
    let remote_cluster = match namesake {
        Namesake::InCluster(name) => Some(name),
        Namesake::BehindLeafLink => None,
    };
    let affected = Affected::stream(stream.account.as_str(), stream.config.whole_name());
    Some(kinds::BUCKET_SHADOWED.of(Affected { remote_cluster, ..affected }, cause))
}

fn namesake(jetstream: &JetStream, account: &AccountName, config: &StreamConfig) -> Option<Namesake> {
    // Each cluster has connectors of its own. Below feature level 8, their bucket has only the description.
    if config.bucket_kind().is_none()
        || config.is_connector_bucket()
        || config.description == CONNECTORS_DESCRIPTION
    {
        return None;
    }
    jetstream.server.router().namesake_of_bucket(account, config.whole_name(), jetstream.nodes.domain())
}

fn cause(namesake: &Namesake) -> String {
    let place = match namesake {
        Namesake::InCluster(name) => format!("cluster {name}"),
        Namesake::BehindLeafLink => "a server behind a leaf link".to_owned(),
    };
    format!("{place} has a bucket of this name, and clients cannot tell two such buckets apart")
}
