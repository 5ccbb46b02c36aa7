//! The released queries that concern sites. Each only asks [`Site`](super::Site), and new queries belong there alone.

use std::collections::BTreeSet;

use levee_protocol::api::backup::Base;
use levee_protocol::api::site::{ConsumerSurvey, InfoRequest, Replication, Role};
use levee_protocol::api::{ApiError, ConsumerConflict, StreamConfig};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::{Changes, Home, Lineage, Runs};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::mirror::FetchAnswer;
use levee_protocol::time::Timestamp;

use super::site::{BackupCut, BackupDraft};
use super::{LateArrivals, MessageView, ReadFailed, StreamMachine};

impl StreamMachine {
    /// The stream's role.
    #[must_use]
    pub fn role(&self) -> Role {
        self.site().role()
    }

    /// Which stream this is, across sites. A standby has a lineage of its own only until it reaches its origin.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.site().lineage()
    }

    /// When the stream was first created, in any site.
    #[must_use]
    pub fn born(&self) -> i64 {
        self.site().born()
    }

    /// Whether the stream is past its first epoch.
    #[must_use]
    pub fn was_promoted(&self) -> bool {
        self.site().was_promoted()
    }

    /// The epoch that the stream's last change of sites began; 1 if there was none.
    #[must_use]
    pub fn promoted_epoch(&self) -> u64 {
        self.site().promoted_epoch()
    }

    /// Whether a promotion has lost the message that was stored at `stored_at`, and has skipped or reused its sequence. Reads a
    /// message only if that is possible. A time before the stream's creation is from a client that makes up its ack subjects.
    #[must_use]
    pub fn has_replaced(&self, view: &dyn MessageView, seq: Seq, stored_at: Timestamp) -> bool {
        self.site().has_replaced(view, seq, stored_at)
    }

    /// The lineage that a standby has adopted from its origin, if it has reached one.
    #[must_use]
    pub fn followed_lineage(&self) -> Option<Lineage> {
        self.site().followed_lineage()
    }

    /// The configuration that a standby of this stream takes over with.
    #[must_use]
    pub fn origin_config(&self) -> Option<&StreamConfig> {
        self.site().origin_config()
    }

    /// The former origin that has to be fenced.
    #[must_use]
    pub fn unfenced_origin(&self) -> Option<&RemoteStream> {
        self.site().unfenced_origin()
    }

    /// The standbys that follow this stream, connected or not.
    #[must_use]
    pub fn standbys(&self) -> &BTreeSet<RemoteStream> {
        self.site().standbys()
    }

    /// Whether the stream has standbys, or has come from another site.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.site().is_replicated()
    }

    /// The home that it has inherited from an origin. Without one, it reads other streams under its own site and creation time.
    #[must_use]
    pub const fn inherited_home(&self) -> Option<&Home> {
        self.site().inherited_home()
    }

    /// The site that has fenced the stream.
    #[must_use]
    pub fn fenced_by(&self) -> Option<&str> {
        self.site().fenced_by()
    }

    /// What the replicated state says of the stream's role. Lags are known only to its leader.
    #[must_use]
    pub fn replication(&self, request: &InfoRequest) -> Replication {
        Replication { is_restored: self.restored_to > 0, ..self.site().replication(request) }
    }

    /// Whether the stream is a standby or fenced.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.site().is_frozen()
    }

    /// The consumers that a promotion could not restore.
    pub fn stranded_consumers(&self) -> impl Iterator<Item = &ConsumerName> {
        self.site().stranded_consumers()
    }

    /// The consumers that would not continue unchanged if this stream, or a standby of it, were promoted with this
    /// configuration. Reads the whole state of each consumer.
    #[must_use]
    pub fn consumer_conflicts(&self, promoted: &StreamConfig) -> Vec<ConsumerConflict> {
        self.site().consumer_conflicts(promoted)
    }

    /// Why this stream can not apply `changes`. For changes that come from a client: applying them does not check their
    /// consumers, and a promotion drops those that are malformed.
    pub fn check_changes(&self, changes: &Changes) -> Result<(), ApiError> {
        self.site().check_changes(changes)
    }

    /// The oldest late arrivals that no other stream has yet.
    #[must_use]
    pub fn late_arrivals(&self) -> Option<&LateArrivals> {
        self.site().late_arrivals()
    }

    /// The first live message or late arrival from a sequence on.
    #[must_use]
    pub fn next_stored(&self, from: Seq) -> Option<Seq> {
        self.site().next_stored(from)
    }

    /// The next part of `late`, for a stream that has imported the sequences up to `after`.
    pub fn read_late(
        &self,
        late: &LateArrivals,
        after: u64,
        view: &dyn MessageView,
    ) -> Result<FetchAnswer, ReadFailed> {
        self.site().read_late(late, after, view)
    }

    /// The last sequence that a promotion keeps in the stream.
    #[must_use]
    pub fn promotion_point(&self) -> u64 {
        self.site().promotion_point()
    }

    /// Reads the configuration of every consumer that a promotion brings along. `replicas_max`, if positive, limits
    /// the replicas of the promoted stream.
    #[must_use]
    pub fn survey_consumers(&self, replicas_max: i32) -> ConsumerSurvey {
        self.site().survey_consumers(replicas_max)
    }

    /// The version that a standby confirms. Until its feed has led it to a cut, its own may be that of another history.
    #[must_use]
    pub const fn confirmed_transactions(&self) -> u64 {
        self.site().confirmed_transactions()
    }

    /// The live messages that no copy which is made now may show. Beyond its last cut, a standby may have only a part of a
    /// committed transaction.
    #[must_use]
    pub fn uncommitted(&self) -> Runs {
        self.site().uncommitted()
    }

    /// Describes the stream for a reader that has `base`.
    #[must_use]
    pub fn backup_cut(&self, base: Option<&Base>, view: &dyn MessageView) -> BackupCut {
        let continued = self.site().continuation(base, view).unwrap_or(None);
        self.site().draft_after(continued, &self.carried()).finish()
    }

    /// The first half of [`Self::backup_cut`]. Fails if the message that identifies `base` cannot be read.
    #[doc(hidden)]
    pub fn backup_draft(
        &self,
        base: Option<&Base>,
        view: &dyn MessageView,
    ) -> Result<BackupDraft, ReadFailed> {
        let continued = self.site().continuation(base, view)?;
        Ok(self.site().draft_after(continued, &self.carried()))
    }
}
