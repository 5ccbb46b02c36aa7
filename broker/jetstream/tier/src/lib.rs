//! The object store behind tiered streams: the format of objects, requests to the store, and a cache of what was read.
//!
//! It knows nothing of streams or Raft. The broker decides what to upload, and keeps each object's name and
//! [`ObjectLayout`] in the stream's manifest.
//!
//! | file | purpose |
//! |---|---|
//! | `tier.rs` | the entry point, with its own threads |
//! | `window.rs`, `progress.rs` | concurrency that adapts to the link, and timeouts on lack of progress |
//! | `format.rs` | sealed frames of record blocks |
//! | `cache.rs`, `read_ahead.rs` | frames in memory, shared fetches, and the detection of sequential readers |
//! | `backend.rs`, `backend/` | requests to S3 or to a directory |
//! | `probe.rs` | the check that a store can be used |

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod cache;
mod error;
mod format;
mod metrics;
mod probe;
mod progress;
mod read_ahead;
mod tier;
mod window;

pub use backend::Listed;
pub use backend::files::Files;
pub use cache::{Fetch, Hit};
pub use error::Error;
pub use format::{Frame, Object, ObjectBuilder, ObjectLayout};
pub use levee_config::levee::tiering::{
    AccessKey, Credentials, InvalidSettings, Location, Tiering as Settings,
};
pub use probe::Probe;
pub use tier::Tier;
