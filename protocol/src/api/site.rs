//! Requests and responses of `$JS.API.LEVEE.SITE.*`, which `levee site` and `levee migrate` use.
//!
//! Like every API subject, these reach a linked site as `$JS.<site>.API.LEVEE.SITE.*`. Each may be sent again after a
//! timeout.
//!
//! | subject | request | response |
//! |---|---|---|
//! | `STATUS` | [`StatusRequest`] | [`SiteStatus`] |
//! | `INFO.<stream>` | [`InfoRequest`] | [`Replication`], also for a stream that is not replicated |
//! | `PROTECT` | [`ProtectRule`] | the same |
//! | `CHECK` | [`CheckRequest`] | [`Checked`] |
//! | `FENCE.<stream>` | [`FenceRequest`] | [`Replication`] |
//! | `PROMOTE.<stream>` | [`PromoteRequest`] | [`Promoted`] |
//! | `REJOIN.<stream>` | [`RejoinRequest`] | [`Rejoined`] |
//! | `SYNC.<stream>`, from feature level 7 on | the `site` for zero-loss mode | empty |
//! | `PUBLISH.<subject>`, only from a linked site | a message for the stream that captures the subject | its PubAck |
//! | `IMPORT.<stream>` | [`ImportPart`](crate::feed::ImportPart), protobuf | [`ImportResponse`] |
//! | `ACCOUNTS`, for the system account | [`StatusRequest`] | [`AccountList`] |
//! | `ACCOUNT.<account>`, for the system account | [`AccountRequest`] | that of the enclosed request |
//!
//! Servers send `REFRESH.<stream>` to make a standby follow its origin's configuration, `RECLAIM.<stream>` to promote a fenced
//! stream, and `LEADER.<stream>` with a [`LeaderNotice`].
//!
//! From feature level 6 on, `PROMOTE` also takes `"leave_gap": true`, and then reuses no sequence that the origin may have assigned.
//!
//! From feature level 4 on, `FENCE`, `PROMOTE` and `REJOIN` of a partition act on its whole stream, and the last two also take that
//! stream's name. Only a standby of [`IMPORT_SITE`] is promoted singly.
//!
//! The commands, run in west with `--from east`, are these sequences:
//!
//! - **protect:** list east's streams; for each that [`may_protect`] allows, create [`standby_config`] here with
//!   `STREAM.CREATE`. With `--all`, send `PROTECT` too, for streams that east creates later.
//! - **promote:** `CHECK`; `PROMOTE` each standby of east, downstream first. The promoted stream fences the old origin by itself.
//! - **switchover:** `CHECK` in both sites; `FENCE` all streams in east with `planned`, upstream first; poll `INFO` here until
//!   [`Replication::is_drained`]; `PROMOTE` all here with `planned`, downstream first; `REJOIN` all in east. A stream that is
//!   already an origin here only needs the last step. To call a switchover off, promote the fenced streams in east.
//! - **rejoin:** `REJOIN` each stream; poll `INFO` until it is no longer `seeding` and has caught up. Protect the streams that
//!   only the other site has.

mod accounts;
mod check;
pub mod clients;
mod config;
pub mod gap;
pub mod inventory;
pub mod outlook;
pub mod protection;
pub mod records;
pub mod rejoin;
pub mod resources;
pub mod stop_reason;
pub mod terms;
pub mod witnesses;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::accounts::{ACCOUNTS_PAGE, AccountLinks, AccountList, AccountRequest};
pub use self::check::{
    CHECK_STREAMS_MAX, CheckRequest, Checked, Conflict, ConflictKind, ConsumerSurvey, OriginLoss,
    SURVEY_ITEMS_MAX,
};
pub use self::config::{
    DIVERGED_FROM_KEY, IMPORT_SITE, ORIGIN_LOSS_KEY, STANDBY_KEY, SUSPENDED_SYNC_SITE_KEY, SYNC_SITE_KEY,
    check_replication, diverged_config, diverged_name, localized, may_protect, promoted_config,
    refreshed_config, standby_config,
};
use self::stop_reason::{REJOIN, RIVAL, StopReason};
use crate::api::StreamConfig;
use crate::api::stream_config::is_zero;
use crate::feed::{Home, Lineage, TransactionSummary};
use crate::graph::Trigger;
use crate::history::{History, Position};
use crate::ids::GroupId;
use crate::time::Nanos;

/// Streams in one [`SiteStatus`].
pub const STATUS_PAGE: usize = 256;

/// Which page of the status is wanted.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct StatusRequest {
    /// How many of the account's streams to skip, in the order of their names.
    pub offset: usize,
    /// Include [`SiteStatus::triggers`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub triggers: bool,
}

impl StatusRequest {
    /// Asks for the site's own facts only.
    #[must_use]
    pub fn without_streams() -> Self {
        Self { offset: i32::MAX as usize, ..Self::default() }
    }
}

/// The links of a site, and a page of the account's streams.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct SiteStatus {
    /// This site: its JetStream domain.
    pub site: String,
    /// How many servers can hold replicas here.
    pub servers: usize,
    /// That of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<crate::feature_level::FeatureLevel>,
    /// Present while the site runs a version whose feature level it has not reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<crate::api::upgrade::SiteUpgrade>,
    /// One for each configured remote.
    pub links: Vec<LinkStatus>,
    /// Sites whose new streams get a standby here.
    pub protects: Vec<ProtectRule>,
    /// How many streams the account has.
    pub total: usize,
    /// Up to [`STATUS_PAGE`] of them, replicated or not.
    pub streams: Vec<Replication>,
    /// Streams of the sites in `protects` that could not be given a standby here. On the first page only, and at most
    /// [`STATUS_PAGE`] for each site.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<Unprotected>,
    /// Where the triggers of the account's buses deliver, if that was requested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub triggers: Vec<Trigger>,
}

/// A stream of another site that should have a standby here, and has none.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Unprotected {
    /// The site that has the stream.
    pub site: String,
    /// Its name.
    pub stream: String,
    /// Why it has no standby.
    pub reason: String,
}

/// The link to one remote site.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct LinkStatus {
    /// The remote site.
    pub site: String,
    /// Whether there is a connection.
    pub connected: bool,
    /// How many.
    pub connections: u64,
    /// The smoothed round-trip time.
    pub rtt: Nanos,
    /// Bytes sent since the start.
    pub sent_bytes: u64,
    /// Bytes received since the start.
    pub received_bytes: u64,
    /// Bytes sent per second lately.
    pub send_rate: u64,
    /// Bytes received per second lately.
    pub receive_rate: u64,
    /// The last failure, while there is no connection.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// What a stream is to other sites.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It accepts writes.
    #[default]
    Origin,
    /// It is a mirror that can take over from its origin.
    Standby,
    /// It was an origin, and refuses writes because another site has taken over or is about to.
    Fenced,
    /// It is an ordinary mirror, of a stream in this site or another.
    Mirror,
}

/// Parameters of `INFO`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct InfoRequest {
    /// Count the messages after this sequence, in [`Replication::messages_after`].
    pub after_seq: u64,
    /// Include [`Replication::origin_config`].
    pub config: bool,
    /// Include [`Replication::survey`] and [`Replication::group`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub survey: bool,
    /// For the survey of an origin: the most replicas that its standby would have. 0 is as many as it has itself.
    pub survey_replicas: i32,
}

/// The replication state of one stream.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Replication {
    /// The stream's name.
    pub stream: String,
    /// In a status: the stream of which it is a partition. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub partition_of: String,
    /// Its role.
    pub role: Role,
    /// The site that a standby or mirror follows, or that a fenced stream has yielded to. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub site: String,
    /// 1 at first; each promotion raises it.
    pub epoch: u64,
    /// Which stream this is a copy of, and its promotions. Absent on a standby that has never reached its origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// Of a mirror: the history of its origin that it has copied, if it is known. Feature level 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirrored: Option<Box<History>>,
    /// The home that it has inherited from an origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<Home>,
    /// The last sequence.
    pub last_seq: u64,
    /// How many messages it has.
    pub messages: u64,
    /// Of a standby: how many of its origin's removals it has seen, also those that it has not applied yet.
    #[serde(skip_serializing_if = "is_zero")]
    pub origin_removed: u64,
    /// How many of its messages come after [`InfoRequest::after_seq`].
    pub messages_after: u64,
    /// Durable consumers that a promotion brings along.
    pub consumers: usize,
    /// The site whose standby must confirm each publish, in zero-loss mode. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sync_site: String,
    /// The streams of other sites that it mirrors or sources, and how far it is behind each.
    pub origins: Vec<Lag>,
    /// Whether it may lack more than `origins` says. A copy knows only of what its origin had stored when it sent the last
    /// update that arrived.
    pub is_lag_lower_bound: bool,
    /// Its standbys in other sites, and how far each is behind.
    pub standbys: Vec<Lag>,
    /// A standby whose origin is fenced and has sent everything: promoting it loses nothing.
    pub is_drained: bool,
    /// Of a standby with messages that belong to no complete state of its origin yet: the last sequence that a promotion keeps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promotion_seq: Option<u64>,
    /// How many messages follow `promotion_seq`. A promotion sets them aside.
    #[serde(skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub late_messages: u64,
    /// A standby that has equaled a state of its origin since it last connected to it. Feature level 4.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_caught_up: bool,
    /// What the stream's last promotion has set aside.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set_aside: Option<Box<SetAside>>,
    /// Its transactions. Absent if it has never had one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transactions: Option<Box<TransactionSummary>>,
    /// Those that it had when its present history began, if that may have lost writes and so aborted the open ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aborted_transactions: Option<Box<TransactionSummary>>,
    /// A rejoined standby that still copies its own former messages locally.
    pub seeding: bool,
    /// The stream was restored from an archive. It has a lineage of its own then, but stands in for the archived stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
    /// The site of a former origin that has not confirmed yet that it is fenced. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub unfenced_site: String,
    /// The configuration of the origin, if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin_config: Option<Box<StreamConfig>>,
    /// With the configuration: whether the stream has the default count of replicas, and is still to grow to three.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_growth: bool,
    /// The consumers that a promotion brings along, if they were requested and the server knows the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survey: Option<Box<ConsumerSurvey>>,
    /// With a survey: the stream's Raft group, which tells it from every earlier and later stream of its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupId>,
    /// What a standby has learned about the end of its origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin_loss: Option<OriginLoss>,
    /// In a status: why the stream's leader did not report. Only the name, role and site are known then.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl Replication {
    /// Whether it follows that site, is fenced by it, or accepts writes beside it. It can then rejoin whatever that site has.
    #[must_use]
    pub fn may_yield_to(&self, site: &str) -> bool {
        match self.role {
            Role::Standby | Role::Fenced => self.site == site,
            Role::Origin | Role::Mirror => self.standbys.iter().any(|lag| lag.site == site && lag.is_rival()),
        }
    }

    /// The state that the stream is in, or as a standby reflects. `None` if it has never reached its origin.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        Some(self.lineage.as_ref()?.position_of_copy(self.last_seq, self.messages, self.origin_removed))
    }

    /// See [`Lineage::before_missed_commits`].
    #[must_use]
    pub fn before_missed_commits(&self, origin: &Self) -> Option<u64> {
        let (own, committed_at) = (self.lineage.as_ref()?, self.transactions.as_ref()?.committed_at);
        origin.lineage.as_ref()?.before_missed_commits(own, self.last_seq, committed_at)
    }
}

/// The messages that a standby had received beyond the state to which it was promoted.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct SetAside {
    /// The stream that gets them.
    pub stream: String,
    /// How many there are.
    pub messages: u64,
    /// Whether that stream has them all. Until then, they stay on the promoted stream's disks.
    pub is_stored: bool,
    /// Why the last attempt to store them failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// How far a copy is behind its origin, as of their last contact.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Lag {
    /// The site of the other stream.
    pub site: String,
    /// Its name.
    pub stream: String,
    /// Whether the two are connected now.
    pub connected: bool,
    /// Messages that the copy lacks.
    pub messages: u64,
    /// Their size, estimated from the origin's average.
    pub bytes: u64,
    /// The time between the newest message of the origin and that of the copy. At the copy, it also grows while the origin
    /// holds back what the copy lacks.
    pub time: Nanos,
    /// The time since the last contact. Absent if there was none since this stream's leader was elected; the lag is then
    /// unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_contact: Option<Nanos>,
    /// Why replication has stopped.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl Lag {
    /// Whether the copy is so far behind that it gets a warning, and does not count as ready to take over.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.time > Nanos::from_secs(60)
    }

    /// Whether the origin refuses this standby until it rejoins.
    #[must_use]
    pub fn needs_rejoin(&self) -> bool {
        StopReason::parse(&self.error).is_some_and(StopReason::needs_rejoin)
    }

    /// The entry in [`Replication::standbys`] of the site `here` for a stream that accepts writes instead of following.
    #[must_use]
    pub fn rival(here: &str, site: String, stream: String) -> Self {
        let error =
            format!("{RIVAL}; to keep the stream of {site}, run `{REJOIN}` in {here}, or else the reverse");
        Self { site, stream, error, ..Self::default() }
    }

    /// Whether it is such an entry.
    #[must_use]
    pub fn is_rival(&self) -> bool {
        StopReason::parse(&self.error) == Some(StopReason::Rival)
    }
}

/// Gives every stream of a site a standby here, now and whenever one is created.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ProtectRule {
    /// The site with the origins.
    pub from: String,
    /// Replicas of each standby. 0 is as many as its origin has, or as this site has servers if that is fewer.
    pub replicas: i32,
    /// Remove the rule. Existing standbys stay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove: bool,
}

/// Stops writes at an origin. It has no effect on a standby, or on another stream of the same name.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct FenceRequest {
    /// The site that takes over.
    pub site: String,
    /// [`Lineage::identity`] of the stream there.
    pub identity: String,
    /// Its epoch. The origin is fenced only if its own is lower, or if `planned` is set.
    pub epoch: u64,
    /// The other site has not been promoted yet.
    pub planned: bool,
}

/// Tells a standby that its origin has a new leader, so that it need not wait for the old one's link to time out.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct LeaderNotice {
    /// The leader's server name.
    pub server: String,
}

/// Parameters of `REFRESH`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RefreshRequest {
    /// If present, the request only records `origin_loss`, and only for the standby that is this Raft group.
    pub group: Option<u64>,
    /// Absent if the standby has found its origin again.
    pub origin_loss: Option<OriginLoss>,
}

/// Makes a standby, or a fenced origin, accept writes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct PromoteRequest {
    /// The site that the stream must be following, or fenced by.
    pub from: String,
    /// Refuse unless the standby is drained. Zero-loss mode then stays on, towards the old origin.
    pub planned: bool,
}

/// The result of a promotion.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Promoted {
    /// False if the stream already accepted writes.
    pub changed: bool,
    /// The origin was in zero-loss mode and the promoted stream is not, because it has no standby yet.
    pub left_zero_loss_mode: bool,
    /// Its state now.
    pub replication: Replication,
}

/// Makes a former origin, or a standby of it, a standby of the promoted stream.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RejoinRequest {
    /// The site of the promoted stream.
    pub from: String,
    /// Report what would happen, and change nothing.
    pub dry_run: bool,
}

/// The result of a rejoin.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Rejoined {
    /// False if the stream already was a standby of that site.
    pub changed: bool,
    /// The last sequence that both streams have in common.
    pub common_seq: u64,
    /// Messages that were stored here and never reached the other site.
    pub diverged_messages: u64,
    /// The stream that keeps them. Empty if there are none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub diverged_stream: String,
    /// If the request named a partitioned stream: the result for each partition that either site had.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub partitions: BTreeMap<String, Self>,
}

/// The state of a standby after a part of an imported update.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ImportResponse {
    /// Its first sequence.
    pub first_seq: u64,
    /// Its last sequence.
    pub last_seq: u64,
    /// How many messages it has.
    pub messages: u64,
}
