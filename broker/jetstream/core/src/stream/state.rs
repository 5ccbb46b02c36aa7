//! A stream's replicated state and its checkpoint format.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::api::consumer_policy::ConsumerDefaults;
use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::removal_log::Removal;
use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::api::{StreamConfig, StreamSource};
use levee_protocol::command::Undecodable;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::compressed::Codec;
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::{Nanos, Timestamp};
use prost::Message;

use super::mirror::Sources;
use super::possible_loss::StoredLoss;
use super::recent::Entry as _;
use super::site::SiteState;
use super::topic::{LogStart, Producers, StoredSteps};
use super::{StreamMachine, removal_log};
use crate::consumer::rows::{StoredProgress, ledger_row, name_of_key};
use crate::consumer::{Consumers, Ledger};
use crate::old_rules::Rules;
use crate::rows::{RowKind, StateRow, level_of_row, level_row};
use crate::stream::publish::compose::Composition;
use crate::stream::publish::dedup::DuplicateWindow;
use crate::stream::publish::replaced_objects::{self, Replacements};
use crate::stream::publish::schedules::Schedules;
use crate::stream::retention::expiry::Expiries;
use crate::stream::retention::limits::Limits;
use crate::stream::retention::markers::PendingMarkers;
use crate::stream::retention::sweep::StoredSweep;

/// The most subjects for which memory is reserved before loading: about a gigabyte.
const EXPECTED_MAX: usize = 1 << 24;

/// The active configuration and the values derived from it.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) config: StreamConfig,
    pub(crate) subjects: Filters,
    pub(crate) limits: Limits,
    /// Keys of its sources.
    pub(crate) sources: Vec<String>,
    /// The leader's rewrites of publishes, if any.
    pub(crate) composition: Option<Arc<Composition>>,
    /// The configured duplicate window; for a standby, its origin's.
    pub(crate) duplicate_window: Nanos,
    /// The stream is a standby or fenced.
    pub(crate) is_frozen: bool,
    pub(crate) local_retention: Option<LocalRetention>,
    pub(crate) codec: Option<Codec>,
    /// Between two steps of the log's start.
    pub(crate) step_interval: Nanos,
    pub(crate) consumer_defaults: Option<Arc<ConsumerDefaults>>,
}

impl Settings {
    pub(crate) fn of(config: &StreamConfig) -> Self {
        // Subjects were validated before they were proposed. One that does not parse captures nothing.
        let subjects = config.subjects.iter().filter_map(|subject| Filter::parse(subject).ok()).collect();
        let limits = Limits::of(config);
        let sources = config.sources.iter().map(StreamSource::key).collect();
        let mut settings = Self {
            config: config.clone(),
            subjects,
            limits,
            sources,
            composition: None,
            duplicate_window: config.duplicate_window,
            is_frozen: false,
            local_retention: LocalRetention::of(config),
            codec: config.codec(),
            step_interval: LogStart::step_interval(config),
            consumer_defaults: ConsumerDefaults::of(config).map(Arc::new),
        };
        let composition = Composition::of(config, settings.ttl_min(), limits);
        settings.composition = composition.map(Arc::new);
        settings
    }

    /// Adapts the settings for a standby or fenced stream.
    pub(crate) fn frozen(self, duplicate_window: Nanos) -> Self {
        Self { limits: Limits::of(&StreamConfig::default()), duplicate_window, is_frozen: true, ..self }
    }

    /// Whether TTLs and schedules are suspended.
    pub(crate) fn ignores_time(&self) -> bool {
        self.config.sealed || self.is_frozen
    }

    /// The default options for consumers. Below level 6 their keys are ordinary metadata.
    pub(crate) fn consumer_defaults_at(&self, level: FeatureLevel) -> Option<&Arc<ConsumerDefaults>> {
        self.consumer_defaults.as_ref().filter(|_| level.has_consumer_defaults())
    }

    /// Whether a subject gets a delete marker when its last message expires.
    pub(crate) fn leaves_markers(&self) -> bool {
        !self.config.subject_delete_marker_ttl.is_zero() && !self.is_frozen
    }

    /// The minimum TTL: a stream with delete markers keeps messages at least as long as markers. As in
    /// nats-server, there is no minimum with one message per subject, because the marker then replaces the
    /// message anyway.
    pub(crate) fn ttl_min(&self) -> Option<Nanos> {
        (self.leaves_markers() && self.config.max_msgs_per_subject != 1)
            .then_some(self.config.subject_delete_marker_ttl)
    }

    /// Whether every message is stored under a subject that the stream captures.
    pub(crate) fn stores_only_its_subjects(&self) -> bool {
        let config = &self.config;
        !self.subjects.is_empty()
            && config.mirror.is_none()
            && config.sources.is_empty()
            && config.subject_transform.is_none()
    }

    /// Whether messages stored under these settings could have subjects that `other` does not capture.
    pub(crate) fn may_leave_foreign_subjects(&self, other: &Self) -> bool {
        !self.stores_only_its_subjects() || !self.is_within(other)
    }

    fn is_within(&self, other: &Self) -> bool {
        let wild: Vec<&Filter> = other.subjects.iter().filter(|wider| !wider.is_literal()).collect();
        self.subjects.iter().all(|subject| match subject.is_literal() {
            true => other.subjects.matches(subject.as_bytes()),
            false => wild.iter().any(|wider| subject.is_subset_of(wider)),
        })
    }
}

/// The row of kind `State` with the empty key. Fields are pinned: never renumber, add at the end.
#[derive(Clone, PartialEq, Message)]
struct StateValue {
    #[prost(bytes = "vec", tag = "1")]
    config_json: Vec<u8>,
    #[prost(sint64, tag = "2")]
    created: i64,
    #[prost(sint64, tag = "3")]
    clock: i64,
    #[prost(sint64, tag = "4")]
    ticked: i64,
    #[prost(uint64, tag = "5")]
    first: u64,
    #[prost(uint64, tag = "6")]
    last: u64,
    #[prost(uint64, tag = "7")]
    count: u64,
    #[prost(uint64, tag = "8")]
    bytes: u64,
    #[prost(sint64, tag = "9")]
    first_time: i64,
    #[prost(sint64, tag = "10")]
    last_time: i64,
    #[prost(string, tag = "11")]
    last_msg_id: String,
    #[prost(uint64, tag = "12")]
    window_head: u64,
    #[prost(uint64, tag = "13")]
    window_next: u64,
    #[prost(bool, tag = "14")]
    has_foreign_subjects: bool,
    #[prost(uint64, tag = "15")]
    aged: u64,
    #[prost(sint64, tag = "16")]
    aged_time: i64,
    /// How many subjects have messages.
    #[prost(uint64, tag = "17")]
    subjects: u64,
    #[prost(bool, tag = "24")]
    restoring: bool,
    #[prost(uint64, tag = "25")]
    restored_to: u64,
    #[prost(uint64, tag = "26")]
    revision: u64,
    /// Feature level 3.
    #[prost(btree_map = "uint64, uint64", tag = "27")]
    unconfirmed_copies: BTreeMap<u64, u64>,
    /// Feature level 3.
    #[prost(uint64, tag = "28")]
    log_start: u64,
    /// Feature level 4.
    #[prost(uint64, tag = "29")]
    transactions_version: u64,
    /// Feature level 4.
    #[prost(sint64, tag = "30")]
    committed_at: i64,
    /// Feature level 5.
    #[prost(message, optional, tag = "31")]
    log_start_steps: Option<StoredSteps>,
    /// Feature level 5.
    #[prost(btree_map = "sint64, uint64", tag = "32")]
    age_holds: BTreeMap<i64, u64>,
    /// Feature level 5.
    #[prost(btree_map = "sint64, uint64", tag = "33")]
    brief_holds: BTreeMap<i64, u64>,
    /// Feature level 5.
    #[prost(sint64, tag = "34")]
    released_at: i64,
    /// Feature level 5.
    #[prost(uint64, tag = "35")]
    released_to: u64,
    /// Feature level 5.
    #[prost(sint64, optional, tag = "36")]
    overfull_since: Option<i64>,
    /// Feature level 6.
    #[prost(message, repeated, tag = "40")]
    sweeps: Vec<StoredSweep>,
    /// Feature level 6.
    #[prost(sint64, optional, tag = "41")]
    expiries_sweep_from: Option<i64>,
    /// How many sequences at the end were skipped. Feature level 7.
    #[prost(uint64, tag = "47")]
    skipped_at_end: u64,
    /// Feature level 7.
    #[prost(message, optional, tag = "50")]
    possible_loss: Option<StoredLoss>,
    /// Feature level 7.
    #[prost(uint64, tag = "51")]
    replacements_kept: u64,
    /// Feature level 8.
    #[prost(uint64, optional, tag = "60")]
    surplus_from: Option<u64>,
    /// Feature level 8.
    #[prost(uint64, optional, tag = "61")]
    delayed_seq: Option<u64>,
    /// Feature level 8.
    #[prost(sint64, optional, tag = "62")]
    delayed_since: Option<i64>,
    /// Feature level 8.
    #[prost(uint64, tag = "63")]
    surplus_count: u64,
    /// Feature level 8.
    #[prost(uint64, tag = "64")]
    surplus_bytes: u64,
    /// Feature level 8.
    #[prost(uint64, optional, tag = "70")]
    sweeping_erasure: Option<u64>,
    /// Feature level 8.
    #[prost(message, repeated, tag = "75")]
    earlier_losses: Vec<StoredLoss>,
}

impl StreamMachine {
    /// The rows that changed since the last call, each key at most once. A row that deletes a whole kind
    /// precedes the other rows of that kind; otherwise the order is unspecified.
    pub fn dirty_rows(&mut self) -> Vec<StateRow> {
        let mut rows = Vec::new();
        if std::mem::take(&mut self.dirty) {
            rows.extend(self.state_row());
            rows.extend(self.messages.tier.state_row());
        }
        if std::mem::take(&mut self.dirty_level) {
            rows.extend(level_row(self.level));
        }
        self.messages.subjects.dirty_rows(&mut rows);
        self.consumers.dirty_rows(self.level, &mut rows);
        self.window.dirty_rows(&mut rows);
        self.producers.dirty_rows(&mut rows);
        self.messages.transactions.dirty_rows(&mut rows);
        self.messages.times.dirty_rows(&mut rows);
        self.messages.deleted.dirty_rows(&mut rows);
        self.messages.exempt.dirty_rows(&mut rows);
        self.messages.overdue.dirty_rows(&mut rows);
        self.expiries.dirty_rows(&mut rows);
        self.pending_markers.dirty_rows(&mut rows);
        self.schedules.dirty_rows(&mut rows);
        self.replacements.dirty_rows(&mut rows);
        self.sources.dirty_rows(&mut rows);
        self.site.dirty_rows(&mut rows);
        self.recent_removals.dirty_rows(&mut rows);
        self.erasures.list.dirty_rows(&mut rows);
        self.messages.tier.dirty_rows(&mut rows);
        rows
    }

    /// The approximate number of dirty rows, counting only the kinds that can be numerous.
    #[must_use]
    pub fn unwritten_rows(&self) -> usize {
        self.messages.subjects.unwritten_rows()
            + self.messages.deleted.unwritten_rows()
            + self.consumers.unwritten_rows()
    }

    /// Every row of the state, in order: equal states have equal rows.
    #[must_use]
    pub fn all_rows(&self) -> Vec<StateRow> {
        let mut rows: Vec<StateRow> = self.state_row().into_iter().chain(level_row(self.level)).collect();
        self.messages.subjects.all_rows(&mut rows);
        rows.extend(self.consumers.values().map(ledger_row));
        self.window.all_rows(&mut rows);
        self.producers.all_rows(&mut rows);
        self.messages.transactions.all_rows(&mut rows);
        self.messages.times.all_rows(&mut rows);
        self.messages.deleted.all_rows(&mut rows);
        self.messages.exempt.all_rows(&mut rows);
        self.messages.overdue.all_rows(&mut rows);
        self.expiries.all_rows(&mut rows);
        self.pending_markers.all_rows(&mut rows);
        self.schedules.all_rows(&mut rows);
        self.replacements.all_rows(&mut rows);
        self.sources.all_rows(&mut rows);
        self.site.all_rows(&mut rows);
        self.recent_removals.all_rows(&mut rows);
        self.erasures.list.all_rows(&mut rows);
        self.messages.tier.all_rows(&mut rows);
        rows.sort_unstable();
        rows
    }

    fn load_state(
        &mut self,
        state: StateValue,
        pages: &BTreeMap<Vec<u8>, Vec<u8>>,
    ) -> Result<(), Undecodable> {
        let config: StreamConfig = serde_json::from_slice(&state.config_json)
            .map_err(|error| Undecodable(format!("stream configuration: {error}")))?;
        self.created = Timestamp(state.created);
        self.revision = state.revision;
        self.clock = Timestamp(state.clock);
        self.ticked = Timestamp(state.ticked);
        self.last_msg_id = state.last_msg_id;
        self.has_foreign_subjects = state.has_foreign_subjects;
        self.restoring = state.restoring;
        self.restored_to = state.restored_to;
        self.possible_loss = state.possible_loss;
        self.earlier_losses = state.earlier_losses;
        self.erasures.sweeping = state.sweeping_erasure;
        self.replacements.kept = state.replacements_kept;
        self.unconfirmed_copies =
            state.unconfirmed_copies.iter().map(|(group, from)| (GroupId(*group), Seq(*from))).collect();
        self.site_mut().load_role(&config);
        let settings = self.site().settings_for(&config);
        let messages = &mut self.messages;
        messages.first = state.first;
        messages.last = state.last;
        messages.log_start = LogStart::load(state.log_start, state.log_start_steps);
        messages.transactions.version = state.transactions_version;
        messages.transactions.committed_at = Timestamp(state.committed_at);
        messages.transactions.holds.age = state.age_holds;
        messages.transactions.holds.brief = state.brief_holds;
        messages.transactions.holds.released_at = Timestamp(state.released_at);
        messages.transactions.holds.released_to = state.released_to;
        messages.transactions.holds.overfull_since = state.overfull_since.map(Timestamp);
        messages.triggers.surplus_from = state.surplus_from;
        messages.triggers.surplus.count = state.surplus_count;
        messages.triggers.surplus.bytes = state.surplus_bytes;
        messages.triggers.delayed = state.delayed_seq.zip(state.delayed_since.map(Timestamp));
        messages.sweeps.load(state.sweeps)?;
        messages.count = state.count;
        messages.bytes = state.bytes;
        if self.level.stores_last_used() {
            messages.last_used = state.last.saturating_sub(state.skipped_at_end);
        } else {
            messages.derive_last_used();
        }
        messages.first_time = Timestamp(state.first_time);
        messages.last_time = Timestamp(state.last_time);
        messages.storage = config.storage;
        messages.aged = state.aged;
        messages.aged_time = Timestamp(state.aged_time);
        messages.leaves_markers = settings.leaves_markers();
        messages.keep_history = settings.limits.keep_history();
        self.settings = Some(Arc::new(settings));
        self.window = DuplicateWindow::loading(state.window_head);
        for (key, value) in pages {
            self.window.load_row(key, value)?;
        }
        self.expiries.sweep_from = state.expiries_sweep_from;
        self.expiries.loaded();
        self.window.loaded(state.window_next)
    }

    /// Checks that the message count agrees with the subject index and the removed sequences.
    pub(super) fn check_counts(&self) -> Result<(), Undecodable> {
        let messages = &self.messages;
        let indexed: u64 = messages.subjects.iter().map(|entry| entry.count).fold(0, u64::saturating_add);
        let spanned = if messages.count == 0 { 0 } else { messages.last + 1 - messages.first };
        let deleted = messages.deleted.count_within(0, u64::MAX);
        if indexed != messages.count || spanned.checked_sub(deleted) != Some(messages.count) {
            return Err(Undecodable(format!(
                "stream state is inconsistent: {} messages, {indexed} of them indexed, {deleted} of {spanned} deleted",
                messages.count
            )));
        }
        Ok(())
    }

    fn state_row(&self) -> Option<StateRow> {
        let settings = self.settings.as_ref()?;
        let (window_head, window_next) = self.window.ordinals();
        let value = StateValue {
            config_json: serde_json::to_vec(&settings.config).expect("a configuration is plain JSON"),
            created: self.created.0,
            clock: self.clock.0,
            ticked: self.ticked.0,
            first: self.messages.first,
            last: self.messages.last,
            skipped_at_end: if self.level.stores_last_used() {
                self.messages.last - self.messages.last_used
            } else {
                0
            },
            count: self.messages.count,
            bytes: self.messages.bytes,
            first_time: self.messages.first_time.0,
            last_time: self.messages.last_time.0,
            last_msg_id: self.last_msg_id.clone(),
            window_head,
            window_next,
            has_foreign_subjects: self.has_foreign_subjects,
            subjects: self.messages.subjects.len() as u64,
            aged: self.messages.aged,
            aged_time: self.messages.aged_time.0,
            restoring: self.restoring,
            restored_to: self.restored_to,
            possible_loss: self.possible_loss,
            earlier_losses: self.earlier_losses.clone(),
            replacements_kept: self.replacements.kept,
            surplus_from: self.messages.triggers.surplus_from,
            surplus_count: self.messages.triggers.surplus.count,
            surplus_bytes: self.messages.triggers.surplus.bytes,
            sweeping_erasure: self.erasures.sweeping,
            delayed_seq: self.messages.triggers.delayed.map(|(seq, _)| seq),
            delayed_since: self.messages.triggers.delayed.map(|(_, since)| since.0),
            revision: self.revision,
            sweeps: self.messages.sweeps.stored(),
            expiries_sweep_from: self.expiries.sweep_from,
            transactions_version: self.messages.transactions.version,
            committed_at: self.messages.transactions.committed_at.0,
            age_holds: self.messages.transactions.holds.age.clone(),
            brief_holds: self.messages.transactions.holds.brief.clone(),
            released_at: self.messages.transactions.holds.released_at.0,
            released_to: self.messages.transactions.holds.released_to,
            overfull_since: self.messages.transactions.holds.overfull_since.map(|since| since.0),
            log_start: if self.level.stores_log_start() { self.messages.log_start.exact } else { 0 },
            log_start_steps: self
                .level
                .stores_log_start_steps()
                .then(|| self.messages.log_start.stored_steps()),
            unconfirmed_copies: self
                .unconfirmed_copies
                .iter()
                .map(|(group, from)| (group.0, from.0))
                .collect(),
        };
        Some(StateRow::put(RowKind::State, &[], value.encode_to_vec()))
    }
}

/// Rebuilds a state machine from its checkpoint rows.
#[derive(Debug, Default)]
pub struct Loading {
    machine: StreamMachine,
    state: Option<StateValue>,
    /// Pages of the duplicate window, which can only be loaded after the state row.
    window: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Subject pages, which supersede the rows of individual subjects.
    subjects: BTreeMap<Vec<u8>, Vec<u8>>,
    progress: StoredProgress,
}

impl Loading {
    /// Loads the latest value of a row, once per key. Any order works, but the order of kinds is fastest.
    pub fn take(&mut self, kind: RowKind, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let machine = &mut self.machine;
        match kind {
            RowKind::State if key.starts_with(Removal::KEY_PREFIX) => {
                machine.recent_removals.load_row(key, value)?
            }
            RowKind::State if key.starts_with(Erasure::KEY_PREFIX) => {
                machine.erasures.list.load_row(key, value)?
            }
            RowKind::State if key.starts_with(replaced_objects::KEY_PREFIX) => {
                machine.replacements.load_row(key, value)?
            }
            RowKind::State => {
                let state = StateValue::decode(value);
                let state = state.map_err(|error| Undecodable(format!("State row: {error}")))?;
                let subjects = usize::try_from(state.subjects).unwrap_or(usize::MAX);
                machine.messages.subjects.reserve(subjects.min(EXPECTED_MAX));
                self.state = Some(state);
            }
            RowKind::Level => machine.level = level_of_row(value)?,
            RowKind::Subject => machine.messages.subjects.load_row(key, value)?,
            RowKind::SubjectPage => {
                self.subjects.insert(key.to_vec(), value.to_vec());
            }
            RowKind::Deleted => machine.messages.deleted.load_row(key, value)?,
            RowKind::Exempt => machine.messages.exempt.load_row(key, value)?,
            RowKind::Overdue => machine.messages.overdue.load_row(key, value)?,
            RowKind::Expiry => machine.expiries.load_row(key, value)?,
            RowKind::Marker => machine.pending_markers.load_row(key, value)?,
            RowKind::Schedule => machine.schedules.load_row(key, value)?,
            RowKind::Source => machine.sources.load_row(key, value)?,
            RowKind::Site => machine.site.load_state(value)?,
            RowKind::ParkedConsumer => machine.site.load_parked(key, value)?,
            RowKind::DeferredRemoval => machine.site.load_deferred(key, value)?,
            RowKind::LateArrival => machine.site.load_late(key, value)?,
            RowKind::Tier => machine.messages.tier.load_state(value)?,
            RowKind::TierObject => machine.messages.tier.load_object(value)?,
            RowKind::Producer => machine.producers.load_row(key, value)?,
            RowKind::Transaction => machine.messages.transactions.load_row(value)?,
            RowKind::TransactionEnd => machine.messages.transactions.load_end(value)?,
            RowKind::TimeSpan => machine.messages.times.load_row(key, value)?,
            RowKind::Dedup => {
                self.window.insert(key.to_vec(), value.to_vec());
            }
            RowKind::Consumer => machine.consumers.insert(name_of_key(key)?, Ledger::decode(value)?),
            RowKind::ConsumerProgress => self.progress.load_row(key, value)?,
            RowKind::Meta
            | RowKind::MetaStream
            | RowKind::MetaNode
            | RowKind::MetaResource
            | RowKind::MetaAudit
            | RowKind::MetaPartitioned => {
                return Err(Undecodable(format!("{kind:?} row in a stream's state")));
            }
        }
        Ok(())
    }

    /// Returns the loaded state machine, which is unconfigured if there were no rows.
    pub fn finish(self) -> Result<StreamMachine, Undecodable> {
        let Self { mut machine, state, window, subjects, progress } = self;
        machine.consumers.loaded(progress)?;
        machine.messages.subjects.load_pages(&subjects)?;
        machine.messages.times.is_enabled = machine.level.indexes_record_times();
        machine.messages.transactions.holds.is_enabled = machine.level.holds_hidden_messages();
        machine.messages.enable_sweeps(machine.level);
        let is_empty =
            machine.messages.subjects.len() == 0 && window.is_empty() && machine.consumers.is_empty();
        match state {
            Some(state) => machine.load_state(state, &window)?,
            None if is_empty => return Ok(machine),
            None => return Err(Undecodable("stream state has rows but no state row".into())),
        }
        machine.site_mut().note_stranded();
        machine.check_counts()?;
        machine.update_trigger_hold();
        Ok(machine)
    }
}

impl Default for StreamMachine {
    fn default() -> Self {
        Self {
            level: FeatureLevel::default(),
            settings: None,
            created: Timestamp::ZERO,
            revision: 0,
            clock: Timestamp::ZERO,
            ticked: Timestamp::ZERO,
            left_some_due: false,
            messages: super::messages::Messages::default(),
            expiries: Expiries::default(),
            pending_markers: PendingMarkers::default(),
            schedules: Schedules::default(),
            replacements: Replacements::default(),
            window: DuplicateWindow::default(),
            producers: Producers::default(),
            sources: Sources::default(),
            site: SiteState::default(),
            unconfirmed_copies: BTreeMap::new(),
            last_msg_id: String::new(),
            has_foreign_subjects: false,
            consumers: Consumers::default(),
            losses: super::losses::Losses::default(),
            recent_removals: removal_log::RecentRemovals::default(),
            erasures: super::erasures::Erasures::default(),
            restoring: false,
            restored_to: 0,
            possible_loss: None,
            earlier_losses: Vec::new(),
            dirty: false,
            dirty_level: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::command::StreamCommand;

    use super::*;
    use crate::stream::EntryId;
    use crate::testing::MemoryView;

    fn apply(machine: &mut StreamMachine, command: &StreamCommand) {
        machine.apply_entry(EntryId::in_first_term(1), command, &MemoryView::default()).unwrap();
    }

    fn reloaded(rows: Vec<StateRow>) -> StreamMachine {
        let mut loading = Loading::default();
        for row in rows {
            loading.take(row.kind, &row.key, &row.value.unwrap()).unwrap();
        }
        loading.finish().unwrap()
    }

    #[test]
    fn the_level_survives_a_checkpoint_before_the_first_configuration_and_never_falls() {
        let mut machine = StreamMachine::new();
        apply(&mut machine, &StreamCommand::RaiseLevel { level: FeatureLevel(2) });

        let mut machine = reloaded(machine.dirty_rows());
        apply(&mut machine, &StreamCommand::RaiseLevel { level: FeatureLevel(1) });

        assert_eq!(machine.level(), FeatureLevel(2));
        assert_eq!(reloaded(machine.all_rows()).level(), FeatureLevel(2));
    }

    #[test]
    fn a_stream_at_the_first_level_writes_no_level_row() {
        let (mut machine, now) = (StreamMachine::new(), Timestamp(1));

        apply(
            &mut machine,
            &StreamCommand::Configure { now, created: now, revision: 1, config: Box::default() },
        );

        let kinds: Vec<RowKind> = machine.dirty_rows().iter().map(|row| row.kind).collect();
        assert_eq!(kinds, [RowKind::State]);
    }
}
