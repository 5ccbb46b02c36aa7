//! A stream's role between sites: origin, standby, or fenced.
//!
//! ```text
//!            promote (Configure)             Fence
//!  standby  -------------------->  origin  -------->  fenced
//!     ^                              ^     <--------    |
//!     |                                     Reclaim     |
//!     +------------------ rejoin (Configure) -----------+
//! ```
//!
//! A standby and a fenced stream are *frozen*: they refuse writes, and no limit, age or TTL removes a message. So a standby
//! holds everything that its origin has, and a fenced stream keeps what it never replicated. The origin's durable consumers
//! are *parked* meanwhile: kept as documents, and made consumers again by a promotion.
//!
//! Nothing here sees the whole state machine, which lends some of its parts to a [`Site`] or a [`SiteMut`], and carries out the
//! [`Effects`] that they return (`site_commands.rs`).
//!
//! | file | is |
//! |---|---|
//! | `effects` | the changes to the rest of the stream |
//! | `role` | the roles, each with its own state |
//! | `transitions` | the commands and configurations that change the role |
//! | `consumers` | which consumers a standby gets, and how a promotion restores them |
//! | `survey` | those consumers, as the site commands see them |
//! | `follow` | how a standby applies its origin's changes |
//! | `carried` | how a standby and a backup get each part of this state |
//! | `cut` | the removals that a standby defers until it has the messages that caused them |
//! | `size_limits` | the lower limits that a standby takes only after the removals that made room for them |
//! | `point` | the latest state of its origin that a standby between two cuts can return to |
//! | `late` | the messages beyond that state, from the promotion until another stream has them |
//! | `promotion_gap` | which promotions and recoveries leave a gap |
//! | `transactions` | open transactions in a standby, a backup and a new history |
//! | `terms` | which leader assigned which sequences |
//! | `leases` | when an origin stored the messages since its last contact with a standby |
//! | `pauses` | when an origin stored nothing |
//! | `erasures` | secure deletes, at an origin and at its standbys |
//! | `journal` | recent changes of an origin, for its feeds |
//! | `backup_cut` | what `levee backup` takes from a stream besides its messages |
//! | `older_levels` | the rules of a standby at older feature levels |
//! | `rows` | the stored form |
//! | `invariants` | what each role implies for the rest of the state |

mod backup_cut;
mod carried;
mod consumers;
mod cut;
mod effects;
mod erasures;
mod follow;
mod invariants;
pub(crate) mod journal;
mod late;
mod leases;
mod older_levels;
mod pauses;
mod point;
mod promotion_gap;
mod role;
mod rows;
mod size_limits;
mod survey;
mod terms;
mod transactions;
mod transitions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use levee_protocol::api::site::terms::Terms;
use levee_protocol::api::site::{InfoRequest, Replication, Role};
use levee_protocol::api::{ApiError, RetentionPolicy, StreamConfig};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{ConsumerState, Home, Lineage, Promotion, SourcePosition, TransactionSummary};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;

pub(super) use self::backup_cut::BackupDraft;
use self::cut::Deferred;
pub(super) use self::effects::{Effect, Effects, Reconfigure};
use self::erasures::ErasureLog;
pub(crate) use self::journal::Journal;
pub use self::late::LateArrivals;
use self::late::LateSeqs;
use self::leases::Lease;
use self::pauses::Pauses;
use self::role::{FencedBy, RoleState};
use super::messages::Messages;
use super::mirror::{Origin, Sources};
use super::state::Settings;
use super::{MessageView, gap};
use crate::consumer::Consumers;
use crate::old_rules::Rules;

/// A stream as the rules between sites read it: their own state, and the parts of the stream that they depend on.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a> {
    pub(super) state: &'a SiteState,
    pub(super) messages: &'a Messages,
    pub(super) consumers: &'a Consumers,
    pub(super) sources: &'a Sources,
    pub(super) level: FeatureLevel,
    pub(super) settings: Option<&'a Arc<Settings>>,
    pub(super) created: Timestamp,
    pub(super) clock: Timestamp,
}

/// A [`Site`] that applies a command. It may change its state, the messages and the consumers, and returns [`Effects`] for the rest.
pub(crate) struct SiteMut<'a> {
    pub(super) state: &'a mut SiteState,
    pub(crate) messages: &'a mut Messages,
    pub(super) consumers: &'a mut Consumers,
    pub(super) sources: &'a Sources,
    pub(crate) level: FeatureLevel,
    pub(super) settings: Option<&'a Arc<Settings>>,
    pub(super) created: Timestamp,
    /// A copy. The stream's own clock moves by [`Effect::AdvanceClock`].
    pub(crate) clock: Timestamp,
}

/// Everything that a stream keeps because of other sites.
#[derive(Debug, Default)]
pub(crate) struct SiteState {
    role: RoleState,
    common: CommonState,
    /// Archived consumers, as JSON.
    parked: BTreeMap<ConsumerName, ConsumerState>,
    is_dirty: bool,
    dirty_parked: BTreeSet<ConsumerName>,
    /// Empty. It knows which rows of a former standby the next checkpoint must delete.
    unused_deferred: Deferred,
    late: LateSeqs,
    journal: Journal,
    pauses: Pauses,
}

/// What a stream has in any role.
#[derive(Clone, Debug, Default)]
struct CommonState {
    /// `None` while the stream has neither followed an origin nor been promoted.
    lineage: Option<Lineage>,
    /// The former origin, until it is known to be fenced.
    unfenced: Option<RemoteStream>,
    standbys: BTreeSet<RemoteStream>,
    erasures: ErasureLog,
    /// Inherited from an origin. A backup does not get it, because a restored copy may run beside the stream.
    home: Option<Home>,
    /// What the last promotion has set aside, after what earlier ones have and no other stream has yet.
    late: Vec<LateArrivals>,
    /// The transactions at the beginning of the present history, if that aborted the open ones.
    aborted: Option<TransactionSummary>,
    /// The point of the last promotion, and the time of the last message that had arrived by then.
    inherited: Option<(u64, i64)>,
    terms: Terms,
    /// The Raft term of the last of them, if this group began it.
    raft_term: Option<u64>,
    leases: Vec<Lease>,
    /// The stream's next history is to begin with a gap.
    wants_gap: bool,
}

impl SiteState {
    /// Starts over for a new role. Late arrivals outlast every role, because the store holds them.
    fn reset(&mut self, role: RoleState, state: CommonState) {
        self.enter(role);
        let late = std::mem::take(&mut self.common.late);
        *self.edit() = CommonState { late, ..state };
    }

    /// The state, to be changed.
    fn edit(&mut self) -> &mut CommonState {
        self.is_dirty = true;
        &mut self.common
    }

    fn park(&mut self, name: ConsumerName, consumer: ConsumerState) {
        self.dirty_parked.insert(name.clone());
        self.parked.insert(name, consumer);
    }

    fn take_parked(&mut self) -> BTreeMap<ConsumerName, ConsumerState> {
        self.dirty_parked.extend(self.parked.keys().cloned());
        std::mem::take(&mut self.parked)
    }
}

impl SiteMut<'_> {
    fn read(&self) -> Site<'_> {
        let Self { level, settings, created, clock, sources, .. } = *self;
        Site {
            state: self.state,
            messages: self.messages,
            consumers: self.consumers,
            sources,
            level,
            settings,
            created,
            clock,
        }
    }
}

impl<'a> Site<'a> {
    fn config(self) -> Option<&'a StreamConfig> {
        self.settings.map(|settings| &settings.config)
    }

    /// The stream's role.
    #[must_use]
    pub fn role(self) -> Role {
        match self.state.role {
            RoleState::Fenced(_) => Role::Fenced,
            RoleState::Standby(_) => Role::Standby,
            RoleState::Origin if self.config().is_some_and(|config| config.mirror.is_some()) => Role::Mirror,
            RoleState::Origin => Role::Origin,
        }
    }

    /// Which stream this is, across sites. A standby has a lineage of its own only until it reaches its origin.
    #[must_use]
    pub fn lineage(self) -> Lineage {
        let own = || Lineage::new(self.config().map_or("", |config| config.name.as_str()), self.created);
        self.state.common.lineage.clone().unwrap_or_else(own)
    }

    /// When the stream was first created, in any site.
    #[must_use]
    pub fn born(self) -> i64 {
        self.recorded_lineage().map_or(self.created.0, |lineage| lineage.born)
    }

    /// Whether the stream is past its first epoch.
    #[must_use]
    pub fn was_promoted(self) -> bool {
        self.recorded_lineage().is_some_and(|lineage| !lineage.promotions.is_empty())
    }

    /// The epoch that the stream's last change of sites began; 1 if there was none.
    #[must_use]
    pub fn promoted_epoch(self) -> u64 {
        self.recorded_lineage().map_or(1, Lineage::promoted_epoch)
    }

    /// Whether a promotion has lost the message that was stored at `stored_at`, and has skipped or reused its sequence. Reads a
    /// message only if that is possible. A time before the stream's creation is from a client that makes up its ack subjects.
    #[must_use]
    pub fn has_replaced(self, view: &dyn MessageView, seq: Seq, stored_at: Timestamp) -> bool {
        // A cut-off origin also stores messages after the promotion.
        let may_have_lost = |promotion: &Promotion| promotion.after_seq < seq.0;
        let Some(lineage) = self.recorded_lineage() else { return false };
        stored_at.0 >= lineage.born
            && lineage.promotions.iter().any(may_have_lost)
            && (gap::contains(self.messages, lineage, seq)
                || matches!(view.record(seq), Ok(Some(record)) if record.timestamp != stored_at))
    }

    /// The recorded lineage, which a stream has only if it took part in a failover or followed an origin.
    pub(super) fn recorded_lineage(self) -> Option<&'a Lineage> {
        self.state.common.lineage.as_ref()
    }

    /// The latest time that the message of a sequence can have had, if the stream got that sequence as a standby.
    pub(crate) fn inherited_time(self, seq: u64) -> Option<i64> {
        self.state.common.inherited.filter(|(point, _)| seq <= *point).map(|(_, time)| time)
    }

    /// The lineage that a standby has adopted from its origin, if it has reached one.
    #[must_use]
    pub fn followed_lineage(self) -> Option<Lineage> {
        // An ordinary mirror that was made a standby knows only its origin's identity.
        let mirrored = || {
            let origin = self.source("");
            let lineage = Lineage { identity: origin.identity, born: origin.created, promotions: Vec::new() };
            (!lineage.identity.is_empty()).then_some(lineage)
        };
        self.state.common.lineage.clone().or_else(mirrored)
    }

    /// How many of its origin's removals a standby has seen.
    pub(crate) fn origin_removed(self) -> u64 {
        self.state.standby().and_then(|standby| standby.origin_removed).unwrap_or(0)
    }

    /// The configuration that a standby of this stream takes over with.
    #[must_use]
    pub fn origin_config(self) -> Option<&'a StreamConfig> {
        let Some(standby) = self.state.standby() else { return self.config() };
        standby.interim_config.as_deref().or(standby.origin_config.as_deref())
    }

    /// The former origin that has to be fenced.
    #[must_use]
    pub fn unfenced_origin(self) -> Option<&'a RemoteStream> {
        self.state.common.unfenced.as_ref()
    }

    /// The standbys that follow this stream, connected or not.
    #[must_use]
    pub fn standbys(self) -> &'a BTreeSet<RemoteStream> {
        &self.state.common.standbys
    }

    /// Whether the stream has standbys, or has come from another site.
    #[must_use]
    pub fn is_replicated(self) -> bool {
        !self.state.common.standbys.is_empty() || self.promoted_epoch() > 1
    }

    /// The home that it has inherited from an origin. Without one, it reads other streams under its own site and creation time.
    #[must_use]
    pub const fn inherited_home(self) -> Option<&'a Home> {
        self.state.common.home.as_ref()
    }

    /// The home that a standby of this stream inherits.
    pub(crate) fn home_for_standby(self) -> Option<Home> {
        let is_own = self.role() != Role::Standby;
        let own = || is_own.then_some(Home { site: String::new(), created: self.created.0 });
        self.state.common.home.clone().or_else(own)
    }

    /// The site that has fenced the stream.
    #[must_use]
    pub fn fenced_by(self) -> Option<&'a str> {
        self.state.fence().map(|fence| fence.site.as_str())
    }

    /// What the replicated state says of the stream's role. Lags are known only to its leader.
    pub(super) fn replication(self, request: &InfoRequest) -> Replication {
        let (role, state, config) = (self.role(), &self.state.common, self.config());
        let lineage = if role == Role::Standby { self.followed_lineage() } else { Some(self.lineage()) };
        let followed = config.and_then(|config| config.mirror.as_ref()?.site());
        let origin_config = self.origin_config().filter(|_| request.config);
        let (point, standby) = (self.promotion_point(), self.state.standby());
        Replication {
            stream: config.map(|config| config.name.clone()).unwrap_or_default(),
            role,
            site: self.fenced_by().or(followed).unwrap_or_default().to_owned(),
            epoch: lineage.as_ref().map_or(1, Lineage::epoch),
            lineage,
            mirrored: self.mirror_position().and_then(|position| position.history).map(Box::new),
            home: state.home.clone(),
            last_seq: self.messages.last,
            messages: self.messages.count,
            origin_removed: self.origin_removed(),
            messages_after: self.messages.count_from(request.after_seq.saturating_add(1)),
            consumers: self.replicated_consumers().count(),
            sync_site: config.and_then(StreamConfig::sync_site).unwrap_or_default().to_owned(),
            promotion_seq: (point < self.messages.last).then_some(point),
            late_messages: self.messages.count_from(point + 1),
            has_caught_up: standby.is_some_and(|standby| standby.has_caught_up),
            set_aside: self.set_aside_report().map(Box::new),
            transactions: self.transaction_summary().map(Box::new),
            aborted_transactions: state.aborted.clone().map(Box::new),
            is_drained: standby.is_some_and(|standby| standby.drained_seq == Some(self.messages.last)),
            unfenced_site: state.unfenced.as_ref().map(|origin| origin.site.clone()).unwrap_or_default(),
            origin_config: origin_config.cloned().map(Box::new),
            ..Replication::default()
        }
    }

    /// The settings that `config` gives in the stream's present role.
    pub(super) fn settings_for(self, config: &StreamConfig) -> Settings {
        let settings = Settings::of(config);
        match self.state.role {
            RoleState::Origin => settings,
            RoleState::Standby(_) | RoleState::Fenced(_) => {
                settings.frozen(self.state.followed_config().unwrap_or(config).duplicate_window)
            }
        }
    }

    /// Why a frozen stream refuses a write.
    pub(super) fn frozen_error(self) -> ApiError {
        match self.state.fence() {
            Some(FencedBy { site, epoch }) => ApiError::stream_fenced(site, epoch),
            None => {
                ApiError::stream_is_standby(self.config().and_then(StreamConfig::standby_of).unwrap_or(""))
            }
        }
    }

    /// Whether the stream is a standby or fenced.
    #[inline]
    #[must_use]
    pub fn is_frozen(self) -> bool {
        self.settings.is_some_and(|settings| settings.is_frozen)
    }

    pub(crate) fn journal(self) -> &'a Journal {
        &self.state.journal
    }

    pub(super) fn source(self, key: &str) -> Origin {
        self.sources.position(key, self.config(), self.recorded_lineage(), self.messages)
    }

    pub(super) fn source_position(self, key: String) -> SourcePosition {
        let origin = self.source(&key);
        // A mirror's position is not sent with each message, and an outdated witness would stop the mirror without cause.
        let witness = if key.is_empty() { 0 } else { origin.witness };
        SourcePosition { key, seq: origin.seq, history: origin.ancestry.history(&origin.identity), witness }
    }

    /// Of a mirror or its standby: the position in the mirrored origin, if its history is known. A mirror never goes back, so
    /// that history also holds for each of its earlier states.
    pub(crate) fn mirror_position(self) -> Option<SourcePosition> {
        self.origin_config()?.mirror.as_ref()?;
        Some(self.source_position(String::new())).filter(|position| position.history.is_some())
    }

    /// The start of the log, as readers see it in this role.
    pub(super) fn log_start(self) -> Seq {
        // A standby does not learn why its origin removed a message.
        let follows_first = self.role() == Role::Standby
            && self.config().is_some_and(|config| {
                config.retention == RetentionPolicy::Limits
                    && config.max_msgs_per_subject <= 0
                    && !(config.is_compacted() || config.allow_rollup_hdrs || config.allow_msg_ttl)
            });
        let start = match self.recorded_lineage() {
            _ if !follows_first => self.messages.log_start.exact,
            Some(lineage) if self.level.starts_log_before_gaps() => {
                gap::first_with_gaps(self.messages, lineage, self.level)
            }
            Some(_) | None => self.messages.first,
        };
        Seq(start.max(1))
    }
}
