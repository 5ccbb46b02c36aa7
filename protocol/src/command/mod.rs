//! Replicated commands of stream groups and of the meta group, and their encoding.

pub mod codec;
#[doc(hidden)]
pub mod entry;
pub mod meta;
#[doc(hidden)]
pub mod meta_entry;
pub mod origin;
pub mod progress;
pub mod site;
#[cfg(test)]
mod stored_names;
pub mod tier;

pub use codec::{Encoded, Undecodable};
pub use entry::StreamCommand;
pub use meta_entry::MetaCommand;
pub use origin::OriginClaim;
pub use progress::{ConsumerProgress, Progress};
