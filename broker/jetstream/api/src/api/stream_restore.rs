//! `$JS.API.STREAM.RESTORE.*`: the meta group creates a hidden stream, and its leader receives the archive.

use levee_broker_core::meta::MetaReply;
use levee_copies::backup::restore;
use levee_protocol::api::response::RestoreBegun;
use levee_protocol::api::{Adjust, ApiError, RestoreRequest, envelope};

use crate::api::context::{ApiResult, Context};
use crate::api::default_replicas::Count;
use crate::api::spanning;
use crate::api::stream_create::{self, checked_config};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if envelope::is_empty_request(cx.body) {
        return Err(ApiError::bad_request());
    }
    let request: RestoreRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let mut config = request.config;
    if config.name.is_empty() {
        cx.request.stream.clone_into(&mut config.name);
    }
    let config = checked_config(cx, config, Adjust::Silently)?;
    if cx.stream_exists() {
        return Err(ApiError::restore_name_exists());
    }
    let spanning = Box::pin(spanning::consumers_joined_by(cx, &config)).await?;
    // `Exists` means that an earlier caller missed the commit. If that restore has begun, it belongs to that
    // caller.
    let (MetaReply::Created(assignment) | MetaReply::Exists(assignment)) =
        stream_create::propose(cx, config, Count::Fixed, true).await?
    else {
        return Err(ApiError::not_available());
    };
    let Some(answer) = restore::begin(&cx.jetstream.server, assignment.group, cx.client, spanning).await
    else {
        // A leader aborts an idle restore itself. Without a leader, the hidden stream would keep its name and
        // subjects reserved.
        if cx.jetstream.server.directory().leader(assignment.group).is_none() {
            restore::abort(&cx.jetstream.nodes, assignment.group).await;
        }
        return Err(ApiError::not_available());
    };
    let deliver_subject = answer?;
    Ok(cx.request.endpoint.success(&RestoreBegun { deliver_subject }))
}

#[cfg(test)]
mod tests {

    use levee_protocol::api::endpoints::Endpoint;
    use levee_protocol::ids::{AccountName, StreamName};
    use levee_runtime::testing::wait_until;

    use super::*;
    use crate::api::tests::{ask, founded};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_whose_stream_lost_its_only_node_releases_the_name() {
        let (jetstream, _) = founded("OTHER").await;
        restore::register_rpcs(&jetstream.backups);
        let (account, name) = (AccountName::global(), StreamName::parse("S").unwrap());
        let is_held = || jetstream.nodes.meta().read(|machine| machine.stream(&account, &name).is_some());
        let body = r#"{"config":{"name":"S","subjects":["s"],"num_replicas":1},"state":{}}"#;
        let again = || ask(&jetstream, Endpoint::StreamRestore, body);

        // Streams are not opened here, so this one has no leader. The first caller is gone, too.
        tokio::select! {
            answer = again() => panic!("{answer:?}"),
            () = wait_until("the stream is made", is_held) => {}
        }
        let answer = again().await;

        assert_eq!(answer, Err(ApiError::not_available()));
        assert!(!is_held());
    }
}
