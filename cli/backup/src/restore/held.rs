//! A stream exceeds its size limits while a Kafka transaction holds messages back. No reader has got those, so a restore raises the
//! limits instead of evicting them. It adds them to the limits, so that new messages have as much room as with readers that are caught up.

use std::collections::BTreeMap;

use levee_protocol::api::{DiscardPolicy, StreamConfig};

use super::saved::Saved;
use crate::format::{self, StreamIndex};
use crate::{Error, Repository};

/// The limits that a stream needs to keep such messages. Each is 0 if the stream's own suffices.
#[derive(Clone, Copy, Default)]
pub(super) struct NeededLimits {
    max_msgs: i64,
    max_bytes: i64,
}

impl NeededLimits {
    /// The limits of `config` that are too low, with the values that they need.
    pub(super) fn unmet_by(self, config: &StreamConfig) -> Option<String> {
        let limits =
            [("max_msgs", config.max_msgs, self.max_msgs), ("max_bytes", config.max_bytes, self.max_bytes)];
        let unmet = limits.into_iter().filter(|(_, limit, needed)| (1..*needed).contains(limit));
        let texts: Vec<_> =
            unmet.map(|(name, limit, needed)| format!("{name} from {limit} to {needed}")).collect();
        (!texts.is_empty()).then(|| texts.join(" and "))
    }
}

impl Saved {
    /// Updates [`Self::needed`] if the committed messages of one of its cuts exceed its limits.
    pub(super) async fn note_held(
        &mut self,
        repository: &Repository,
        cut: &StreamIndex,
    ) -> Result<(), Error> {
        let (head, config, needed) = (&cut.head, &self.config, &mut self.needed);
        if head.transactions.is_none() || config.discard != DiscardPolicy::Old {
            return Ok(());
        }
        let open = head.uncommitted.clone().unwrap_or_default();
        let exceeds = |size: u64, limit: i64| (1..size.cast_signed()).contains(&limit);
        if exceeds(head.messages.saturating_sub(open.count()).min(self.messages), config.max_msgs) {
            needed.max_msgs = needed
                .max_msgs
                .max(config.max_msgs.saturating_add_unsigned(head.messages.min(self.messages)));
        }
        let mut bytes = head.bytes;
        for segment in &cut.segments {
            let own = format::within(&open, segment.first, segment.last);
            if own.is_empty() || !exceeds(bytes, config.max_bytes) {
                continue;
            }
            let batches = match repository.segment(segment).await {
                Ok((batches, _)) => batches,
                Err(error) if error.ends_command() => return Err(error),
                // Damage must fail only this stream, which it does when the segment is restored.
                Err(_) => continue,
            };
            for batch in &batches {
                let committed = batch.seqs.without(&own);
                let mut committed = format::sequences(&committed).peekable();
                for (seq, at) in format::sequences(&batch.seqs).zip(0..) {
                    if committed.next_if_eq(&seq).is_none() {
                        bytes = bytes.saturating_sub(batch.block.record(at).stored_bytes(config.storage));
                    }
                }
            }
        }
        if exceeds(bytes, config.max_bytes) {
            needed.max_bytes = needed.max_bytes.max(config.max_bytes.saturating_add_unsigned(head.bytes));
        }
        Ok(())
    }
}

/// Gives the streams the limits that they need. The partitions of a stream get the same ones. Each would reserve a higher
/// `max_bytes` in its account, so that limit is removed instead, unless the account requires one.
pub(super) fn raise_limits(
    streams: &mut BTreeMap<String, Saved>,
    requires_max_bytes: impl Fn(&Saved) -> bool,
) {
    let mut by_stream = BTreeMap::<String, NeededLimits>::new();
    for Saved { config, needed, .. } in streams.values() {
        let all = by_stream.entry(config.whole_name().to_owned()).or_default();
        all.max_msgs = all.max_msgs.max(needed.max_msgs);
        all.max_bytes = all.max_bytes.max(needed.max_bytes);
    }
    for saved in streams.values_mut() {
        let (all, is_required) = (by_stream[saved.config.whole_name()], requires_max_bytes(saved));
        let config = &mut saved.config;
        let mut changes = Vec::new();
        if !is_required && (1..all.max_bytes).contains(&config.max_bytes) {
            changes.push(format!("removes its max_bytes of {}", config.max_bytes));
            config.max_bytes = -1;
        }
        changes.extend(all.unmet_by(config).map(|limits| format!("raises its {limits}")));
        let raised = |limit: i64, needed: i64| if limit > 0 { limit.max(needed) } else { limit };
        config.max_msgs = raised(config.max_msgs, all.max_msgs);
        config.max_bytes = raised(config.max_bytes, all.max_bytes);
        saved.raised_for_held = (!changes.is_empty()).then(|| changes.join(" and "));
    }
}
