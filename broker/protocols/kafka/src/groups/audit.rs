//! What the audit log records of groups: positions that an admin client sets or deletes, and deleted groups.
//!
//! A consumer that assigns its own partitions commits with the same request as an admin client, and no field tells them apart. So every
//! such commit is recorded, except those of a steady reader: a connection that keeps advancing the position that it has set itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse};
use levee_kafka_groups::{Request, Response};
use levee_kafka_wire::names::stream_of_topic;
use levee_kafka_wire::report::group_reset;
use levee_kafka_wire::request::Header;
use levee_meta::audit;
use levee_protocol::api::audit::{Actor, Change};
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::driver::Call;
use crate::user::User;

/// A commit after a longer pause does not continue the previous one.
const COMMIT_PAUSE_MAX: Duration = Duration::from_secs(600);
/// A connection that has advanced a partition's position so often in a row is taken for its reader.
const RECORDED_ADVANCES: u8 = 5;
/// Of one connection. Its commits in further partitions are all recorded.
const PARTITIONS_MAX: usize = 10_000;

/// By topic and partition.
pub(super) type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;

/// The last commits of a connection that is no member of the group.
#[derive(Default)]
pub(crate) struct LastCommit(Mutex<Positions>);

#[derive(Default)]
struct Positions {
    group: String,
    partitions: BTreeMap<(String, i32), Position>,
}

struct Position {
    offset: i64,
    at: Instant,
    advances: u8,
}

impl LastCommit {
    /// Makes the next commit count as the first.
    pub(super) fn forget(&self) {
        self.0.lock().partitions.clear();
    }

    /// Notes a commit. Returns the previous offsets of the partitions in which it repeats them, or reads on steadily.
    fn note(&self, group: &str, offsets: &Offsets) -> Offsets {
        let (now, mut last, mut continued) = (clock::monotonic(), self.0.lock(), Offsets::new());
        if last.group != group {
            *last = Positions { group: group.to_owned(), ..Positions::default() };
        }
        for (topic, partitions) in offsets.iter().filter(|(topic, _)| stream_of_topic(topic).is_some()) {
            for (&index, &offset) in partitions {
                let key = (topic.clone(), index);
                let before = last.partitions.remove(&key);
                let mut advances = 1;
                if let Some(before) =
                    before.filter(|one| one.offset <= offset && now - one.at <= COMMIT_PAUSE_MAX)
                {
                    advances = before.advances.saturating_add(u8::from(offset > before.offset));
                    if offset == before.offset || advances > RECORDED_ADVANCES {
                        continued.entry(topic.clone()).or_default().insert(index, before.offset);
                    }
                }
                if last.partitions.len() < PARTITIONS_MAX {
                    last.partitions.insert(key, Position { offset, at: now, advances });
                }
            }
        }
        continued
    }
}

/// The record of a request that is about to be handled. The field names travel between servers.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Intent {
    actor: Actor,
    group: String,
    offsets: Offsets,
    /// A partition gets no record if the group still has this offset, which the same connection has committed.
    continued: Offsets,
}

/// Gets the coordinator's response to a client's request, and records what that has changed.
pub(super) async fn ask(
    queue: &mpsc::Sender<Call>,
    user: &Arc<User>,
    header: &Header,
    request: Request,
    intent: Option<Intent>,
) -> Option<Response> {
    let groups = match (&request, &intent) {
        (Request::DeleteGroups(delete), _) => delete.groups_names.iter().map(|id| id.to_string()).collect(),
        (Request::OffsetCommit(_), Some(intent)) => vec![intent.group.clone()],
        _ => Vec::new(),
    };
    let call = |respond| Call::Client { user: Arc::clone(user), header: header.clone(), request, respond };
    let Some(intent) = intent else { return super::ask(queue, call).await };
    // The queue keeps their order, and the commit does not wait for another round of the coordinator.
    let stored = super::ask(queue, |respond| Call::Offsets(groups, respond));
    let (stored, response) = join(stored, super::ask(queue, call)).await;
    match &response {
        Some(response) => intent.conclude(user, &stored.unwrap_or_default(), response),
        None => user.last_commit.forget(),
    }
    response
}

impl Intent {
    /// `None` for reads and the requests of members.
    pub(super) fn of(user: &User, request: &Request) -> Option<Self> {
        let (group, offsets, continued) = match request {
            Request::OffsetCommit(commit) if commit.generation_id_or_member_epoch < 0 => {
                let (group, offsets) = (commit.group_id.to_string(), offsets_set_by(commit));
                let continued = user.last_commit.note(&group, &offsets);
                (group, offsets, continued)
            }
            Request::OffsetDelete(delete) => (delete.group_id.to_string(), Offsets::new(), Offsets::new()),
            Request::DeleteGroups(_) => Default::default(),
            _ => return None,
        };
        let actor = audit::actor(&user.server.jetstream.server, &user.client);
        Some(Self { actor, group, offsets, continued })
    }

    /// Records the parts of the request that have succeeded. `stored` has the offsets of its groups before it.
    fn conclude(mut self, user: &User, stored: &BTreeMap<String, Offsets>, response: &Response) {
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
                    let offset_in =
                        |all: &Offsets, index: &i32| all.get(topic.name.as_str())?.get(index).copied();
                    offsets.retain(|index, _| {
                        let before = stored.get(&self.group).and_then(|stored| offset_in(stored, index));
                        before.is_none() || before != offset_in(&self.continued, index)
                    });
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
                    let name = deleted.group_id.to_string();
                    let topics = stored.get(&name).into_iter().flat_map(Offsets::keys);
                    let mut streams: Vec<String> =
                        topics.filter_map(|topic| stream_of_topic(topic)).collect();
                    if streams.is_empty() {
                        streams.push(String::new());
                    }
                    for stream in streams {
                        record(Change { name: name.clone(), ..Change::new("group.delete", &stream) });
                    }
                }
            }
            _ => {}
        }
    }
}

fn offsets_set_by(commit: &OffsetCommitRequest) -> Offsets {
    let mut offsets = Offsets::new();
    for topic in &commit.topics {
        let set = topic.partitions.iter().map(|one| (one.partition_index, one.committed_offset));
        offsets.entry(topic.name.to_string()).or_default().extend(set);
    }
    offsets
}
