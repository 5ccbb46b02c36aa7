//! Why a recovery is refused or stops. A survivor sends its error to the coordinator as text, as released servers do.

use levee_cluster::CallError;
use levee_cluster::rpc::Json;
use levee_raft::ProposeError;
use tokio::task::JoinError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this server has not joined a cluster; connect to a server that has")]
    NotJoined,
    #[error("a recovery is running on this server")]
    RunningHere,
    #[error("a recovery is running on server {0}")]
    RunningOn(String),
    #[error(
        "server {0} is connected to other servers than this one is; try again when all survivors reach each other"
    )]
    PartlyConnected(String),
    #[error("server {server} is still opening {unopened} of its replicas; try again later")]
    Opening { server: String, unopened: usize },
    #[error("no connected server has the cluster's list of streams")]
    NoMetaState,
    #[error(
        "nothing to recover: the meta group has a quorum, and so has every stream with a replica on a connected server"
    )]
    NothingToRecover,
    #[error("server {server} did not report its state: {cause}")]
    NoSurvey { server: String, cause: PeerError },
    #[error("server {server}: {cause}")]
    Step { server: String, cause: PeerError },
    #[error("the meta group lost its leader again")]
    MetaLeaderLost,
    #[error("{0} groups did not elect a leader")]
    Leaderless(usize),
    #[error("the meta group did not commit the removal: {0}")]
    NotRemoved(ProposeError),
    #[error("it takes part in another recovery")]
    OtherRecovery,
    #[error("it is starting")]
    Starting,
    #[error("the record of the last recovery can't be read: {0}")]
    Record(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
    #[error(transparent)]
    Raft(#[from] levee_raft::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Why a call to a survivor failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0}")]
    Reported(String),
}

/// A survivor's response on the wire.
pub(super) type Response<T> = Json<Result<T, String>>;

pub(super) fn to_response<T>(result: Result<T, Error>) -> Response<T> {
    Json(result.map_err(|error| error.to_string()))
}

pub(super) fn from_response<T>(response: Result<Response<T>, CallError>) -> Result<T, PeerError> {
    response?.0.map_err(PeerError::Reported)
}
