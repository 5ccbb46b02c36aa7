//! Copies of a stream's messages in other places. Each kind is a duty of the stream's leader.
//!
//! | module | the copy is in |
//! |---|---|
//! | [`mirror`] | a stream that mirrors or sources it |
//! | [`replication`] | a standby in another site |
//! | [`backup`] | an archive or a backup |
//! | [`tiering`] | an object store |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backup;
pub mod mirror;
pub mod replication;
pub mod tiering;
