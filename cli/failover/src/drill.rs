//! Whether a promotion would work now in one account, and what it would lose.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::{
    Conflict, ConflictKind, InfoRequest, OriginLoss, Replication, Role, SURVEY_ITEMS_MAX, may_protect,
};
use serde::Serialize;

use crate::copies::{is_other_stream, is_same_stream, is_standby_of, outranks};
use crate::loss::AcknowledgedLoss;
use crate::{SiteView, Topology};

/// What is known about one account.
#[derive(Debug)]
pub struct Evidence<'a> {
    /// The site that would take over.
    pub here: &'a SiteView,
    /// The site whose loss is rehearsed.
    pub from: &'a str,
    /// That site, unless it did not respond.
    pub there: Option<&'a SiteView>,
    /// Of the standbys here.
    pub standbys: Topology,
    /// Of the streams there, or empty.
    pub origins: Topology,
    /// Why streams of the other site could not get a standby.
    pub obstacles: BTreeMap<String, String>,
}

/// The names are those of the JSON output. A partitioned stream has the last that applies to one of its partitions.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// A promotion is not meant to cover it.
    Skipped,
    /// A promotion would work.
    Ready,
    /// A consumer that is part of the lag.
    Behind,
    /// It has no standby that follows it, or none that is known to have what zero-loss mode promises.
    Unprotected,
    /// A conflict stands in the way.
    WouldFail,
}

/// The result for a stream.
#[derive(Debug, Serialize)]
pub struct StreamRow {
    /// Its name.
    pub stream: String,
    /// The verdict.
    pub result: Verdict,
    /// The reason, for the operator.
    pub detail: String,
    /// Absent if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_messages: Option<u64>,
    /// Whether more than `missing_messages` may be missing.
    pub is_lower_bound: bool,
    /// Absent if it has no standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acknowledged_loss: Option<AcknowledgedLoss>,
    /// The results for its consumers.
    pub consumers: Vec<ConsumerRow>,
    /// They were checked too: those with conflicts are listed first.
    pub consumers_not_listed: usize,
}

impl StreamRow {
    /// A row without counts or consumers.
    #[must_use]
    pub fn new(stream: &str, result: Verdict, detail: String) -> Self {
        Self {
            stream: stream.to_owned(),
            result,
            detail,
            missing_messages: None,
            is_lower_bound: false,
            acknowledged_loss: None,
            consumers: Vec::new(),
            consumers_not_listed: 0,
        }
    }

    /// Whether the drill fails because of it.
    #[must_use]
    pub const fn is_problem(&self) -> bool {
        matches!(self.result, Verdict::Unprotected | Verdict::WouldFail)
    }
}

/// The result for a consumer.
#[derive(Clone, Debug, Serialize)]
pub struct ConsumerRow {
    /// Its name.
    pub consumer: String,
    /// The verdict.
    pub result: Verdict,
    /// The reason, for the operator.
    pub detail: String,
}

impl ConsumerRow {
    fn new(consumer: &str, result: Verdict, detail: &str) -> Self {
        Self { consumer: consumer.to_owned(), result, detail: detail.to_owned() }
    }
}

/// The standbys that `promote --all` would promote.
pub fn promotable<'a>(
    here: &'a SiteView,
    from: &'a str,
    there: Option<&'a SiteView>,
) -> impl Iterator<Item = &'a str> {
    let is_promoted =
        move |stream: &&Replication| is_standby_of(stream, from) && loss_of(stream, there).is_none();
    here.streams.values().filter(is_promoted).map(|stream| stream.stream.as_str())
}

impl Evidence<'_> {
    /// The streams that the other site is or was the origin of.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let standbys = self.here.streams.values().filter(|stream| is_standby_of(stream, self.from));
        let origins = self
            .there
            .iter()
            .flat_map(|there| there.streams.values())
            .filter(|stream| stream.role != Role::Standby);
        let remembered = self.obstacles.keys().filter(|_| self.there.is_none());
        standbys.chain(origins).map(|stream| &stream.stream).chain(remembered).map(String::as_str)
    }

    /// What would be lost between the streams `promoted` and those that they feed or are fed by.
    #[must_use]
    pub fn warnings(&self, promoted: &BTreeSet<&str>) -> Vec<Conflict> {
        let topology = if self.there.is_some() { &self.origins } else { &self.standbys };
        let has_standby = |name: &str| self.standby(name).is_some();
        let cuts = topology.cuts(promoted, has_standby).into_iter().map(|cut| {
            let reason = format!("{}, and {} would not be promoted", cut.edge, cut.staying);
            Conflict::new(cut.moving, ConflictKind::Split, reason).warning()
        });
        let misdirected =
            topology.misdirected_readers(promoted, self.here).into_iter().map(Conflict::warning);
        cuts.chain(misdirected).chain(topology.zero_loss_conflicts(promoted)).collect()
    }

    /// The request with which a stream's origin counts the messages that a promotion would not keep. `None` if it can not.
    #[must_use]
    pub fn count_request(&self, name: &str) -> Option<InfoRequest> {
        let standby = self.standby(name).filter(|standby| standby.error.is_empty())?;
        let after_seq = standby.promotion_seq.unwrap_or(standby.last_seq);
        self.origins.streams.contains_key(name).then(|| InfoRequest { after_seq, ..InfoRequest::default() })
    }

    /// The result for a stream, given its conflicts in one line, and the count from [`Self::count_request`].
    #[must_use]
    pub fn row(&self, name: &str, blockers: Option<String>, missing: Option<u64>) -> StreamRow {
        let from = self.from;
        let Some(standby) = self.standby(name) else {
            return self.without_standby(name);
        };
        match loss_of(standby, self.there) {
            Some(loss @ OriginLoss::Deleted) => {
                return StreamRow::new(
                    name,
                    Verdict::Skipped,
                    format!("{}; a promotion skips it", loss.describe(from)),
                );
            }
            Some(loss @ OriginLoss::Recreated) => {
                let detail = format!("{}; delete the standby to protect the new stream", loss.describe(from));
                return self.wholly_lost(name, detail);
            }
            None => {}
        }
        let lag = standby.origins.first();
        let stopped =
            lag.filter(|lag| self.there.is_some() && (!lag.connected || lag.is_long())).map(|lag| {
                if lag.connected {
                    return format!("it is {} s behind its origin", lag.time.to_std().as_secs());
                }
                let cause = if lag.error.is_empty() { "it is disconnected" } else { &lag.error };
                format!("it does not follow its origin: {cause}")
            });
        let details = self.standbys.streams.get(name).unwrap_or(standby);
        let loss = AcknowledgedLoss::of(details, self.here.name());
        let mut row = match (blockers, stopped) {
            (Some(reason), _) => StreamRow::new(name, Verdict::WouldFail, reason),
            (None, Some(reason)) => StreamRow::new(name, Verdict::Unprotected, reason),
            (None, None) if loss == AcknowledgedLoss::PossibleInZeroLossMode => {
                StreamRow::new(name, Verdict::Unprotected, loss.label().to_owned())
            }
            (None, None) => StreamRow::new(name, Verdict::Ready, loss.label().to_owned()),
        };
        (row.acknowledged_loss, row.consumers) = (Some(loss), self.consumers(details));
        row.consumers_not_listed = details.consumers.saturating_sub(row.consumers.len());
        (row.missing_messages, row.is_lower_bound) = match missing {
            Some(messages) => (Some(messages), false),
            None => {
                let known = lag.filter(|lag| lag.last_contact.is_some());
                (known.map(|lag| lag.messages.saturating_add(standby.late_messages)), !standby.is_drained)
            }
        };
        row
    }

    fn standby(&self, name: &str) -> Option<&Replication> {
        self.here.streams.get(name).filter(|local| is_standby_of(local, self.from))
    }

    fn without_standby(&self, name: &str) -> StreamRow {
        let (local, origin) = (self.here.streams.get(name), self.origins.streams.get(name));
        let skipped = |reason: &str| StreamRow::new(name, Verdict::Skipped, reason.to_owned());
        let config = origin.and_then(|origin| origin.origin_config.as_deref());
        if let Some(Err(reason)) = config.map(|config| may_protect(config, self.here.name())) {
            return skipped(reason);
        }
        let reason = match (local, origin) {
            (_, Some(origin)) if origin.role == Role::Fenced => {
                return skipped(&format!("{} has handed it over to {}", self.from, origin.site));
            }
            (Some(local), Some(origin)) if is_same_stream(local, origin) && outranks(local, origin) => {
                return skipped("it was promoted here");
            }
            (Some(local), Some(origin)) if is_same_stream(local, origin) => {
                "the copy here does not follow it; run `levee site rejoin`".to_owned()
            }
            _ if self.obstacles.contains_key(name) => self.obstacles[name].clone(),
            (Some(_), _) => "this site has a different stream of that name".to_owned(),
            (None, _) => "it has no standby here".to_owned(),
        };
        self.wholly_lost(name, reason)
    }

    fn wholly_lost(&self, name: &str, reason: String) -> StreamRow {
        let mut row = StreamRow::new(name, Verdict::Unprotected, reason);
        if let Some(origin) = self.origins.streams.get(name) {
            let lost = |consumer: &String| {
                ConsumerRow::new(consumer, Verdict::Unprotected, "its stream has no standby here")
            };
            (row.missing_messages, row.consumers) =
                (Some(origin.messages), consumer_names(origin).iter().map(lost).collect());
            row.consumers_not_listed = origin.consumers.saturating_sub(row.consumers.len());
        }
        row
    }

    fn consumers(&self, standby: &Replication) -> Vec<ConsumerRow> {
        let row =
            |name: &str, verdict, detail: &str| (name.to_owned(), ConsumerRow::new(name, verdict, detail));
        let copied = consumer_names(standby);
        let mut rows = BTreeMap::new();
        // Only if the standby's list is complete: it may be cut short.
        if copied.len() == standby.consumers && copied.len() < SURVEY_ITEMS_MAX {
            let at_origin = self.origins.streams.get(&standby.stream).map(consumer_names).unwrap_or_default();
            rows.extend(
                at_origin.iter().map(|name| row(name, Verdict::Behind, "it has not reached the standby yet")),
            );
        }
        rows.extend(copied.iter().map(|name| row(name, Verdict::Ready, "")));
        let conflicts = standby.survey.iter().flat_map(|survey| survey.conflicts.iter().rev());
        rows.extend(conflicts.map(|conflict| {
            row(
                &conflict.consumer,
                if conflict.is_warning { Verdict::Ready } else { Verdict::WouldFail },
                &conflict.reason,
            )
        }));
        rows.into_values().collect()
    }
}

/// What the other site says now counts more than what the standby remembers.
fn loss_of(standby: &Replication, there: Option<&SiteView>) -> Option<OriginLoss> {
    match there.map(|there| there.streams.get(&standby.stream)) {
        Some(None) => Some(OriginLoss::Deleted),
        Some(Some(origin)) if is_other_stream(standby, origin) => Some(OriginLoss::Recreated),
        Some(Some(_)) | None => standby.origin_loss,
    }
}

fn consumer_names(stream: &Replication) -> &[String] {
    stream.survey.as_ref().map_or(&[], |survey| &survey.names)
}
