//! What the audit log records of groups: positions that an admin client sets or deletes, and deleted groups.
//!
//! A consumer that assigns its own partitions commits with the same request as an admin client. It differs in that it names the leader
//! epoch of what it has read or, with an older library, keeps moving forward on one connection.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse};
use levee_kafka_groups::{Request, Response};
use levee_kafka_wire::names::stream_of_topic;
use levee_kafka_wire::report::group_reset;
use levee_meta::audit;
use levee_protocol::api::audit::{Actor, Change};
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::user::User;

/// A commit after a longer pause does not continue the previous one.
const COMMIT_PAUSE_MAX: Duration = Duration::from_secs(600);

/// By topic and partition.
type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;

/// The last commit of a connection that is no member of the group.
#[derive(Default)]
pub(crate) struct LastCommit(Mutex<Option<(Instant, String, Offsets)>>);

impl LastCommit {
    /// Makes the next commit count as the first.
    pub(super) fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Notes a commit, and returns whether it continues the last one.
    fn is_continued_by(&self, group: &str, offsets: &Offsets) -> bool {
        let now = clock::monotonic();
        let last = self.0.lock().replace((now, group.to_owned(), offsets.clone()));
        last.is_some_and(|(at, last_group, last)| {
            let moves_back = |(topic, partitions): (&String, &BTreeMap<i32, i64>)| {
                let before = |index| last.get(topic).and_then(|partitions| partitions.get(index));
                partitions.iter().any(|(index, offset)| before(index).is_some_and(|before| offset < before))
            };
            last_group == group && now - at <= COMMIT_PAUSE_MAX && !offsets.iter().any(moves_back)
        })
    }
}

/// The record of a request that is about to be handled. The field names travel between servers.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Intent {
    actor: Actor,
    group: String,
    offsets: Offsets,
}

impl Intent {
    /// `None` for reads and the requests of consumers.
    pub(super) fn of(user: &User, request: &Request) -> Option<Self> {
        let (group, offsets) = match request {
            Request::OffsetCommit(commit) if commit.generation_id_or_member_epoch < 0 => {
                let (group, offsets) = (commit.group_id.to_string(), offsets_set_by(commit)?);
                (!user.last_commit.is_continued_by(&group, &offsets)).then_some((group, offsets))?
            }
            Request::OffsetDelete(delete) => (delete.group_id.to_string(), Offsets::new()),
            Request::DeleteGroups(_) => Default::default(),
            _ => return None,
        };
        Some(Self { actor: audit::actor(&user.server.jetstream.server, &user.client), group, offsets })
    }

    /// Records the parts of the request that have succeeded.
    pub(super) fn conclude(mut self, user: &User, response: &Response) {
        let has_stored = |response: &OffsetCommitResponse| {
            response.topics.iter().flat_map(|topic| &topic.partitions).any(|one| one.error_code == 0)
        };
        // The client's retry is no continuation.
        if matches!(response, Response::OffsetCommit(response) if !has_stored(response)) {
            user.last_commit.forget();
        }
        let record = |change| {
            audit::record_later(
                &user.server.jetstream.server,
                &user.account.name,
                self.actor.clone(),
                change,
            );
        };
        match response {
            Response::OffsetCommit(response) => {
                for topic in &response.topics {
                    let mut offsets = self.offsets.remove(topic.name.as_str()).unwrap_or_default();
                    for refused in topic.partitions.iter().filter(|partition| partition.error_code != 0) {
                        offsets.remove(&refused.partition_index);
                    }
                    if !offsets.is_empty() {
                        record(group_reset(&self.group, &topic.name, &offsets));
                    }
                }
            }
            Response::OffsetDelete(response) => {
                for topic in &response.topics {
                    let deleted = topic.partitions.iter().filter(|partition| partition.error_code == 0);
                    let indexes: Vec<i32> = deleted.map(|partition| partition.partition_index).collect();
                    if !indexes.is_empty() {
                        let stream = stream_of_topic(&topic.name).unwrap_or_default();
                        let (name, detail) = (self.group.clone(), format!("partitions={indexes:?}"));
                        record(Change { name, detail, ..Change::new("group.delete_offsets", &stream) });
                    }
                }
            }
            Response::DeleteGroups(response) => {
                for deleted in response.results.iter().filter(|result| result.error_code == 0) {
                    record(Change { name: deleted.group_id.to_string(), ..Change::new("group.delete", "") });
                }
            }
            _ => {}
        }
    }
}

/// The offsets of a commit, unless it names the leader epoch of a record that was read.
fn offsets_set_by(commit: &OffsetCommitRequest) -> Option<Offsets> {
    let mut offsets = Offsets::new();
    for topic in &commit.topics {
        if topic.partitions.iter().any(|partition| partition.committed_leader_epoch >= 0) {
            return None;
        }
        let set = topic.partitions.iter().map(|one| (one.partition_index, one.committed_offset));
        offsets.entry(topic.name.to_string()).or_default().extend(set);
    }
    Some(offsets)
}
