//! A snapshot of an account's topics, because the coordinator's state machine cannot wait for other servers.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_kafka_groups as groups;
use levee_protocol::api::site::Role;
use levee_protocol::ids::{AccountName, GroupId};
use levee_replica::log::Position;
use levee_runtime::clock;
use tokio::time::Instant;
use uuid::Uuid;

use crate::server::Server;
use crate::topics::{Positions, Topic, offset};

/// A partition that is unreachable for less may only be electing a leader, or beginning a new history.
const OFFLINE_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Catalog {
    /// An id that meta does not keep can be unknown while the first partition is unreachable.
    topics: BTreeMap<String, (Topic, Option<Uuid>)>,
    positions: Positions,
    /// The partitions without a position, except standbys.
    unreachable: BTreeMap<GroupId, Unreachable>,
    /// Of the directory, when the snapshot was taken.
    generation: u64,
    revision: u64,
    is_complete: bool,
}

struct Unreachable {
    since: Instant,
    /// When its stream was created in this site.
    created: i64,
}

impl Catalog {
    pub(super) async fn refresh(&mut self, server: &Server, account: &AccountName) {
        self.generation = server.jetstream.server.directory().generation();
        let topics = server.topics(account);
        self.positions = server.positions(topics.iter().flat_map(Topic::groups).collect()).await;
        self.is_complete = topics.iter().all(|topic| self.knows(topic));
        self.unreachable = self.find_unreachable(server, &topics);
        let with_id = |topic: Topic| {
            let earlier = self
                .topics
                .get(&topic.name)
                .filter(|(earlier, _)| earlier.groups().next() == topic.groups().next());
            let id = topic.id(&self.positions).or_else(|| earlier?.1);
            (topic.name.clone(), (topic, id))
        };
        self.topics = topics.into_iter().map(with_id).collect();
        self.revision += 1;
    }

    fn find_unreachable(&self, server: &Server, topics: &[Topic]) -> BTreeMap<GroupId, Unreachable> {
        let missing =
            topics.iter().flat_map(Topic::groups).filter(|group| !self.positions.contains_key(group));
        let found = missing.filter_map(|group| {
            let created = server.jetstream.nodes.meta().read(|meta| {
                let stream = meta.stream_of_group(group)?;
                stream.config.standby_of().is_none().then_some(stream.created.0)
            })?;
            let since = self.unreachable.get(&group).map_or_else(clock::monotonic, |known| known.since);
            Some((group, Unreachable { since, created }))
        });
        found.collect()
    }

    /// Whether topics or their histories may have changed.
    pub(super) fn is_outdated(&self, server: &Server) -> bool {
        !self.is_complete || self.generation != server.jetstream.server.directory().generation()
    }

    fn knows(&self, topic: &Topic) -> bool {
        topic.groups().all(|group| self.positions.contains_key(&group))
    }

    pub(super) fn position(&self, topic: &str, partition: i32) -> Option<&Position> {
        let group = self.topics.get(topic)?.0.partitions.get(usize::try_from(partition).ok()?)?;
        self.positions.get(group.as_ref()?).map(|position| &**position)
    }
}

impl groups::Topics for Catalog {
    fn get(&self, name: &str) -> Option<groups::Topic> {
        let (topic, id) = self.topics.get(name)?;
        Some(groups::Topic { id: (*id)?, partitions: topic.partitions.len() as i32 })
    }

    fn names(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_known(&self, name: &str) -> bool {
        self.is_complete || self.topics.get(name).is_none_or(|(topic, _)| self.knows(topic))
    }

    fn creation_of_offline(&self, name: &str, partition: i32) -> Option<i64> {
        let found = self.unreachable.get(&self.topics.get(name)?.0.group(partition)?)?;
        (found.since.elapsed() >= OFFLINE_AFTER).then_some(found.created)
    }

    fn log(&self, name: &str, partition: i32) -> Option<groups::PartitionLog<'_>> {
        let Position { lineage, role, last, restored_to, .. } = self.position(name, partition)?;
        let standby_end = (*role == Role::Standby).then(|| offset(last.next()));
        Some(groups::PartitionLog { lineage, standby_end, restored_end: restored_to.cast_signed() })
    }
}
