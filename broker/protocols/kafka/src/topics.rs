//! Topics as streams: their partitions, ids, offsets and leader epochs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use levee_kafka_groups::{end_of_epoch, leader_epoch};
use levee_kafka_wire::names::{stream_of_topic, topic_of_stream};
use levee_protocol::api::StreamConfig;
use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_replica::log::{Log, Position};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use uuid::Uuid;

use crate::error::{Code, Refusal};
use crate::server::Server;
use crate::user::User;

pub(crate) struct Topic {
    pub(crate) name: String,
    /// The name of its stream, without a partition's suffix.
    pub(crate) stream: String,
    pub(crate) partitions: Vec<Option<GroupId>>,
    /// What its id derives from, if meta keeps that.
    born: Option<i64>,
}

pub(crate) type Positions = BTreeMap<GroupId, Arc<Position>>;

/// The last position of each partition, with the stream's revision at the time. It stands in while a partition has no leader.
#[derive(Default)]
pub(crate) struct KnownPositions(Mutex<BTreeMap<GroupId, (u64, Arc<Position>)>>);

/// An account's topics by id, as of the last [`IdLookup`] that missed.
#[derive(Default)]
pub(crate) struct KnownIds(Mutex<BTreeMap<Uuid, Arc<Topic>>>);

/// Finds the topics of one request by their ids. An id is a hash, so a miss lists all topics, once at most.
#[derive(Default)]
pub(crate) struct IdLookup {
    has_listed: bool,
}

/// A partition that this server leads, and a client may read.
pub(crate) struct Readable {
    pub(crate) log: Log,
    pub(crate) position: Position,
}

/// Whether a client reads the records of open transactions. None reads those of aborted ones.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(crate) enum Isolation {
    #[default]
    ReadUncommitted,
    ReadCommitted,
}

impl Isolation {
    pub(crate) fn of(level: i8) -> Self {
        if level == 0 { Self::ReadUncommitted } else { Self::ReadCommitted }
    }

    /// The last sequence that the client may read.
    pub(crate) fn last(self, position: &Position) -> Seq {
        match self {
            Self::ReadUncommitted => position.last,
            Self::ReadCommitted => position.stable(),
        }
    }
}

impl Topic {
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.partitions.iter().flatten().copied()
    }

    pub(crate) fn group(&self, partition: i32) -> Option<GroupId> {
        *self.partitions.get(usize::try_from(partition).ok()?)?
    }

    /// The same in every site, and another for a topic that is created again.
    pub(crate) fn id(&self, positions: &Positions) -> Option<Uuid> {
        let born = self.born.or_else(|| Some(positions.get(&self.groups().next()?)?.lineage.born))?;
        Some(topic_id(&self.name, born))
    }
}

impl IdLookup {
    pub(crate) async fn find(&mut self, user: &User, id: Uuid, partition: i32) -> Result<Arc<Topic>, Code> {
        let (server, account) = (&user.server, &user.account);
        let known = || {
            let topic = account.topic_ids.0.lock().get(&id).cloned();
            topic.filter(|topic| {
                let group = user.group(&topic.stream, partition);
                group.is_some() && group == topic.group(partition)
            })
        };
        if let Some(topic) = known() {
            return Ok(topic);
        }
        if !std::mem::replace(&mut self.has_listed, true) {
            let mut by_id = BTreeMap::new();
            for (id, topic) in server.with_ids(server.topics(&account.name)).await {
                let (ids, topic) =
                    (id.map_or_else(|| server.possible_ids(&topic), |id| vec![id]), Arc::new(topic));
                by_id.extend(ids.into_iter().map(|id| (id, Arc::clone(&topic))));
            }
            *account.topic_ids.0.lock() = by_id;
        }
        account.topic_ids.0.lock().get(&id).cloned().ok_or(Code::UnknownTopicId)
    }
}

/// The id of a topic whose first partition has a lineage that began at this time.
pub(crate) fn topic_id(name: &str, born: i64) -> Uuid {
    let hash = digest(&SHA256, format!("{name} {born}").as_bytes());
    Uuid::from_bytes(*hash.as_ref().first_chunk().expect("a SHA-256 has 32 bytes"))
}

impl Server {
    pub(crate) fn topic(&self, account: &AccountName, name: &str) -> Result<Topic, Refusal> {
        let (stream, directory) = (stream_name(name)?, self.jetstream.server.directory());
        let partitions = match directory.partitions(account, &stream) {
            Some(partitions) => partitions.groups.clone(),
            None => vec![Some(directory.group(account, &stream).ok_or(Code::UnknownTopicOrPartition)?)],
        };
        let born =
            self.jetstream.nodes.meta().read(|meta| meta.partitioned(account, &stream)?.config.topic_born());
        Ok(Topic { name: name.to_owned(), stream, partitions, born })
    }

    pub(crate) fn group(&self, account: &AccountName, stream: &str, partition: i32) -> Option<GroupId> {
        let directory = self.jetstream.server.directory();
        match directory.partitions(account, stream) {
            Some(all) => *all.groups.get(usize::try_from(partition).ok()?)?,
            None => directory.group(account, stream).filter(|_| partition == 0),
        }
    }

    pub(crate) fn topics(&self, account: &AccountName) -> Vec<Topic> {
        let names: BTreeSet<String> = self.jetstream.nodes.meta().read(|meta| {
            let streams = meta
                .streams(account)
                .map(|one| meta.partitioned_of(one).map_or(one.config.name.as_str(), |whole| whole.name()));
            streams.filter_map(topic_of_stream).collect()
        });
        names.iter().filter_map(|name| self.topic(account, name).ok()).collect()
    }

    /// A topic's id is unknown if meta does not keep it and its first partition has not been reached.
    pub(crate) async fn with_ids(&self, topics: Vec<Topic>) -> Vec<(Option<Uuid>, Topic)> {
        let positions =
            self.positions(topics.iter().filter_map(|topic| topic.groups().next()).collect()).await;
        topics.into_iter().map(|topic| (topic.id(&positions), topic)).collect()
    }

    /// The ids that other servers may have given out for a topic whose first partition is unreachable. Its lineage began when it
    /// was created here, or with those of the partitions that were created with it in another site. No client has any of the
    /// wrong ids, so they do no harm in a lookup.
    fn possible_ids(&self, topic: &Topic) -> Vec<Uuid> {
        let first = topic.groups().next();
        let created = self.jetstream.nodes.meta().read(|meta| Some(meta.stream_of_group(first?)?.created.0));
        let led = topic.groups().filter_map(|group| Log::open(&self.jetstream.host, group)?.position());
        let times: BTreeSet<i64> = led.map(|position| position.lineage.born).chain(created).collect();
        times.into_iter().map(|born| topic_id(&topic.name, born)).collect()
    }

    /// The configuration of a topic's stream, as an update takes it.
    pub(crate) fn config(&self, topic: &Topic) -> Result<StreamConfig, Refusal> {
        let config = self.jetstream.nodes.meta().read(|meta| {
            let first = topic.groups().find_map(|group| meta.stream_of_group(group))?;
            Some(meta.partitioned_of(first).map_or(&first.config, |whole| &whole.config).clone())
        });
        Ok(config.ok_or(Code::UnknownTopicOrPartition)?)
    }

    pub(crate) async fn positions(&self, groups: Vec<GroupId>) -> Positions {
        let revisions: Vec<(GroupId, u64)> = self.jetstream.nodes.meta().read(|meta| {
            groups.iter().filter_map(|group| Some((*group, meta.stream_of_group(*group)?.revision))).collect()
        });
        let mut fresh = levee_replica::log::positions(&self.jetstream.host, &groups).await;
        let mut known = self.positions.0.lock();
        let positions = revisions.into_iter().filter_map(|(group, revision)| {
            known.extend(fresh.remove(&group).map(|position| (group, (revision, Arc::new(position)))));
            known
                .get(&group)
                .filter(|(as_of, _)| *as_of == revision)
                .map(|(_, position)| (group, Arc::clone(position)))
        });
        positions.collect()
    }

    pub(crate) fn evict_deleted_positions(&self) {
        self.positions.0.lock().retain(|group, _| !self.jetstream.server.directory().is_gone(*group));
    }
}

impl User {
    /// The log of a partition that this server leads.
    pub(crate) fn log(&self, stream: &str, partition: i32) -> Result<Log, Refusal> {
        let group = self.group(stream, partition).ok_or(Code::UnknownTopicOrPartition)?;
        Ok(Log::open(&self.server.jetstream.host, group).ok_or(Code::NotLeaderOrFollower)?)
    }

    fn group(&self, stream: &str, partition: i32) -> Option<GroupId> {
        self.server.group(&self.account.name, stream, partition)
    }

    /// `known_epoch` is the leader epoch in the client's metadata, or negative.
    pub(crate) fn readable(
        &self,
        topic: &str,
        partition: i32,
        known_epoch: i32,
    ) -> Result<Readable, Refusal> {
        let stream = stream_name(topic)?;
        self.require_fetch(&stream)?;
        let log = self.log(&stream, partition)?;
        let position = log
            .position()
            .filter(|position| is_served(&log.stream().config, position.role))
            .ok_or(Code::NotLeaderOrFollower)?;
        match leader_epoch(position.lineage.epoch()) {
            epoch if known_epoch > epoch => Err(Code::UnknownLeaderEpoch.into()),
            epoch if (0..epoch).contains(&known_epoch) => Err(Code::FencedLeaderEpoch.into()),
            _ => Ok(Readable { log, position }),
        }
    }
}

/// A fenced stream has no leader for Kafka clients, and neither has one that a restore or a migration is filling.
pub(crate) fn is_served(config: &StreamConfig, role: Role) -> bool {
    role != Role::Fenced && config.standby_of() != Some(IMPORT_SITE)
}

pub(crate) fn stream_name(topic: &str) -> Result<String, Refusal> {
    stream_of_topic(topic).ok_or_else(|| {
        Refusal::new(
            Code::InvalidTopicException,
            "a topic's name has 1 to 249 of the characters a-z A-Z 0-9 . _ -",
        )
    })
}

/// A subject that a filter matches.
pub(crate) fn default_subject(filter: &str) -> String {
    filter
        .split('.')
        .map(|token| if matches!(token, "*" | ">") { "_" } else { token })
        .collect::<Vec<_>>()
        .join(".")
}

pub(crate) fn offset(seq: Seq) -> i64 {
    seq.0.cast_signed() - 1
}

/// `None` for a negative offset.
pub(crate) fn seq(offset: i64) -> Option<Seq> {
    u64::try_from(offset).ok().map(|offset| Seq(offset + 1))
}
