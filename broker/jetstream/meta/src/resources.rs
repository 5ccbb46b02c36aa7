//! Changes the resources in the meta state from any server, and catches up with changes that were made elsewhere.
//!
//! | file | between sites |
//! |---|---|
//! | `copier` | copies the resources of standbys |
//! | `export` | how they cross the link |
//! | `guard` | refuses changes to those of a standby or fenced stream |

pub mod copier;
pub mod export;
mod guard;

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::meta::MetaReply;
pub use levee_broker_core::meta::backups::BACKUPS;
pub use levee_broker_core::resource_copies::RECEIPTS;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::api::ApiError;
use levee_protocol::command::meta::{MetaCommand, ResourceChange, SiteRecordChange};
use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use serde::{Deserialize, Serialize};

use crate::local_api::LocalApi;
use crate::nodes::Nodes;
use crate::server::Server;
use crate::unavailable::{self, Failure as _, outcome_unknown_because};

/// The limit on a whole operation, an election included.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const CHANGING: &str = "changing a resource";

/// What the meta leader keeps for changing resources and copying them between sites.
pub struct Resources {
    server: Arc<Server>,
    api: LocalApi,
    copiers: copier::Copiers,
    changes: guard::Changes,
}

impl Resources {
    /// No copy has been made yet.
    pub fn new(server: Arc<Server>, api: LocalApi) -> Arc<Self> {
        Arc::new(Self {
            server,
            api,
            copiers: copier::Copiers::default(),
            changes: guard::Changes::default(),
        })
    }
}

/// The meta leader responds with the number of entries that it has applied after the request, or with nothing if it does not
/// lead.
struct ResourcesRpc;

#[derive(Clone, Deserialize, Serialize)]
#[serde(untagged)]
enum Request {
    /// Applies a change, if there is one. That of a site record is encoded as in the log.
    Change(Option<ResourceChange>),
    /// Waits for the changes of an account that have been admitted.
    Settle { settle: AccountName },
}

impl Rpc for ResourcesRpc {
    const CALL: Call = Call::Resources;
    type Request = Json<Request>;
    type Response = Option<Json<Result<u64, ApiError>>>;
}

/// Serves other nodes' changes while this one leads the meta group.
pub fn register_rpcs(resources: &Arc<Resources>) {
    resources.server.nodes.peers().serve(ResourcesRpc, resources, respond);
}

async fn respond(
    resources: Arc<Resources>,
    Json(request): Json<Request>,
) -> Option<Json<Result<u64, ApiError>>> {
    let meta = resources.server.nodes.meta();
    let group = meta.group().filter(|group| group.leadership().borrow().leading)?;
    let change = match request {
        Request::Change(Some(change)) => change,
        Request::Change(None) => return Some(Json(Ok(group.applied_next()))),
        Request::Settle { settle } => {
            resources.changes.finished(&settle).await;
            group.read_barrier().await.ok()?;
            return Some(Json(Ok(group.applied_next())));
        }
    };
    let _admitted = match guard::admit(&resources, &change).await {
        Ok(admitted) => admitted,
        Err(error) => return Some(Json(Err(error))),
    };
    let changed = match meta.propose(&MetaCommand::from_resource_change(change)).await {
        Ok(MetaReply::Rejected(error)) => Err(error),
        // The barrier makes the count include the change.
        Ok(_) => match group.read_barrier().await {
            Ok(()) => Ok(group.applied_next()),
            Err(error) => Err(outcome_unknown_because(CHANGING, error)),
        },
        Err(error) if error.is_outcome_unknown() => Err(outcome_unknown_because(CHANGING, error)),
        Err(error) => Err(unavailable::failed(CHANGING, &error)),
    };
    Some(Json(changed))
}

/// Applies a change, and returns when this server's copy has it. After a 503 error it may or may not have been applied.
pub async fn change(nodes: &Nodes, change: ResourceChange) -> Result<(), ApiError> {
    call_leader(nodes, Request::Change(Some(change))).await
}

/// Like [`change`], for a site record.
pub async fn change_site_record(nodes: &Nodes, change: &SiteRecordChange) -> Result<(), ApiError> {
    call_leader(nodes, Request::Change(Some(change.to_resource_change()))).await
}

/// Fails if the resources of a stream belong to another site, because it is a standby or fenced. [`change`] checks that too;
/// this is for the steps that precede it.
pub async fn check_writable(
    resources: &Resources,
    account: &AccountName,
    stream: &str,
) -> Result<(), ApiError> {
    match guard::check_writable(resources, account, stream).await {
        // A stream without a leader can still be deleted with its bus.
        Err(error) if error.code == 503 => Ok(()),
        checked => checked,
    }
}

/// Returns when this server's copy has all changes that the meta leader had applied at the call.
pub async fn catch_up(nodes: &Nodes) -> Result<(), ApiError> {
    call_leader(nodes, Request::Change(None)).await
}

/// The name of the standby whose origin captures a subject, and the site that accepts its messages.
#[must_use]
pub fn standby_capturing(server: &Server, account: &AccountName, subject: &[u8]) -> Option<(String, String)> {
    let group = server.directory().standby_capturing(account, subject)?;
    server.nodes.meta().read(|meta| {
        let config = &meta.stream_of_group(group)?.config;
        // Otherwise meta has just promoted it, and the directory is about to follow.
        let site = config.standby_of().unwrap_or_else(|| server.nodes.domain());
        Some((config.name.clone(), site.to_owned()))
    })
}

async fn call_leader(nodes: &Nodes, request: Request) -> Result<(), ApiError> {
    let meta = nodes.meta();
    let deadline = clock::monotonic() + TIMEOUT;
    let is_change = matches!(request, Request::Change(Some(_)));
    let call = async {
        let mut wait = meta.leader_wait(deadline);
        let applied = loop {
            if let Some(leader) = meta.leader() {
                match nodes.peers().call(leader, ResourcesRpc, Json(request.clone()), TIMEOUT).await {
                    Ok(Some(Json(applied))) => break applied?,
                    // The change may have been applied, so it is not sent again.
                    Err(error) if error.is_outcome_unknown() && is_change => {
                        return Err(outcome_unknown_because(CHANGING, error));
                    }
                    Ok(None) | Err(_) => {}
                }
            }
            // A change that is sent at the deadline would be applied, but reported as failed.
            if !wait.next_attempt(RETRY_INTERVAL).await || clock::monotonic() >= deadline {
                return Err(ApiError::not_available());
            }
        };
        meta.wait_until(|_| meta.group().is_some_and(|group| group.applied_next() >= applied)).await;
        Ok(())
    };
    match tokio::time::timeout_at(deadline, call).await {
        Ok(outcome) => outcome,
        Err(late) if is_change => Err(outcome_unknown_because(CHANGING, late)),
        Err(late) => Err(unavailable::because("catching up with the meta leader", late)),
    }
}
