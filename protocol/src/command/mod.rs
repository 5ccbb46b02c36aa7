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

pub mod stream {
    //! The commands of a stream's group, as of release 0.5.0.

    pub use crate::released::StreamCommand;
}

pub use codec::{Encoded, Undecodable};
pub use meta::MetaCommand;
pub use origin::OriginClaim;
pub use progress::{ConsumerProgress, Progress};
pub use stream::StreamCommand;
