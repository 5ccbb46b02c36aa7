//! Changes of a session's subscriptions, each stored as a message of its own, so that a change costs the same however many
//! filters the record has.
//!
//! A journal exists only during a burst of changes, or if its server died during one. The record names it, and the next
//! rewrite of the record ends it. Entries are conditional on the record, like all state of a session.

use std::collections::BTreeMap;

use levee_protocol::ids::Seq;
use levee_runtime::nuid;
use prost::Message as _;

use super::{Session, decode};
use crate::store::{SESSIONS, Store, StoreError};
use crate::subscriptions::Subscription;

/// An entry. Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Changes {
    /// Filters, as the client wrote them.
    #[prost(string, repeated, tag = "1")]
    pub(crate) removed: Vec<String>,
    /// Each replaces the subscription with its filter.
    #[prost(message, repeated, tag = "2")]
    pub(crate) added: Vec<Subscription>,
}

/// The journal that a rewritten record names.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Journal {
    None,
    New,
}

impl Session {
    pub(crate) fn has_journal(&self) -> bool {
        !self.record.journal.is_empty()
    }

    /// Saves the record with all subscriptions, and deletes the journal that it had.
    pub(crate) async fn rewrite(
        &mut self,
        store: &Store,
        subscriptions: Vec<Subscription>,
        journal: Journal,
    ) -> Result<(), StoreError> {
        let id = if journal == Journal::New { nuid::generate(22) } else { String::new() };
        let before = std::mem::replace(&mut self.record.journal, id);
        self.record.subscriptions = subscriptions;
        let entries = std::mem::take(&mut self.journal_len);
        self.save(store).await?;
        if entries > 0
            && let Err(error) = self.purge_state(store, &format!("{before}.*")).await
        {
            // No record names these entries, and they are deleted with the session.
            tracing::debug!("failed to delete the MQTT journal of {:?}: {error}", self.record.client_id);
        }
        Ok(())
    }

    /// Requires a journal that this connection has begun.
    pub(crate) async fn append(&mut self, store: &Store, changes: &Changes) -> Result<(), StoreError> {
        self.journal_len += 1;
        let part = format!("{}.{}", self.record.journal, self.journal_len);
        store.write(self.state_write(&part, changes.encode_to_vec())).await.map(drop)
    }

    /// Applies the journal of an earlier connection to the subscriptions in the record. Doing so twice changes nothing.
    pub(crate) async fn replay_journal(&mut self, store: &Store) -> Result<(), StoreError> {
        if !self.has_journal() {
            return Ok(());
        }
        let keyed = |subscription: Subscription| (subscription.filter.clone(), subscription);
        let mut by_filter: BTreeMap<_, _> = self.record.subscriptions.iter().cloned().map(keyed).collect();
        let (filter, mut next) = (self.state_subject(&format!("{}.*", self.record.journal)), Some(Seq(1)));
        while let Some(from) = next {
            let page = store.page(&SESSIONS, &filter, from).await?;
            next = page.next;
            for stored in page.records {
                let Changes { removed, added } = decode(&stored.payload, &filter)?;
                for filter in &removed {
                    by_filter.remove(filter);
                }
                by_filter.extend(added.into_iter().map(keyed));
                self.journal_len += 1;
            }
        }
        self.record.subscriptions = by_filter.into_values().collect();
        Ok(())
    }
}
