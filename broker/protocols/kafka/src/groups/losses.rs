//! The records that retention removed before a group had committed them.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_kafka_groups::{CommittedOffset, GroupSummary, Topics as _};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_replica::log::LossCount;
use levee_reports::problemz::{Affected, Problem, readers};
use levee_runtime::metric_scope::{Family, MetricScope};

use super::catalog::Catalog;
use crate::topics::{seq, stream_name};

const REMOVED: Family = (
    "levee_kafka_group_unread_removed_total",
    "Records that retention removed before a Kafka group committed them",
);
/// The pairs of a group and a topic with losses, in one account. Further ones are not reported.
const READERS_MAX: usize = 1000;

/// What one coordinator has seen.
#[derive(Default)]
pub(super) struct Losses {
    /// By topic and partition, the last sequence at the previous check, and at the one before it.
    ends: BTreeMap<(String, i32), [u64; 2]>,
    /// By group and topic.
    readers: BTreeMap<(String, String), Reader>,
}

struct Reader {
    unread: LossCount,
    /// By partition, the sequence after the last loss.
    counted_to: BTreeMap<i32, u64>,
    metrics: Arc<MetricScope>,
}

impl Losses {
    /// Counts the new losses, and returns the problems. It is called every few seconds.
    pub(super) fn check(
        &mut self,
        account: &AccountName,
        groups: &[GroupSummary],
        catalog: &Catalog,
        now: Timestamp,
    ) -> Vec<Problem> {
        let before = std::mem::take(self);
        let mut known = before.readers;
        for (group, commit) in
            groups.iter().flat_map(|group| group.offsets.iter().map(move |one| (group, one)))
        {
            let CommittedOffset { topic, topic_id, partition, .. } = commit;
            if catalog.get(topic).is_none_or(|current| current.id != *topic_id) {
                continue;
            }
            let key = || (group.id.clone(), topic.clone());
            if !known.is_empty() {
                self.readers.extend(known.remove_entry(&key()));
            }
            let Some(position) = catalog.position(topic, *partition) else { continue };
            let log = (topic.clone(), *partition);
            let [previous_end, earlier_end] = before.ends.get(&log).copied().unwrap_or_default();
            self.ends.insert(log, [position.last.0, previous_end]);
            let Some(next) = next_seq(commit, catalog).filter(|next| *next < position.evicted.end) else {
                continue;
            };
            // Members commit what they have read only seconds later.
            let may_have_read = group.members > 0 && next > earlier_end;
            // An application that has moved to other topics leaves its commits behind.
            let has_left = !group.subscribed.is_empty() && !group.subscribed.contains(topic);
            let is_full =
                self.readers.len() + known.len() >= READERS_MAX && !self.readers.contains_key(&key());
            if may_have_read || has_left || is_full {
                continue;
            }
            let labels =
                [("account", account.as_str()), ("group", group.id.as_str()), ("topic", topic.as_str())];
            let reader = self.readers.entry(key()).or_insert_with(|| Reader {
                unread: LossCount::default(),
                counted_to: BTreeMap::new(),
                metrics: MetricScope::of(&labels),
            });
            let counted_to = reader.counted_to.entry(*partition).or_default();
            let count =
                position.evicted.end.saturating_sub(next.max(position.evicted.start).max(*counted_to));
            *counted_to = position.evicted.end.max(*counted_to);
            reader.unread.add(count, now);
            reader.metrics.counter(REMOVED, &[]).increment(count);
        }
        self.problems(account, now)
    }

    fn problems(&self, account: &AccountName, now: Timestamp) -> Vec<Problem> {
        let mut by_topic = BTreeMap::<&str, readers::Counts>::new();
        for ((group, topic), reader) in self.readers.iter().filter(|(_, reader)| reader.unread.is_recent(now))
        {
            by_topic.entry(topic).or_default().push((reader.unread.count, format!("Kafka group {group}")));
        }
        let problems = by_topic.into_iter().filter_map(|(topic, counts)| {
            readers::unread_removed(&Affected::stream(account.as_str(), &stream_name(topic).ok()?), counts)
        });
        problems.collect()
    }
}

/// The sequence at which a commit resumes.
fn next_seq(commit: &CommittedOffset, catalog: &Catalog) -> Option<u64> {
    let log = catalog.log(&commit.topic, commit.partition)?;
    Some(seq(commit.read_in.resume_at(commit.offset, log))?.0)
}
