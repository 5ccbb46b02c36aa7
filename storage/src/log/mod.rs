//! The Raft log of each group: its entries on disk, and its state in memory.

pub(crate) mod early;
pub(crate) mod encoded;
pub(crate) mod entry_log;
pub(crate) mod entry_row;
pub(crate) mod group;
mod sizes;
