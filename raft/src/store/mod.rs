//! openraft's storage traits over `levee-storage`, and the schedule of checkpoints and log purges.

pub(crate) mod checkpoints;
pub(crate) mod log_store;
mod position;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;
