//! The Levee server: [`node::Node`] assembles one from the crates below this one, and [`monitor`] reports on it.
//!
//! A program that embeds a server depends on this crate. What a release exported from here keeps its path and its signature.
//! Items that are hidden from the documentation are for Levee's own crates, and may change.

pub mod frontend;
pub mod jetstream;
pub mod node;

pub mod config {
    //! A server's configuration, and the check of its encryption keys.

    pub use levee_config::*;
    pub use levee_storage::{KeyMatch, match_key};
}

pub mod monitor {
    //! The monitoring port and the system account.

    pub use levee_monitor::*;

    pub mod prometheus {
        //! `/metrics`, in Prometheus' text format.

        pub use levee_monitor::prometheus::*;
        pub use levee_runtime::metric_scope::{Family, MetricScope};
    }
}

pub mod rules {
    //! The rules for changes of streams and consumers, with which `levee apply` predicts the server's refusals. They are internal.

    pub use levee_broker_core::consumer::ConsumerPreview;
    pub use levee_broker_core::stream::{check_consumer_limits, check_update};
}

pub use levee_auth as auth;
pub use levee_cluster as cluster;
pub use levee_cluster::site;
pub use levee_config::{account, jwt};
pub use levee_offline as offline;
pub use levee_raft::is_debug_only_target;
pub use levee_router as router;
pub use levee_runtime as runtime;
pub use levee_runtime::net;
