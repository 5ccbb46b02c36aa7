//! Released functions that name the legacy [`MetaCommand`]. Levee itself calls the ones that they wrap.

use futures::future::BoxFuture;
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::rebalance::ReplicaMove;
use levee_protocol::command::MetaCommand;

use crate::balance::replicas::move_command;

/// The command that starts a move, which is checked against the cluster as it is now. `None` if the move was started before,
/// so that a request can be repeated.
pub fn command<'a>(
    server: &'a Server,
    request: &'a ReplicaMove,
) -> BoxFuture<'a, Result<Option<MetaCommand>, ApiError>> {
    Box::pin(async move { Ok(move_command(server, request).await?.map(MetaCommand::from_entry)) })
}
