//! Replicated commands of stream groups and of the meta group, and their encoding.

pub mod codec;
pub mod meta;
pub(crate) mod origin;
pub mod progress;
pub mod site;
#[cfg(test)]
mod stored_names;
pub(crate) mod stream;
pub mod tier;

pub use codec::{Encoded, Undecodable};
pub use meta::MetaCommand;
pub use origin::OriginClaim;
pub use progress::{ConsumerProgress, Progress};
pub use stream::{Erase, StreamCommand};
