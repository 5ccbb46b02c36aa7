//! Fetch sessions (KIP-227), in which requests and responses have only the partitions that changed.
//!
//! A session belongs to its connection, unlike on Kafka. Clients start a new one after they reconnect, or are told to.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use kafka_protocol::messages::FetchRequest;
use levee_kafka_wire::response::fetch::{Bounds, TOPIC_IDS_SINCE, TopicKey};
use tokio::sync::OwnedSemaphorePermit;
use uuid::Uuid;

use crate::error::Code;
use crate::server::Account;
use crate::topics::Isolation;

/// The epochs of a full fetch. Both end the previous session.
const WITHOUT_SESSION: i32 = -1;
const NEW_SESSION: i32 = 0;
/// A client with more partitions gets no session, and sends full fetches.
const PARTITIONS_MAX: u32 = 10_000;

#[derive(Clone, Eq, Hash, PartialEq)]
pub(super) struct Key {
    pub(super) topic: TopicKey,
    pub(super) partition: i32,
}

/// What a client wants of a partition.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(super) struct Asked {
    pub(super) offset: i64,
    pub(super) leader_epoch: i32,
    pub(super) bytes_max: i32,
    pub(super) isolation: Isolation,
}

impl Asked {
    /// Whether the client has read all that it may.
    pub(super) fn is_at_end(self, bounds: Bounds) -> bool {
        self.offset == if self.isolation == Isolation::ReadCommitted { bounds.stable } else { bounds.end }
    }
}

/// The partitions of a fetch. It lasts for only that request, unless it has an id.
#[derive(Default)]
pub(super) struct Session {
    /// With its share of the account's budget.
    id: Option<(i32, OwnedSemaphorePermit)>,
    /// Of the last request.
    epoch: i32,
    has_topic_ids: bool,
    partitions: HashMap<Key, Partition>,
    /// In the order of reading. Every other partition is idle, and has a watch.
    due: VecDeque<Key>,
}

#[derive(Default)]
struct Partition {
    asked: Asked,
    is_due: bool,
    /// Its index among the rows of the running fetch.
    row: Option<usize>,
    /// What the client was last told.
    reported: Option<Bounds>,
}

impl Session {
    /// Starts a session or continues the previous one. After an error the client sends a full fetch.
    pub(super) fn of_request(
        previous: Option<Self>,
        account: &Account,
        version: i16,
        request: &FetchRequest,
    ) -> Result<Self, Code> {
        let has_topic_ids = version >= TOPIC_IDS_SINCE;
        let mut session =
            match (request.session_epoch, previous.filter(|_| request.session_epoch > NEW_SESSION)) {
                (WITHOUT_SESSION | NEW_SESSION, _) => Self { has_topic_ids, ..Self::default() },
                (epoch, Some(previous)) if previous.id() == Some(request.session_id) => {
                    if epoch != previous.epoch.checked_add(1).unwrap_or(1) {
                        return Err(Code::InvalidFetchSessionEpoch);
                    }
                    if has_topic_ids != previous.has_topic_ids {
                        return Err(Code::FetchSessionTopicIdError);
                    }
                    Self { epoch, ..previous }
                }
                _ => return Err(Code::FetchSessionIdNotFound),
            };
        session.update(request);
        if request.session_epoch != WITHOUT_SESSION {
            session.reserve(account);
        }
        let is_evicted = session.id.is_none() && !session.is_new() && !session.is_empty();
        if is_evicted { Err(Code::FetchSessionIdNotFound) } else { Ok(session) }
    }

    pub(super) fn id(&self) -> Option<i32> {
        self.id.as_ref().map(|(id, _)| *id)
    }

    /// Whether its last request was a full fetch.
    pub(super) fn is_new(&self) -> bool {
        self.epoch == NEW_SESSION
    }

    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Ignores a partition that is not in the session.
    pub(super) fn mark_due(&mut self, key: Key) {
        if let Some(partition) = self.partitions.get_mut(&key).filter(|partition| !partition.is_due) {
            partition.is_due = true;
            self.due.push_back(key);
        }
    }

    pub(super) fn mark_all_due(&mut self) {
        for (key, partition) in self.partitions.iter_mut().filter(|(_, partition)| !partition.is_due) {
            partition.is_due = true;
            self.due.push_back(key.clone());
        }
    }

    /// Starts reading at a random partition.
    pub(super) fn rotate(&mut self) {
        self.due.rotate_left(rand::random_range(0..self.due.len().max(1)));
    }

    /// The next partition to read, with its row. That is `next_row` if this fetch has not read it yet.
    pub(super) fn next_due(&mut self, next_row: usize) -> Option<(Key, Asked, usize)> {
        let key = self.due.pop_front()?;
        let partition = self.partitions.get_mut(&key).expect("a forgotten partition is not due");
        partition.is_due = false;
        Some((key, partition.asked, *partition.row.get_or_insert(next_row)))
    }

    /// Ends a partition's row, with `None` for an error. Returns whether the client must be told.
    pub(super) fn report(&mut self, key: &Key, bounds: Option<Bounds>) -> bool {
        let partition = self.partitions.get_mut(key).expect("only a request removes partitions");
        partition.row = None;
        std::mem::replace(&mut partition.reported, bounds) != bounds || bounds.is_none()
    }

    fn update(&mut self, request: &FetchRequest) {
        let has_topic_ids = self.has_topic_ids;
        // A name is copied, so that the session does not retain the frame.
        let topic_key = |name: &str, id: Uuid| {
            if has_topic_ids { TopicKey::Id(id.as_u128()) } else { TopicKey::Name(name.into()) }
        };
        if self.is_new() {
            self.partitions.reserve(request.topics.iter().map(|topic| topic.partitions.len()).sum());
        }
        for wanted in &request.topics {
            let topic = topic_key(&wanted.topic, wanted.topic_id);
            for asked in &wanted.partitions {
                let key = Key { topic: topic.clone(), partition: asked.partition };
                let partition = self.partitions.entry(key.clone()).or_default();
                partition.asked = Asked {
                    offset: asked.fetch_offset,
                    leader_epoch: asked.current_leader_epoch,
                    bytes_max: asked.partition_max_bytes,
                    isolation: Isolation::of(request.isolation_level),
                };
                if !std::mem::replace(&mut partition.is_due, true) {
                    self.due.push_back(key);
                }
            }
        }
        if self.is_new() || request.forgotten_topics_data.is_empty() {
            return;
        }
        for forgotten in &request.forgotten_topics_data {
            let topic = topic_key(&forgotten.topic, forgotten.topic_id);
            for &partition in &forgotten.partitions {
                self.partitions.remove(&Key { topic: topic.clone(), partition });
            }
        }
        self.due.retain(|key| self.partitions.contains_key(key));
        // The budget counts only the partitions that are left.
        self.partitions.shrink_to(2 * self.partitions.len());
        self.due.shrink_to(2 * self.partitions.len());
    }

    /// Gives it an id, or takes that away if it is empty or exceeds a limit.
    fn reserve(&mut self, account: &Account) {
        let id = self.id.take().map_or_else(|| rand::random_range(1..=i32::MAX), |(id, _)| id);
        let count =
            u32::try_from(self.partitions.len()).ok().filter(|count| (1..=PARTITIONS_MAX).contains(count));
        let permit =
            count.and_then(|count| Arc::clone(&account.session_budget).try_acquire_many_owned(count).ok());
        self.id = permit.map(|permit| (id, permit));
    }
}
