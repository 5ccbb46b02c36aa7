//! Many changes of a large session's subscriptions in a row, as when a home automation hub subscribes to one topic at a time.
//!
//! Writing the record and the consumer's filters for each would take quadratic time. So during a burst the changes go to the
//! session's journal, and the consumer has a few wide filters that cover most new ones. Its end makes both exact.

use std::time::Duration;

use levee_runtime::clock;
use tokio::time::Instant;

use super::Connection;
use crate::session::journal::{Changes, Journal};
use crate::store::StoreError;

/// A session with no more filters than this has no bursts, and a consumer has no more during one.
pub(super) const SMALL_MAX: usize = 64;
/// A burst ends after this long without a change.
const QUIET: Duration = Duration::from_secs(1);
/// Bounds the journal, and the time for which the consumer delivers too much.
const DURATION_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Burst {
    began: Option<Instant>,
    last_change: Option<Instant>,
}

impl Burst {
    /// Begins a burst if this change, which leaves `count` filters, closely follows another.
    pub(super) fn before_change(&mut self, count: usize) {
        let now = clock::monotonic();
        if count > SMALL_MAX && self.last_change.is_some_and(|last| now < last + QUIET) {
            self.began.get_or_insert(now);
        }
    }

    pub(super) fn after_change(&mut self) {
        self.last_change = Some(clock::monotonic());
    }

    pub(super) fn is_active(&self) -> bool {
        self.began.is_some()
    }

    #[inline]
    pub(super) fn ends(&self) -> Option<Instant> {
        Some((self.began? + DURATION_MAX).min(self.last_change? + QUIET))
    }

    #[inline]
    pub(super) fn is_over(&self) -> bool {
        self.ends().is_some_and(|ends| ends <= clock::monotonic())
    }
}

impl Connection {
    /// Stores changes that were made to the subscriptions.
    pub(super) async fn save_changes(&mut self, changes: &Changes) -> Result<(), StoreError> {
        if self.session.has_journal() && self.is_persistent() {
            return self.session.append(&self.account.store, changes).await;
        }
        self.rewrite_record(if self.burst.is_active() { Journal::New } else { Journal::None }).await
    }

    /// Stores all subscriptions, if the session outlives its connection.
    pub(super) async fn rewrite_record(&mut self, journal: Journal) -> Result<(), StoreError> {
        if !self.is_persistent() {
            return Ok(());
        }
        self.settle().await?;
        let subscriptions = self.subscriptions.iter().map(|(_, one)| one.clone()).collect();
        self.session.rewrite(&self.account.store, subscriptions, journal).await
    }

    /// The record comes first. Its write fails if another connection has the session, whose consumer must not be narrowed.
    pub(super) async fn end_burst(&mut self) -> Result<(), StoreError> {
        self.burst.began = None;
        self.rewrite_record(Journal::None).await?;
        self.update_consumers(&[]).await
    }
}
