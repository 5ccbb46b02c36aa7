//! Applies messages copied from other streams. A mirror keeps the messages of one origin with their sequences
//! and timestamps. A stream with sources merges several origins under its own sequences.
//!
//! The leader reads an origin and proposes the messages behind a claim, which states the origin sequence that
//! this stream must have reached. Replicas apply the block only if the claim holds. A block that is proposed
//! twice, or by a deposed leader, therefore has no effect, and a new leader resumes where the log ends.
//!
//! The first message that cannot be stored ends the block, so that later messages do not overtake it. The
//! leader then retries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use levee_protocol::api::stream_source::sourced;
use levee_protocol::api::{ApiError, PublishIntent, StreamConfig, StreamSource, Ttl};
use levee_protocol::command::{OriginClaim, Undecodable};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Lineage, RemovedId, SourcePosition};
use levee_protocol::history::{FORKS_MAX, History};
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::RunClaim;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use super::StreamMachine;
use super::earlier_positions::source_of;
use super::messages::{Messages, Removals};
use super::outcome::{Event, Outcome, PublishReply, Reply};
use super::publish::Admitted;
use super::reads::Reads;
use super::state::Settings;
use super::view::{MessageView, ReadFailed};
use crate::mirror::{Ancestry, terms};
use crate::old_rules::Rules;
use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::publish::counter;
use crate::stream::publish::dedup::MsgId;
use crate::stream::retention::limits::CapacityRequest;
use crate::stream::retention::purge::SEQ_MAX;

/// The flags of the claim record that precedes copied messages.
pub(crate) const ORIGIN_CLAIM: RecordFlags = RecordFlags::CLAIM.and(RecordFlags::COPIED);

/// The header that names the origin of a sourced message.
pub(crate) const SOURCE_HEADER: &str = "Nats-Stream-Source";

/// The most sources whose positions are retained after they are unconfigured, in case they are added again.
const FORMER_MAX: usize = 256;

/// The longest identity in a position that a client imports. Servers make them of eight bytes.
const IDENTITY_BYTES_MAX: usize = 255;

/// Precedes the witness in a row. No label begins with this byte, because it is not UTF-8.
const WITNESS_MARK: u8 = 0xff;
/// Likewise precedes [`Origin::unread_to`].
const UNREAD_MARK: u8 = 0xfe;

/// A stream's position in each of its sources. The mirrored origin has the empty key, and its position is the
/// stream's own last sequence. After mirroring ends, that entry records the last mirrored sequence.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    origins: BTreeMap<String, Origin>,
    dirty: BTreeSet<String>,
}

/// A stream's position in one source.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Origin {
    /// Which stream the origin is. Empty matches any, as when an archive did not record it.
    pub identity: String,
    /// The origin's history that `seq` refers to.
    pub ancestry: Ancestry,
    /// Orders the incarnations: the origin's creation time in nanoseconds, or one more than that of the incarnation before.
    pub created: i64,
    /// All messages up to this origin sequence were stored or permanently rejected.
    pub seq: u64,
    /// When the origin stored the newest of those messages, in nanoseconds; 0 if that is unknown. See
    /// [`witness`](crate::mirror::witness).
    pub witness: i64,
    /// Of a mirror: the last sequence that 0.7.0 has passed over in an origin that was created again, or 0. It only serves to report
    /// that, and neither a standby nor a backup gets it.
    pub unread_to: u64,
}

/// The stream state that decides whether a copied message is rejected. While it is unchanged, a retry of the
/// same message is rejected again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Occupancy {
    revision: u64,
    last: u64,
    count: u64,
}

impl Sources {
    pub(super) fn get(&self, key: &str) -> Option<&Origin> {
        self.origins.get(key)
    }

    /// The position in a source of the stream that has this configuration, lineage and messages.
    pub(super) fn position(
        &self,
        key: &str,
        config: Option<&StreamConfig>,
        lineage: Option<&Lineage>,
        messages: &Messages,
    ) -> Origin {
        let mut origin = self.origins.get(key).cloned().unwrap_or_default();
        if key.is_empty() && config.is_some_and(|config| config.mirror.is_some()) {
            origin.seq = messages.last;
            // As a standby, it has recorded the mirror that it followed, and was not sent that one's origin.
            if lineage.is_some_and(|own| own.identity == origin.identity) {
                origin = Origin { seq: origin.seq, ..Origin::default() };
            }
            // The row has none until the mirror has copied a message itself, and a restore does not know the time of a last
            // message that was removed.
            if messages.is_live(messages.last) {
                origin.witness = origin.witness.max(messages.last_time.0);
            }
        }
        origin
    }

    pub(super) fn put(&mut self, key: String, position: Origin) {
        self.origins.insert(key.clone(), position);
        self.dirty.insert(key);
    }

    fn advance(&mut self, claim: &OriginClaim, seq: u64) {
        let origin = Origin { witness: claim.witness, ..Origin::labeled(&claim.identity, claim.born, seq) };
        self.put(claim.source.clone(), origin);
    }

    /// Records the incarnation of the mirrored origin, the witness, and what the mirror has passed over.
    fn set_mirror_origin(&mut self, claim: &OriginClaim) {
        let known = self.origins.get(&claim.source);
        let witness = known.map_or(0, |known| known.witness).max(claim.witness);
        let unread_to = known.map_or(0, |known| known.unread_to).max(claim.unread_to);
        if known.is_none_or(|known| {
            (known.witness, known.unread_to) != (witness, unread_to) || known.label() != claim.identity
        }) {
            let origin = Origin { witness, unread_to, ..Origin::labeled(&claim.identity, claim.born, 0) };
            self.origins.insert(claim.source.clone(), origin);
            self.dirty.insert(claim.source.clone());
        }
    }

    /// Records the origin of a standby that goes on as an ordinary mirror.
    pub(super) fn keep_mirroring(&mut self, lineage: &Lineage, level: FeatureLevel) {
        let label = Ancestry::of(&lineage.history(), level).label(&lineage.identity);
        self.origins.insert(String::new(), Origin::labeled(&label, lineage.born, 0));
        self.dirty.insert(String::new());
    }

    /// Records that mirroring ended at `last`.
    fn end_mirror(&mut self, last: u64) {
        self.origins.entry(String::new()).or_default().seq = last;
        self.dirty.insert(String::new());
    }

    /// Sets the position of a source. Without a history, it is for whichever incarnation of its origin answers first.
    pub(super) fn set_position(&mut self, position: &SourcePosition, level: FeatureLevel) {
        let bytes_max = if terms::is_key(&position.key) && level.records_origin_terms() {
            terms::RECORD_BYTES_MAX
        } else {
            IDENTITY_BYTES_MAX
        };
        let is_kept = |history: &&History| {
            level.stores_whole_histories()
                && history.forks.len() <= FORKS_MAX
                && history.identity.len() <= bytes_max
        };
        let history = position.history.as_ref().filter(is_kept);
        let label = history.map(|history| Ancestry::of(history, level).label(&history.identity));
        let origin = Origin::labeled(&label.unwrap_or_default(), 0, position.seq.min(SEQ_MAX));
        let witness = if level.stores_whole_histories() { position.witness } else { 0 };
        self.origins.insert(position.key.clone(), Origin { witness, ..origin });
        self.dirty.insert(position.key.clone());
    }

    /// The positions by the keys of the sources, without that in a mirrored origin.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &Origin)> {
        self.origins.iter().filter(|(key, _)| !key.is_empty())
    }

    /// Clears all positions.
    fn clear(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.origins).into_keys());
    }

    /// Restores the earlier positions that are ahead of those found in message headers.
    fn keep_later(&mut self, earlier: BTreeMap<String, Origin>) {
        for (key, earlier) in earlier {
            if let Some(found) = self.origins.get_mut(&key)
                && earlier.is_of(&found.label())
                && earlier.seq > found.seq
            {
                *found = earlier;
            }
        }
    }

    fn mirrored_to(&self) -> u64 {
        self.origins.get("").map_or(0, |mirrored| mirrored.seq)
    }

    /// Configured sources without a known position.
    fn unknown(&self, settings: &Settings) -> Vec<String> {
        settings.sources.iter().filter(|key| !self.origins.contains_key(*key)).cloned().collect()
    }

    /// Recovers the position of one of these sources from a stored message's header. Messages are visited in
    /// order, so the last one is correct even if the origin was recreated.
    pub(super) fn recover_from_header(&mut self, keys: &[String], header: &[u8]) {
        if keys.is_empty() || header.is_empty() {
            return;
        }
        let Some(value) = HeaderBlock(header).get_str(SOURCE_HEADER) else { return };
        for key in keys {
            if let Some((seq, identity)) = sourced(key, value).filter(|(seq, _)| *seq <= SEQ_MAX) {
                self.origins.insert(key.clone(), Origin::labeled(identity, 0, seq));
                self.dirty.insert(key.clone());
            }
        }
    }

    /// Keeps the position of each source that an update only points at another site. The position names its stream, so the
    /// source starts over if it finds an unrelated one there. Feature level 5.
    pub(super) fn keep_redirected(&mut self, before: &Settings, settings: &Settings) {
        let only_in = |one: &Settings, other: &Settings| -> Vec<(String, StreamSource)> {
            let in_sites = one
                .config
                .sources
                .iter()
                .filter(|source| source.external.is_none() || source.site().is_some());
            let unplaced =
                in_sites.map(|source| (source.key(), StreamSource { external: None, ..source.clone() }));
            unplaced.filter(|(key, _)| !other.sources.contains(key)).collect()
        };
        let removed = only_in(before, settings);
        for (key, added) in only_in(settings, before) {
            let Some((former, _)) = removed.iter().find(|(_, source)| *source == added) else { continue };
            let Some(position) = self.origins.get(former).cloned() else { continue };
            self.add_earlier(&key, self.earlier(former));
            // It may return to an unrelated stream that it has read before.
            let is_other = self.origins.get(&key).is_some_and(|known| known.identity != position.identity);
            if !position.identity.is_empty() && !is_other {
                for (from, to) in terms::keys(former).into_iter().zip(terms::keys(&key)) {
                    if let Some(record) = self.origins.get(&from).cloned() {
                        self.put(to, record);
                    }
                }
                self.origins.insert(key.clone(), position);
                self.dirty.insert(key);
            }
        }
    }

    /// Evicts unconfigured sources beyond `FORMER_MAX`, oldest origin first.
    pub(crate) fn prune(&mut self, settings: &Settings) {
        let is_former =
            |key: &String| !key.is_empty() && !settings.sources.iter().any(|source| source == source_of(key));
        let mut former: Vec<(i64, String)> = self
            .origins
            .iter()
            .filter(|(source, _)| is_former(source))
            .map(|(source, origin)| (origin.created, source.clone()))
            .collect();
        former.sort_unstable();
        former.truncate(former.len().saturating_sub(FORMER_MAX));
        for (_, source) in former {
            self.origins.remove(&source);
            self.dirty.insert(source);
        }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for source in std::mem::take(&mut self.dirty) {
            let value = self.origins.get(&source).map(Origin::encode);
            rows.push(StateRow { kind: RowKind::Source, key: source.into_bytes(), value });
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(
            self.origins
                .iter()
                .map(|(source, origin)| StateRow::put(RowKind::Source, source.as_bytes(), origin.encode())),
        );
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let mut reader = RowReader::new(RowKind::Source, value);
        let seq = u64::from_le_bytes(reader.bytes()?);
        let born = i64::from_le_bytes(reader.bytes()?);
        let mut witness = 0;
        if reader.rest().first() == Some(&WITNESS_MARK) {
            let [_, time @ ..] = reader.bytes::<9>()?;
            witness = i64::from_le_bytes(time);
        }
        let mut unread_to = 0;
        if reader.rest().first() == Some(&UNREAD_MARK) {
            let [_, seq @ ..] = reader.bytes::<9>()?;
            unread_to = u64::from_le_bytes(seq);
        }
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| reader.corrupt());
        let (source, label) = (text(key)?, text(reader.rest())?);
        self.origins.insert(source, Origin { witness, unread_to, ..Origin::labeled(&label, born, seq) });
        Ok(())
    }
}

impl Origin {
    pub(crate) fn labeled(label: &str, created: i64, seq: u64) -> Self {
        let (identity, ancestry) = Ancestry::split(label);
        Self { identity: identity.to_owned(), ancestry, created, seq, witness: 0, unread_to: 0 }
    }

    /// Names the origin's incarnation, which is its identity and history, in claims and rows.
    #[must_use]
    pub fn label(&self) -> String {
        self.ancestry.label(&self.identity)
    }

    /// The position in the incarnation with this label. A new incarnation shares the previous one's messages
    /// up to `restored_to`: its fork, or the last sequence that it restored from an archive.
    pub(crate) fn seq_of(&self, label: &str, restored_to: u64) -> u64 {
        if self.is_of(label) { self.seq } else { self.seq.min(restored_to) }
    }

    /// Whether it is in the stream with this identity. Below feature level 4, some readers learn only the origin's history.
    pub(crate) fn is_in(&self, identity: &str) -> bool {
        self.identity == identity || (self.identity.is_empty() && self.ancestry != Ancestry::Unknown)
    }

    fn is_of(&self, label: &str) -> bool {
        let own = self.label();
        own.is_empty() || own == label
    }

    fn encode(&self) -> Vec<u8> {
        let mut row = [self.seq.to_le_bytes(), self.created.to_le_bytes()].concat();
        if self.witness != 0 {
            row.push(WITNESS_MARK);
            row.extend(self.witness.to_le_bytes());
        }
        if self.unread_to != 0 {
            row.push(UNREAD_MARK);
            row.extend(self.unread_to.to_le_bytes());
        }
        row.extend(self.label().as_bytes());
        row
    }
}

impl StreamMachine {
    /// The position in a source or, for an empty key, in the origin that is or was mirrored.
    #[must_use]
    pub fn source(&self, key: &str) -> Origin {
        self.site().source(key)
    }

    /// The position in a source, as a standby or a backup gets it.
    #[must_use]
    pub fn source_position(&self, key: String) -> SourcePosition {
        self.site().source_position(key)
    }

    /// Checks a copied message against the size limits, regardless of free capacity.
    pub fn check_size(&self, record: &RecordRef<'_>) -> Result<(), ApiError> {
        self.settings.as_ref().map_or(Ok(()), |settings| check_copied_size(settings, record))
    }

    /// False if the stream's limits would certainly reject this copied message now.
    #[must_use]
    pub fn may_have_capacity_for(&self, record: &RecordRef<'_>) -> bool {
        let Some(Settings { config, limits, .. }) = self.settings.as_deref() else { return false };
        let intent = PublishIntent::parse(record.header).unwrap_or_default();
        let rolls_up = intent.rollup.is_some() && config.allow_rollup_hdrs && !config.deny_purge;
        let wanted = CapacityRequest {
            record,
            bytes: record.stored_bytes(config.storage),
            rolls_up,
            batch_effects: None,
        };
        !self.messages.triggers.is_overfull() && limits.may_have_capacity(&self.messages, &wanted)
    }

    /// The stream's current fill level and configuration revision.
    #[must_use]
    pub fn occupancy(&self) -> Occupancy {
        Occupancy { revision: self.revision, last: self.messages.last, count: self.messages.count }
    }

    /// Forgets the positions in the sources, which a promotion finds again in the messages. A stream with tiered messages
    /// keeps them as lower bounds, because a promotion cannot read the headers of those.
    pub(super) fn forget_source_positions(&mut self) {
        if !self.has_tiered_positions() {
            return self.sources.clear();
        }
        self.sources.origins.remove("");
        self.sources.dirty.insert(String::new());
    }

    fn has_tiered_positions(&self) -> bool {
        self.level.tiers_streams_with_sources() && self.tier().last() > Seq::NONE
    }

    /// Rescans copied messages when a new configuration gives effect to their headers: TTLs, schedules and,
    /// in mirrored messages, the origin's positions in sources that now belong to this stream. Published
    /// messages need no rescan, because they were rejected if they used a disabled feature.
    pub(super) fn rescan_copied(
        &mut self,
        before: &Settings,
        settings: &Settings,
        view: &dyn MessageView,
    ) -> Result<(), ReadFailed> {
        let (old, new) = (&before.config, &settings.config);
        let ends_mirror = old.mirror.is_some() && new.mirror.is_none();
        if ends_mirror {
            self.sources.end_mirror(self.messages.last);
        }
        let first = self.messages.first;
        let has_copies = !self.sources.origins.is_empty() || first <= self.restored_to;
        let expire = has_copies && new.allow_msg_ttl && !old.allow_msg_ttl;
        let schedule = has_copies && new.allow_msg_schedules && !old.allow_msg_schedules;
        // The positions for messages sourced after this are already in the state.
        let unknown_to = self.restored_to.max(self.sources.mirrored_to());
        let has_lower_bounds = ends_mirror && self.has_tiered_positions();
        let lower_bounds = if has_lower_bounds { self.sources.origins.clone() } else { BTreeMap::new() };
        let sources = if first > unknown_to {
            Vec::new()
        } else if has_lower_bounds {
            settings.sources.clone()
        } else {
            let mut unknown = self.sources.unknown(settings);
            // A source that has never delivered was searched for when it was added. Each update would read the stream again.
            unknown.retain(|key| !self.level.searches_a_source_once() || !before.sources.contains(key));
            unknown
        };
        let last = if expire || schedule { self.messages.last } else { unknown_to };
        if self.messages.count == 0 || !(expire || schedule || !sources.is_empty()) {
            return Ok(());
        }
        // The headers of tiered messages are out of reach. The API refuses the updates that would miss them.
        view.scan(Seq(first).max(self.tier().last().next()), &mut |seq, record| {
            if seq.0 > last {
                return ControlFlow::Break(());
            }
            if !self.messages.is_live(seq.0) {
                return ControlFlow::Continue(());
            }
            self.sources.recover_from_header(&sources, record.header);
            let intent = PublishIntent::parse(record.header).unwrap_or_default();
            if expire {
                self.register_ttl(settings, seq.0, record.timestamp, intent.ttl);
            }
            if schedule {
                self.rescan_schedule(settings, seq.0, &record, &intent);
            }
            ControlFlow::Continue(())
        })?;
        self.sources.keep_later(lower_bounds);
        Ok(())
    }

    /// Applies a block of messages copied from another stream.
    pub(super) fn copy(
        &mut self,
        settings: &Settings,
        block: &Block,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let claim = OriginClaim::decode(block.record(0).payload).ok();
        if let Some(claim) = claim.as_ref().filter(|claim| terms::is_key(&claim.source))
            && self.level.records_origin_terms()
            && !settings.is_frozen
        {
            // No source has that key, so nothing else happens. A backup would leave out a position of 0.
            self.sources.advance(claim, 1);
        }
        let Some(claim) = claim.filter(|claim| self.is_next(settings, claim, block)) else {
            let outdated = vec![PublishReply::Outdated; block.count() as usize];
            return Ok(Outcome::reply(Reply::Publish(outdated)));
        };
        let (before, open_batch) = (self.messages.last, self.site().open_batch(&self.producers));
        if settings.config.mirror.is_some() && claim.skipped_to > before {
            self.messages.skip_to(claim.skipped_to);
            self.messages.derive_last_used();
        }
        let first_seq = self.messages.last + 1;
        let (mut reads, mut removals) = self.begin_block(settings, block, view)?;
        let mut replies = Vec::with_capacity(block.count() as usize);
        replies.push(PublishReply::Outdated);
        let mut reached = claim.through;
        let mut removed_ids = &claim.removed_ids[..];
        for position in 1..block.count() {
            self.remember_removed(settings, &mut removed_ids, self.messages.last + 1);
            let reply = self.copy_one(settings, block, position, &mut reads, &mut removals)?;
            let is_refused = matches!(reply, PublishReply::Rejected(_) | PublishReply::Outdated);
            replies.push(reply);
            if is_refused {
                // The next read from the origin starts at the rejected message.
                reached = claim.seqs.get(position as usize - 1).map_or(reached, |seq| seq - 1);
                replies.resize(block.count() as usize, PublishReply::Outdated);
                break;
            }
        }
        self.remember_removed(settings, &mut removed_ids, self.messages.last + 1);
        if settings.config.mirror.is_none() {
            self.keep_position(&claim);
            self.sources.advance(&claim, reached);
        } else if !(settings.is_frozen && self.level.hands_over_mirror_positions()) {
            // The standby of a mirror keeps that mirror's origin instead.
            self.sources.set_mirror_origin(&claim);
        }
        if settings.is_frozen {
            let effects = self.site_mut().follow_cut(claim.cut.as_ref(), before, &reads, &mut removals)?;
            self.carry_out(effects);
            if let Some(point) = self.site().point_in(block, first_seq, open_batch, &self.producers) {
                self.site_mut().advance_point(point);
            }
            self.site_mut().remove_replaced(block, first_seq, &reads, &mut removals)?;
        }
        self.enforce(settings, &reads, &mut removals)?;
        self.expiries.sweep(&self.messages);
        let accepted = reads.into_accepted();
        let mut outcome =
            Outcome::stored(Seq(first_seq), block.count(), &accepted, removals, Reply::Publish(replies));
        if first_seq > before + 1 {
            // The store does not change, but consumers assume that every sequence is a message until notified
            // otherwise.
            let skipped = Event::Removed { first: Seq(before + 1), last: Seq(first_seq - 1) };
            outcome.events.insert(0, skipped);
        }
        Ok(outcome)
    }

    /// Takes the removed messages below `seq` off the front of `ids`, into the duplicate window and the producers' batches.
    fn remember_removed(&mut self, settings: &Settings, ids: &mut &[RemovedId], seq: u64) {
        while let Some((id, rest)) = ids.split_first().filter(|(id, _)| id.seq < seq) {
            let batch = id.batch.filter(|_| self.level.follows_removed_messages());
            if let Some(RunClaim { count, producer: Some(producer), .. }) = batch {
                self.follow_batch(producer, count, id.seq);
            }
            if batch.is_none() || (id.hash_high, id.hash_low) != (0, 0) {
                self.record_msg_id_at(settings, MsgId::from(id), Seq(id.seq), Timestamp(id.at));
            }
            *ids = rest;
        }
    }

    /// Whether the claim continues exactly from the stream's position in the origin.
    fn is_next(&self, settings: &Settings, claim: &OriginClaim, block: &Block) -> bool {
        if settings.config.sealed || self.site().fenced_by().is_some() {
            return false;
        }
        if settings.config.mirror.is_some() {
            let last = self.messages.last;
            let begins = claim.skipped_to.max(last);
            return claim.source.is_empty() && claim.after == last && begins < SEQ_MAX;
        }
        let is_ascending = claim.seqs.is_sorted_by(|one, other| one < other);
        let first = claim.seqs.first().copied().unwrap_or(claim.through);
        let last = claim.seqs.last().copied().unwrap_or(claim.through);
        // A claim without messages records the history of the position, or moves it back.
        let advances = claim.after < first || (self.level.takes_empty_claims() && claim.seqs.is_empty());
        if !settings.sources.contains(&claim.source)
            || claim.seqs.len() + 1 != block.count() as usize
            || !(is_ascending && advances && last <= claim.through)
        {
            return false;
        }
        match self.sources.origins.get(&claim.source) {
            // A different incarnation means that the origin was recreated, or has begun another history.
            Some(origin) => {
                let is_current = origin.is_of(&claim.identity) || claim.born > origin.created;
                is_current && claim.after == origin.seq_of(&claim.identity, claim.restored_to)
            }
            None => claim.after == 0,
        }
    }

    fn copy_one(
        &mut self,
        settings: &Settings,
        block: &Block,
        position: u32,
        reads: &mut Reads<'_>,
        removals: &mut Removals,
    ) -> Result<PublishReply, ReadFailed> {
        let record = block.record(position);
        if record.subject.is_empty() {
            // A placeholder: the store gets a record, which is removed immediately.
            reads.accept(position);
            let seq = Seq(self.messages.skip(self.messages.last_time, removals));
            return Ok(PublishReply::Duplicate { seq });
        }
        let intent = PublishIntent::parse(record.header).unwrap_or_default();
        match self.admit_copy(settings, &record, block.flags(position), &intent, reads, removals)? {
            Ok(admitted) => {
                reads.accept(position);
                let reply = self.store(settings, &record, admitted, reads, removals)?;
                if !settings.is_frozen {
                    self.end_copied_schedule(settings, &intent, reads, removals)?;
                } else if let Some(id) = intent.msg_id {
                    // Uses the origin's timestamp, so that the id expires when it does at the origin.
                    self.record_msg_id(settings, MsgId::of(id), self.messages.last, &record);
                } else {
                    self.follow_producer(&record);
                }
                Ok(reply)
            }
            Err(reply) => Ok(reply),
        }
    }

    /// Decides whether a copied message is stored. Its headers were addressed to the origin. Here they take
    /// effect only if this stream allows them, and never cause a rejection.
    fn admit_copy<'a>(
        &mut self,
        settings: &Settings,
        record: &RecordRef<'a>,
        flags: RecordFlags,
        intent: &PublishIntent<'a>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Result<Admitted<'a>, PublishReply>, ReadFailed> {
        let config = &settings.config;
        if let Err(error) = check_copied_size(settings, record) {
            return Ok(Err(PublishReply::Rejected(error)));
        }
        let is_source = config.mirror.is_none();
        let has_own_window = !config.duplicate_window.is_zero() && !settings.is_frozen;
        let id = intent.msg_id.filter(|_| has_own_window).map(MsgId::of);
        if is_source && let Some(seq) = id.and_then(|id| self.window.find(id)) {
            return Ok(Err(PublishReply::Duplicate { seq }));
        }
        if config.allow_msg_counter
            && let Err(reply) = self.check_copied_sum(record, flags, intent, reads)?
        {
            return Ok(Err(reply));
        }
        let ttl = intent.ttl.filter(|ttl| config.allow_msg_ttl && *ttl != Ttl::Invalid);
        // A standby removes only what its origin reports as removed.
        let may_roll_up = config.allow_rollup_hdrs && !config.deny_purge && !settings.is_frozen;
        let rollup = intent.rollup.filter(|_| may_roll_up);
        let bytes = record.stored_bytes(config.storage);
        let wanted = CapacityRequest { record, bytes, rolls_up: rollup.is_some(), batch_effects: None };
        if let Some(error) = self.check_capacity(settings, &wanted, reads, removals)? {
            return Ok(Err(PublishReply::Rejected(error)));
        }
        // A mirror stores everything that its origin has, even messages with duplicate ids.
        let id = id.filter(|id| self.window.find(*id).is_none());
        Ok(Ok(Admitted::copied(bytes, intent.msg_id, id, ttl, rollup)))
    }

    /// Checks that a sum follows from the previous message. If not, the leader must rewrite it.
    fn check_copied_sum(
        &self,
        record: &RecordRef<'_>,
        flags: RecordFlags,
        intent: &PublishIntent<'_>,
        reads: &Reads<'_>,
    ) -> Result<Result<(), PublishReply>, ReadFailed> {
        let Some(increment) = intent.rare.as_ref().and_then(|rare| rare.increment) else {
            return Ok(Err(PublishReply::Rejected(ApiError::counter_increment_missing())));
        };
        let none = counter::PendingSums::new();
        Ok(match self.sum_on(record.subject, increment, &none, reads)? {
            Err(error) => Err(PublishReply::Rejected(error)),
            Ok(sum) if flags.contains(RecordFlags::COUNTED) && counter::body(&sum) == record.payload => {
                Ok(())
            }
            Ok(_) => Err(PublishReply::Outdated),
        })
    }
}

/// Checks the size of a copied message, excluding the source header. Otherwise a message that the origin
/// accepted could be too large for a stream with the same limits, and would block all later messages.
fn check_copied_size(settings: &Settings, record: &RecordRef<'_>) -> Result<(), ApiError> {
    let checked = settings.limits.check_size(record);
    if checked.is_ok() {
        return checked;
    }
    let mut header = HeaderBuilder::from_block(record.header);
    header.remove(SOURCE_HEADER);
    settings.limits.check_size(&RecordRef { header: &header.finish(), ..*record })
}
