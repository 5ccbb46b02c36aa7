//! The errors of a start.

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port can't be opened.
    #[error("can not listen on {address} for {purpose}: {reason}")]
    Listen {
        /// The configured address.
        address: String,
        /// The port's purpose.
        purpose: &'static str,
        /// The operating system's error.
        reason: String,
    },
    /// The certificates can't be used.
    #[error("tls: {0}")]
    Tls(String),
    /// The exporter of spans can't be built, for example from its environment variables.
    #[error("levee.opentelemetry: {0}")]
    OpenTelemetry(String),
    /// The settings of the object store can't be used.
    #[error("levee.tiering: {0}")]
    Tiering(#[from] levee_tier::InvalidSettings),
    /// The account resolver can't be opened.
    #[error("resolver: {0}")]
    Resolver(String),
    /// The store directory can't be used.
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
    /// The server would run without data that is on its disk.
    #[error("{0}")]
    PassedOverStore(String),
    /// The configuration lacks an account that has streams.
    #[error("{0}")]
    OrphanedStreams(String),
    /// The meta group can't be opened.
    #[error("JetStream can not start: {0}")]
    Raft(#[from] levee_raft::Error),
    /// The store directory holds an invalid node id.
    #[error("store directory {0} holds an invalid server id; it was not written by Levee or is corrupt")]
    NodeId(String),
}
