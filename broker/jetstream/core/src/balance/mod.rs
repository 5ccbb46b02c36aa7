//! Rules that spread leaders and replicas over the servers (broker/design/membership.md). None of this is replicated
//! state.
//!
//! | module | decides |
//! |---|---|
//! | [`leaders`] | which leaderships a server transfers, and which it accepts |
//! | [`stability`] | when a server has been up for long enough to be given leaderships |
//! | [`replicas`] | which replicas `levee rebalance` moves |

pub mod leaders;
pub mod replicas;
pub mod stability;
