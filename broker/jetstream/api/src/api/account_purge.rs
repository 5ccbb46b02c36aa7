//! `$JS.API.ACCOUNT.PURGE.*`: deletes all streams of an account, with their consumers, and its event gateway resources with their secrets.

use futures::{StreamExt as _, TryStreamExt as _};
use levee_broker_core::meta::MetaReply;
use levee_protocol::api::ApiError;
use levee_protocol::api::audit::{Change, STREAM_DELETE};
use levee_protocol::api::response::PurgeInitiated;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::{AccountName, StreamName};
use levee_replica::stream::remote_info;

use crate::api::audit;
use crate::api::context::{ApiResult, Context, removal_failed};

/// Deletions that are awaited together. An account may have thousands of resources and streams.
const CONCURRENCY: usize = 256;
/// Rounds of deleting resources, while clients change them.
const ROUNDS_MAX: usize = 4;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    // An account that is not configured any more may have left streams behind.
    if let Ok(account) = AccountName::parse(cx.request.account) {
        // First, so that no trigger creates a stream for its dead letters meanwhile.
        delete_resources(cx, &account).await?;
        let names: Vec<StreamName> = cx.jetstream.nodes.meta().read(|machine| {
            machine
                .streams(&account)
                .filter_map(|stream| StreamName::parse(&stream.config.name).ok())
                .collect()
        });
        tracing::warn!("deleting the {} streams of account {account} on request", names.len());
        let mut deleted = Vec::new();
        for name in names {
            let now = cx.jetstream.server.clock().now();
            let change = Change::new(STREAM_DELETE, name.as_str());
            let command = MetaCommand::DeleteStream { now, account: account.clone(), name };
            match cx.jetstream.nodes.meta().propose(&command).await {
                Ok(MetaReply::Deleted(stream)) => {
                    deleted.push(stream.group);
                    audit::record(cx, &account, Change { created: Some(stream.created), ..change });
                }
                // Another request may have deleted it meanwhile.
                Ok(MetaReply::Rejected(_)) => {}
                Ok(_) => return Err(ApiError::not_available()),
                Err(error) => return Err(removal_failed(&error)),
            }
        }
        // Otherwise a stream could still acknowledge a publish that follows the response.
        let gone = |group| remote_info::await_deleted(&cx.jetstream.server, group);
        futures::stream::iter(deleted).for_each_concurrent(CONCURRENCY, gone).await;
        // While they had standbys, some may have been copied from another site again.
        delete_resources(cx, &account).await?;
    }
    Ok(cx.request.endpoint.success(&PurgeInitiated { initiated: true }))
}

async fn delete_resources(cx: &Context<'_>, account: &AccountName) -> Result<(), ApiError> {
    for _ in 0..ROUNDS_MAX {
        // A deletion takes the children along.
        let deletions: Vec<MetaCommand> = cx.jetstream.nodes.meta().read(|machine| {
            let parents = machine.resources_of(account).filter(|resource| resource.path.len() <= 2);
            let changes = parents.map(|resource| ResourceChange {
                account: account.clone(),
                path: resource.path.clone(),
                revision: resource.revision,
                body: None,
            });
            changes.map(MetaCommand::ChangeResource).collect()
        });
        if deletions.is_empty() {
            return Ok(());
        }
        // A resource that has changed meanwhile is left for the next round.
        let delete = |command: MetaCommand| async move {
            cx.jetstream
                .nodes
                .meta()
                .propose(&command)
                .await
                .map(drop)
                .map_err(|error| removal_failed(&error))
        };
        futures::stream::iter(deletions).map(Ok).try_for_each_concurrent(CONCURRENCY, delete).await?;
    }
    Err(ApiError::resource_changed())
}
