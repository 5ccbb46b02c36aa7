//! The rules for mirroring or sourcing another stream.
//!
//! The leader of a stream that mirrors or sources others reads each origin with a [`Puller`], which builds
//! the next fetch request. The origin's leader responds with [`server::answer`]. A [`Copier`] turns the
//! response into a block that starts with a claim, and `stream/mirror.rs` decides at apply time whether the
//! block is stored. This module does not transport requests or responses.
//!
//! If the source names a user-created consumer, an [`Attachment`] builds the responses from its deliveries.

mod ancestry;
mod attachment;
pub(crate) mod copier;
mod position;
mod puller;
pub mod pushed;
pub mod readers;
pub mod server;
pub mod terms;
pub mod window;
pub mod witness;

#[cfg(test)]
mod tests;

pub use ancestry::{Ancestry, identity_of};
pub use attachment::{Attachment, AttachmentBroken, Delivered, FlowReply, Hindrance};
pub use copier::{Copied, Copier};
pub use position::{OriginLineage, mirror_is_ahead};
pub use puller::{FetchMode, MirrorStatus, Puller};
