//! What the state machines maintain incrementally agrees with the same thing computed from scratch.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod consumer_rules;
mod ledger_rows;
mod stream;
mod transactions;
mod usage;
