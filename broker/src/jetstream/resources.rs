//! Changes the resources in the meta state from any server, and catches up with changes that were made elsewhere.

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::meta::MetaReply;
use levee_protocol::api::ApiError;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::feature_level::FeatureLevel;

use crate::cluster::kinds::Call;
use crate::cluster::rpc::{Json, Rpc};
use crate::jetstream::JetStream;

/// The limit on a whole operation, an election included.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Asks the meta leader to apply a change, if there is one. It responds with the number of entries that it has applied
/// then, or with nothing if it does not lead.
struct ResourcesRpc;

impl Rpc for ResourcesRpc {
    const KIND: Call = Call::Resources;
    type Request = Json<Option<ResourceChange>>;
    type Response = Option<Json<Result<u64, ApiError>>>;
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.peers().serve(ResourcesRpc, jetstream, respond);
}

async fn respond(
    jetstream: Arc<JetStream>,
    Json(change): Json<Option<ResourceChange>>,
) -> Option<Json<Result<u64, ApiError>>> {
    let meta = jetstream.meta();
    let group = meta.group().filter(|group| group.leadership().borrow().leading)?;
    let Some(change) = change else { return Some(Json(Ok(group.applied_next()))) };
    let changed = match meta.propose(&MetaCommand::ChangeResource(change)).await {
        Ok(MetaReply::Rejected(error)) => Err(error),
        // The barrier makes the count include the change.
        Ok(_) if group.read_barrier().await.is_ok() => Ok(group.applied_next()),
        Ok(_) | Err(_) => Err(ApiError::not_available()),
    };
    Some(Json(changed))
}

/// Applies a change, and returns when this server's copy has it. After a 503 error it may or may not have been applied.
pub async fn change(jetstream: &JetStream, change: ResourceChange) -> Result<(), ApiError> {
    require_level(jetstream)?;
    call_leader(jetstream, Some(change)).await
}

/// Returns when this server's copy has all changes that the meta leader had applied at the call.
pub async fn catch_up(jetstream: &JetStream) -> Result<(), ApiError> {
    // Below that level there are no resources, and the leader may be of a release without this RPC.
    if *jetstream.meta().caught_up().borrow() && require_level(jetstream).is_err() {
        return Ok(());
    }
    call_leader(jetstream, None).await
}

/// Fails until the cluster's feature level has resources.
pub fn require_level(jetstream: &JetStream) -> Result<(), ApiError> {
    jetstream.meta().read(|meta| meta.require_level("the event gateway", FeatureLevel::V2))
}

async fn call_leader(jetstream: &JetStream, change: Option<ResourceChange>) -> Result<(), ApiError> {
    let meta = jetstream.meta();
    let call = async {
        let applied = loop {
            if let Some(leader) = meta.group().and_then(|group| group.leadership().borrow().leader) {
                match jetstream.peers().call(leader, ResourcesRpc, Json(change.clone()), TIMEOUT).await {
                    Ok(Some(Json(applied))) => break applied?,
                    // The change may have been applied, so it is not sent again.
                    Err(_) if change.is_some() => return Err(ApiError::not_available()),
                    Ok(None) | Err(_) => {}
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        let mut changes = meta.changes();
        while meta.group().is_none_or(|group| group.applied_next() < applied) {
            // Entries without a command do not notify.
            let _ = tokio::time::timeout(RETRY_INTERVAL, changes.changed()).await;
        }
        Ok(())
    };
    tokio::time::timeout(TIMEOUT, call).await.unwrap_or_else(|_| Err(ApiError::not_available()))
}
