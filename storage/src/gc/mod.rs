//! Garbage collection: drops dead blocks, relocates the live records of mostly dead ones, and reclaims their space.

pub(crate) mod bulk_erasure;
pub(crate) mod cleaning;
pub(crate) mod erasure;
mod freeing;
pub(crate) mod group_filter;
pub(crate) mod pressure;
pub(crate) mod reclaim;
pub(crate) mod relocated;
mod value_upkeep;
pub(crate) mod wipe_requests;
