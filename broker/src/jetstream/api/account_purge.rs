//! `$JS.API.ACCOUNT.PURGE.*`: deletes all streams of an account, with their consumers.

use levee_broker_core::meta::MetaReply;
use levee_protocol::api::ApiError;
use levee_protocol::api::response::PurgeInitiated;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, StreamName};

use crate::jetstream::api::context::{ApiResult, Context, removal_failed};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    // An account that is not configured any more may have left streams behind.
    if let Ok(account) = AccountName::parse(cx.request.account) {
        let names: Vec<StreamName> = cx.jetstream.meta().read(|machine| {
            machine
                .streams(&account)
                .filter_map(|stream| StreamName::parse(&stream.config.name).ok())
                .collect()
        });
        tracing::warn!("deleting the {} streams of account {account} on request", names.len());
        for name in names {
            let now = cx.jetstream.clock().now();
            let command = MetaCommand::DeleteStream { now, account: account.clone(), name };
            match cx.jetstream.meta().propose(&command).await {
                // Another request may have deleted it meanwhile.
                Ok(MetaReply::Deleted(_) | MetaReply::Rejected(_)) => {}
                Ok(_) => return Err(ApiError::not_available()),
                Err(error) => return Err(removal_failed(&error)),
            }
        }
    }
    Ok(cx.request.endpoint.success(&PurgeInitiated { initiated: true }))
}
