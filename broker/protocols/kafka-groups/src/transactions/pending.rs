//! The offsets that wait for a transaction's commit. As in Kafka, the offset that was sent last wins, whenever it takes effect.

use std::collections::BTreeSet;
use std::mem::take;

use super::Transactions;
use crate::Response;
use crate::context::Context;
use crate::records::OffsetRecord;
use crate::registry::Registry;

impl Transactions {
    /// The partitions for which a transaction may still commit an offset of the group.
    pub(crate) fn unstable_offsets(&self, group: &str) -> BTreeSet<(&str, i32)> {
        let offsets = self.names_with_offsets(group).flat_map(|name| &self.records[name].offsets);
        let own = offsets.filter(|pending| pending.group == group);
        own.map(|pending| (pending.topic.as_str(), pending.partition)).collect()
    }

    pub(crate) fn has_offsets(&self, group: &str) -> bool {
        self.pending.contains_key(group)
    }

    /// Drops the pending offsets of the partitions that an OffsetCommit or OffsetDelete has changed, according to its response.
    pub(crate) fn drop_replaced(&mut self, cx: &Context, group: &str, response: &Response) {
        if !self.has_offsets(group) {
            return;
        }
        let mut changed = BTreeSet::new();
        if let Response::OffsetCommit(response) = response {
            for topic in &response.topics {
                let done = topic.partitions.iter().filter(|one| one.error_code == 0);
                changed.extend(done.map(|one| (topic.name.as_str(), one.partition_index)));
            }
        } else if let Response::OffsetDelete(response) = response {
            for topic in &response.topics {
                let done = topic.partitions.iter().filter(|one| one.error_code == 0);
                changed.extend(done.map(|one| (topic.name.as_str(), one.partition_index)));
            }
        }
        self.drop_offsets(cx, group, |pending| {
            changed.contains(&(pending.topic.as_str(), pending.partition))
        });
    }

    /// Stores the offsets of the commits that stop waiting for their partitions now. After the acknowledgment, a consumer that does
    /// not ask for stable offsets would otherwise process the same input again.
    pub(super) fn store_overdue_offsets(&mut self, registry: &mut Registry) {
        let overdue = self.waiting.iter().filter(|(name, all)| {
            all.iter().any(|waiting| waiting.deadline_ms <= registry.cx.now_ms)
                && !self.records[*name].offsets.is_empty()
        });
        let names: Vec<String> = overdue.map(|(name, _)| name.clone()).collect();
        for name in &names {
            let mut offsets = Vec::new();
            self.update(&registry.cx, name, |record| offsets = take(&mut record.offsets));
            self.store_offsets(registry, offsets);
        }
    }

    /// Stores the offsets of a transaction that has committed, and drops the pending ones that were sent before them.
    pub(super) fn store_offsets(&mut self, registry: &mut Registry, committed: Vec<OffsetRecord>) {
        for of_group in committed.chunk_by(|a, b| a.group == b.group) {
            self.drop_offsets(&registry.cx, &of_group[0].group, |pending| {
                sent_at_ms(of_group, pending) > Some(pending.offset.committed_at_ms)
            });
        }
        for offset in committed {
            registry.update(&offset.group.clone(), |group, cx| group.store_offset(cx, offset));
        }
    }

    /// Gives a new offset a later time than the pending ones of its partition have, even if the clock has not advanced.
    pub(super) fn order_last(&self, new: &mut OffsetRecord) {
        let times = self
            .names_with_offsets(&new.group)
            .filter_map(|name| sent_at_ms(&self.records[name].offsets, new));
        let latest_ms = times.max().unwrap_or(i64::MIN);
        new.offset.committed_at_ms = new.offset.committed_at_ms.max(latest_ms.saturating_add(1));
    }

    pub(crate) fn drop_offsets(
        &mut self,
        cx: &Context,
        group: &str,
        selects: impl Fn(&OffsetRecord) -> bool,
    ) {
        let is_dropped = |pending: &OffsetRecord| pending.group == group && selects(pending);
        let affected =
            self.names_with_offsets(group).filter(|name| self.records[*name].offsets.iter().any(is_dropped));
        let names: Vec<String> = affected.cloned().collect();
        for name in &names {
            self.update(cx, name, |record| record.offsets.retain(|pending| !is_dropped(pending)));
        }
    }

    fn names_with_offsets<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a String> + use<'a> {
        self.pending.get(group).into_iter().flatten()
    }
}

/// The time of a transaction's offset for the same group and partition as `other`.
fn sent_at_ms(offsets: &[OffsetRecord], other: &OffsetRecord) -> Option<i64> {
    let at = offsets.binary_search_by_key(&other.key(), OffsetRecord::key).ok()?;
    Some(offsets[at].offset.committed_at_ms)
}
