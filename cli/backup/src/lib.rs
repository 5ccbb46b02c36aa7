//! `levee backup`: incremental, encrypted backups of a cluster in S3 or a directory. It is a client of the cluster.
//! See broker/design/backups.md.
//!
//! | module | contents |
//! |---|---|
//! | `format` | what is stored, and under which names |
//! | `key` | the operator's key, and the encryption of objects |
//! | `repository`, `lock`, `throttle` | the objects at one URL, the exclusion of writers, and the bandwidth limit |
//! | `cluster` | requests in the accounts that the user reaches, and their retries |
//! | `cut` | the pages of a stream as of one commit |
//! | `damage` | what a verification has found, for the next backup and the prune |
//! | `erasures` | the erased messages, which no restore brings back |
//! | `flow` | the order of cuts and promotions |
//! | `loss` | whether a backup is of a cluster that has lost what an earlier one holds |
//! | [`create`], [`restore`], [`verify`], [`prune`] | the commands |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cluster;
pub mod create;
mod cut;
mod damage;
mod erasures;
mod error;
mod flow;
mod format;
mod key;
mod lock;
mod loss;
pub mod prune;
mod repository;
pub mod restore;
mod throttle;
pub mod verify;

use levee_runtime::tasks;
pub use levee_tier::{Credentials, Location, Settings};

pub use crate::cluster::{Cluster, Transport};
pub use crate::error::Error;
pub use crate::format::{NameTags, Omission, Summary};
pub use crate::key::Key;
pub use crate::repository::Repository;

/// Streams that are read or written at a time. A server sends eight cuts at most.
const CONCURRENT_STREAMS: usize = 4;
/// The most consumers or streams that a message names.
const NAMES_SHOWN: usize = 10;

/// Shows how far a command has come, in messages.
pub trait Progress: Sync {
    /// There are this many more to do.
    fn expect(&self, messages: u64);
    /// This many more are done.
    fn advance(&self, messages: u64);
    /// Something that the operator should know, and that is no failure.
    fn note(&self, text: &str);
    /// The plan of a restore, before anything changes.
    fn show(&self, _plan: &restore::Report) {}
    /// Whether the operator accepts that plan.
    fn ask(&self) -> bool {
        false
    }
}

/// The time by this machine's clock, in nanoseconds since the epoch.
fn now() -> i64 {
    i64::try_from(time::OffsetDateTime::now_utc().unix_timestamp_nanos()).unwrap_or(i64::MAX)
}

/// Runs work that needs much CPU beside the requests.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tasks::offload(work).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
