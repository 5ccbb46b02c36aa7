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
//! | `settings.rs` | where the store is, and the credentials |

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod cache;
mod error;
mod format;
mod metrics;
mod progress;
mod read_ahead;
mod settings;
mod tier;
mod window;

pub use backend::files::Files;
pub use backend::{Listed, Retention};
pub use cache::{Fetch, Hit};
pub use error::{Error, InvalidSettings};
pub use format::{Frame, Object, ObjectBuilder, ObjectLayout};
pub use settings::{AccessKey, Credentials, Location, Settings};
pub use tier::Tier;
