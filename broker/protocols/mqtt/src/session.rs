//! The stored session of a client id. Every change of its record is conditional on the sequence that was read, so one
//! connection owns a session at a time, on whichever server. The owner's other writes are conditional on that sequence
//! too, which fences a connection that was replaced without noticing.
//!
//! | subject after `$MQTT.session.` | contents |
//! |---|---|
//! | `client.<digest of the client id>` | the [`Record`] |
//! | `state.<session id>.out` | the unacknowledged deliveries |
//! | `state.<session id>.<packet id>` | a QoS 2 message that awaits its PUBREL |
//! | `state.<session id>.<journal id>.<number>` | a change of the subscriptions that the record lacks; see [`journal`] |
//!
//! An empty message deletes its predecessor, and then expires.

pub(crate) mod journal;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use levee_protocol::api::{PurgeRequest, call};
use levee_protocol::history::{Fork, History};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record as Stored;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::MessageRef;
use levee_router::local_client::Request;
use levee_runtime::nuid;
use prost::Message as _;
use sha2::{Digest, Sha256};

use crate::account::Account;
use crate::headers::{self, Flags};
use crate::history::Provenance;
use crate::message::{self, Message};
use crate::packet::control::NEVER_EXPIRES;
use crate::store::{MSG_ID, SESSIONS, Store, StoreError, TTL};
use crate::subscriptions::Subscription;
use crate::window::SavedWindow;
use crate::{consumer, group};

/// The last token of the subject of the unacknowledged deliveries.
pub(crate) const WINDOW: &str = "out";
const DELETION_TTL: &str = "60s";
/// Attempts to claim a session that other connections are claiming too.
const CLAIMS_MAX: usize = 20;
const CLAIM_PAUSE: Duration = Duration::from_millis(50);

/// Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Record {
    /// Unique to this session of the client id. Empty if there is no session.
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(string, tag = "2")]
    pub(crate) client_id: String,
    /// The server process with the connection. Empty while the client is disconnected.
    #[prost(string, tag = "3")]
    pub(crate) server: String,
    /// The number of the connection on that server.
    #[prost(uint64, tag = "4")]
    pub(crate) connection: u64,
    /// When the last connection ended, in nanoseconds since 1970.
    #[prost(int64, tag = "5")]
    pub(crate) disconnected: i64,
    #[prost(uint32, tag = "6")]
    pub(crate) expiry_secs: u32,
    #[prost(message, optional, boxed, tag = "7")]
    pub(crate) will: Option<Box<Will>>,
    /// While its client is connected, only recorded for a session that outlives the connection.
    #[prost(message, repeated, tag = "8")]
    pub(crate) subscriptions: Vec<Subscription>,
    /// The creation time of the consumer for which the subscriptions' start sequences hold.
    #[prost(int64, tag = "9")]
    pub(crate) consumer_created: i64,
    /// Whether there may be a consumer or state to delete with the session.
    #[prost(bool, tag = "10")]
    pub(crate) has_state: bool,
    /// The id of the journal with later changes of the subscriptions. Empty if there is none.
    #[prost(string, tag = "12")]
    pub(crate) journal: String,
    /// With `history`, the rest of the [`Provenance`] of the subscriptions' start sequences.
    #[prost(message, optional, tag = "13")]
    pub(crate) last_fork: Option<Fork>,
    #[prost(message, optional, tag = "14")]
    pub(crate) history: Option<History>,
}

/// Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Will {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) subject: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) reply: Vec<u8>,
    /// As in a PUBLISH packet.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) properties: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) payload: Vec<u8>,
    #[prost(uint32, tag = "5")]
    pub(crate) qos: u32,
    #[prost(bool, tag = "6")]
    pub(crate) retain: bool,
    #[prost(uint32, tag = "7")]
    pub(crate) delay_secs: u32,
    /// The message expiry interval, which starts when the will is published.
    #[prost(uint32, optional, tag = "8")]
    pub(crate) expiry_secs: Option<u32>,
    /// The subject after the account's mappings, as of CONNECT. Empty if one drops it.
    #[prost(bytes = "vec", tag = "9")]
    pub(crate) destination: Vec<u8>,
}

impl Record {
    pub(crate) fn is_connected(&self) -> bool {
        !self.server.is_empty()
    }

    pub(crate) fn provenance(&self) -> Provenance {
        let (last_fork, history) = (self.last_fork, self.history.clone());
        Provenance { consumer_created: self.consumer_created, last_fork, history }
    }

    pub(crate) fn set_provenance(&mut self, new: Provenance) {
        (self.consumer_created, self.last_fork, self.history) =
            (new.consumer_created, new.last_fork, new.history);
    }

    /// Starts the will delay and the session expiry.
    pub(crate) fn disconnect(&mut self, now: Timestamp) {
        self.server.clear();
        self.disconnected = now.0;
    }

    /// When the will or the expiry of a disconnected session is due.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.will_due().into_iter().chain(self.expires()).min()
    }

    fn expires(&self) -> Option<Timestamp> {
        self.after(self.expiry_secs).filter(|_| self.expiry_secs != NEVER_EXPIRES)
    }

    fn will_due(&self) -> Option<Timestamp> {
        self.after(self.will.as_ref()?.delay_secs.min(self.expiry_secs))
    }

    fn after(&self, secs: u32) -> Option<Timestamp> {
        // Without a delay, the clock of the server that recorded the time does not matter.
        let from = Timestamp(if secs == 0 { 0 } else { self.disconnected });
        (!self.id.is_empty() && !self.is_connected()).then(|| from.plus(Nanos::from_secs(secs.into())))
    }
}

impl Will {
    pub(crate) async fn publish(self, store: &Store) {
        if self.destination.is_empty() {
            return;
        }
        let now = store.now();
        let expires = self.expiry_secs.map(|secs| now.plus(Nanos::from_secs(secs.into())));
        let flags = Flags { qos: self.qos.min(2) as u8, retain: self.retain, expires, ..Flags::default() };
        let mut header = Vec::new();
        headers::set_header(&mut header, &flags, &self.properties);
        let plain = MessageRef {
            subject: &self.destination,
            reply: &self.reply,
            header: &[],
            payload: &self.payload,
        };
        let id = nuid::generate(22);
        // As for any retained message, the write comes first. The subscribers get the will even if it fails.
        if self.retain {
            let write = message::retained_write(MessageRef { header: &header, ..plain }, &id, now);
            if let Some(seq) = self.store(store, write).await {
                let bytes_max = store.parts.sessions.limits().max_payload.saturating_sub(self.payload.len());
                store.retained_position(seq).put(&mut header, bytes_max);
            }
        }
        let will = MessageRef { header: &header, ..plain };
        store.router().publish_one(&store.account, will);
        for write in message::writes(will, &id, now) {
            self.store(store, write).await;
        }
    }

    /// Returns the sequence.
    async fn store(&self, store: &Store, write: Request) -> Option<u64> {
        let stored = store.write(write).await;
        if let Err(error) = &stored {
            tracing::warn!("failed to store an MQTT will on {}: {error}", self.subject.escape_ascii());
        }
        stored.ok()
    }
}

/// A record, as it was read or written last.
pub(crate) struct Session {
    subject: String,
    seq: u64,
    pub(crate) record: Record,
    /// The number of entries in the record's journal, once that was opened or read.
    journal_len: u64,
}

impl Session {
    /// The filter for all records.
    pub(crate) fn filter() -> String {
        format!("{}client.*", SESSIONS.prefix)
    }

    pub(crate) fn decode(message: Stored) -> Result<Self, StoreError> {
        let subject = String::from_utf8_lossy(&message.subject).into_owned();
        Ok(Self { record: decode(&message.payload, &subject)?, subject, seq: message.seq.0, journal_len: 0 })
    }

    async fn load(store: &Store, subject: String) -> Result<Self, StoreError> {
        let stored = store.last(&SESSIONS, &subject).await?;
        stored.map_or_else(
            || Ok(Self { subject, seq: 0, record: Record::default(), journal_len: 0 }),
            Self::decode,
        )
    }

    /// Makes the connection in `wanted` the owner of its client's session, and disconnects the previous owner. The session
    /// is new, with the id of `wanted`, unless there is one to resume.
    pub(crate) async fn claim(account: &Account, wanted: &Record, start: Start) -> Result<Self, StoreError> {
        let subject = format!("{}client.{}", SESSIONS.prefix, digest(&wanted.client_id));
        for _ in 0..CLAIMS_MAX {
            let mut session = Self::load(&account.store, subject.clone()).await?;
            match session.take_over(account, wanted, start).await {
                Err(StoreError::Conflict) => tokio::time::sleep(CLAIM_PAUSE).await,
                claimed => return claimed.map(|()| session),
            }
        }
        Err(StoreError::unavailable("other connections with this client id keep claiming its session"))
    }

    async fn take_over(
        &mut self,
        account: &Account,
        wanted: &Record,
        start: Start,
    ) -> Result<(), StoreError> {
        let store = &account.store;
        if self.record.is_connected() {
            let (server, connection) = (self.record.server.clone(), self.record.connection);
            // A write whose response was lost.
            if (&server, connection) == (&wanted.server, wanted.connection) {
                return Ok(());
            }
            let has_ended = account.evict(&server, connection).await;
            *self = Self::load(store, self.subject.clone()).await?;
            if self.record.is_connected() {
                if (&self.record.server, self.record.connection) != (&server, connection) {
                    return Err(StoreError::Conflict);
                }
                self.abandon(store.now(), if has_ended { Owner::Ended } else { Owner::Lost });
            }
        }
        if start == Start::Clean {
            self.record.expiry_secs = 0;
        }
        if self.record.next_due().is_some_and(|due| due <= store.now()) {
            self.advance(store).await?;
        }
        let before = std::mem::replace(&mut self.record, wanted.clone());
        if !before.id.is_empty() {
            self.record.set_provenance(before.provenance());
            self.record.id = before.id;
            self.record.subscriptions = before.subscriptions;
            self.record.journal = before.journal;
            self.record.has_state = true;
        }
        self.save(store).await
    }

    /// Disconnects a session whose owner did not record its end.
    pub(crate) fn abandon(&mut self, now: Timestamp, owner: Owner) {
        self.record.disconnect(now);
        self.record.has_state = true;
        if owner == Owner::Ended {
            self.record.will = None;
        }
    }

    /// Saves a disconnected session, then publishes its will and deletes it if these are due. The write comes first, so
    /// that only one server does it, and none after the client has returned.
    pub(crate) async fn advance(&mut self, store: &Store) -> Result<(), StoreError> {
        let is_due = |due: Option<Timestamp>| due.is_some_and(|due| due <= store.now());
        let mut next = self.record.clone();
        let has_expired = is_due(next.expires());
        let will = if is_due(next.will_due()) { next.will.take() } else { None };
        let mut shared = Vec::new();
        if has_expired {
            shared.extend(
                next.subscriptions.iter().filter(|one| one.is_shared()).map(|one| one.filter.clone()),
            );
            // The record stays until its state is deleted, so that the reaper can complete an interrupted deletion.
            next = if next.has_state { Record { expiry_secs: 0, ..next } } else { Record::default() };
        }
        self.replace(store, next).await?;
        if let Some(will) = will {
            will.publish(store).await;
        }
        group::end_unused(store, shared).await;
        if has_expired && self.record.has_state {
            consumer::delete(store, &consumer::own_name(&self.record.id)).await?;
            self.purge_state(store, ">").await?;
            self.replace(store, Record::default()).await?;
        }
        Ok(())
    }

    pub(crate) async fn save(&mut self, store: &Store) -> Result<(), StoreError> {
        self.replace(store, self.record.clone()).await
    }

    async fn replace(&mut self, store: &Store, record: Record) -> Result<(), StoreError> {
        self.seq = store.write(self.conditional(self.subject.clone(), record.encode_to_vec())).await?;
        self.record = record;
        Ok(())
    }

    /// The write of a part of the session's state. An empty payload deletes that part.
    pub(crate) fn state_write(&self, part: &str, payload: Vec<u8>) -> Request {
        self.conditional(self.state_subject(part), payload)
    }

    fn conditional(&self, subject: String, payload: Vec<u8>) -> Request {
        let mut header = HeaderBuilder::new();
        header
            .push(MSG_ID, nuid::generate(22))
            .push_number("Nats-Expected-Last-Subject-Sequence", self.seq)
            .push("Nats-Expected-Last-Subject-Sequence-Subject", &self.subject);
        if payload.is_empty() {
            header.push(TTL, DELETION_TTL);
        }
        Request { subject: subject.into(), header: header.finish().into(), payload: Bytes::from(payload) }
    }

    /// The unacknowledged deliveries, and the QoS 2 messages that await their PUBREL by packet id.
    pub(crate) async fn load_state(
        &self,
        store: &Store,
    ) -> Result<(SavedWindow, BTreeMap<u16, Message>), StoreError> {
        let (mut window, mut unreleased) = (SavedWindow::default(), BTreeMap::new());
        let (filter, mut next) = (self.state_subject("*"), Some(Seq(1)));
        while let Some(from) = next {
            let page = store.page(&SESSIONS, &filter, from).await?;
            next = page.next;
            for message in page.records.iter().filter(|one| !one.payload.is_empty()) {
                let subject = String::from_utf8_lossy(&message.subject);
                match subject.rsplit('.').next().and_then(|part| part.parse().ok()) {
                    Some(id) => drop(unreleased.insert(id, decode(&message.payload, &subject)?)),
                    None => window = decode(&message.payload, &subject)?,
                }
            }
        }
        Ok((window, unreleased))
    }

    async fn purge_state(&self, store: &Store, parts: &str) -> Result<(), StoreError> {
        let purge = PurgeRequest { filter: self.state_subject(parts), ..PurgeRequest::default() };
        store.call(call::stream_purge(SESSIONS.name, &purge)).await.map(drop)
    }

    fn state_subject(&self, part: &str) -> String {
        format!("{}state.{}.{part}", SESSIONS.prefix, self.record.id)
    }
}

/// What a client wants of its earlier session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Start {
    Clean,
    Resume,
}

/// What became of a connection that a record still names.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Owner {
    /// Its server has closed it and handled its will, but could not write the record.
    Ended,
    /// Its server is unreachable, or has left the will to the site that took over.
    Lost,
}

/// A subject token or consumer name for arbitrary text.
pub(crate) fn digest(text: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(text)[..16])
}

fn decode<T: prost::Message + Default>(payload: &[u8], subject: &str) -> Result<T, StoreError> {
    T::decode(payload)
        .map_err(|error| StoreError::unavailable(format_args!("corrupt message on {subject}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_will_is_due_after_its_delay_or_with_the_end_of_the_session() {
        let second = |secs| Timestamp(0).plus(Nanos::from_secs(secs));
        let due = |expiry_secs, delay_secs: Option<u32>| {
            let will = delay_secs.map(|delay_secs| Box::new(Will { delay_secs, ..Will::default() }));
            let mut record =
                Record { id: "S".into(), server: "A".into(), expiry_secs, will, ..Record::default() };
            assert_eq!(record.next_due(), None);
            record.disconnect(second(100));
            record.next_due()
        };

        assert_eq!(due(60, Some(5)), Some(second(105)));
        assert_eq!(due(3, Some(5)), Some(second(103)));
        assert_eq!(due(0, Some(5)), Some(second(0)));
        assert_eq!(due(NEVER_EXPIRES, None), None);
    }
}
