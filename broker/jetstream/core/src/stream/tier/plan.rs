//! What the leader should upload, and when. Messages are uploaded when they leave the local retention, in objects that are as
//! large as that allows.

use levee_protocol::api::site::Role;
use levee_protocol::api::tiering::{self, LocalRetention, TierInfo};
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use crate::old_rules::Rules;
use crate::stream::reads::Reads;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// The stored bytes of the messages in a full object.
pub const OBJECT_BYTES: u64 = 16 << 20;
/// A message waits for a quarter of the local retention more, but at most this long, for its object to fill.
const FILL_WAIT_MAX: Nanos = Nanos::from_secs(15 * 60);
/// How often a stream that could fill an object is checked while it waits.
const FILL_POLL_INTERVAL: Nanos = Nanos::from_secs(1);

/// The next step of a stream's uploader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UploadPlan {
    /// Nothing is due before this time, unless the stream changes.
    Wait(Option<Timestamp>),
    /// Upload the oldest local messages, until one of the bounds is reached.
    Upload {
        /// The last sequence to upload.
        last: Seq,
        /// The stored bytes to upload.
        bytes: u64,
    },
}

/// The local messages that are older than the retention.
struct Overdue {
    /// When the oldest local message leaves the retention.
    since: Timestamp,
    last: Seq,
    /// Estimated from the average size.
    bytes: u64,
}

impl StreamMachine {
    /// Which messages stay local. `None` if the stream uploads none.
    #[must_use]
    pub fn local_retention(&self) -> Option<LocalRetention> {
        self.settings.as_ref()?.local_retention.filter(|_| self.tiering_obstacle().is_none())
    }

    /// Why the stream uploads nothing although it has a local retention.
    #[must_use]
    pub fn tiering_obstacle(&self) -> Option<&'static str> {
        self.settings.as_ref()?.local_retention?;
        if !self.level.has_tiering() {
            return Some("the stream's feature level has no tiering");
        }
        if self.site().late_arrivals().is_some() {
            return Some("uploads wait until another stream has the messages that a promotion has set aside");
        }
        // A promotion adopts the origin's configuration, and finds the positions in its sources in message headers.
        let origin = self.site().origin_config()?;
        if tiering::conflict(origin).is_some() {
            Some("a standby stays local if its origin has counters, message schedules or memory storage")
        } else if origin.sources.is_empty() {
            None
        } else if self.site().role() == Role::Standby {
            Some("a standby stays local if its origin has sources, because a promotion reads its messages")
        } else {
            (!self.level.tiers_streams_with_sources())
                .then_some("the stream's feature level has no tiering with sources")
        }
    }

    /// The stored bytes of the messages that are not tiered.
    #[must_use]
    pub fn local_bytes(&self) -> u64 {
        self.messages.bytes - self.tier().message_bytes()
    }

    /// What to upload at `now`.
    pub fn upload_plan(&self, now: Timestamp, view: &dyn MessageView) -> Result<UploadPlan, ReadFailed> {
        let whole_objects = |bytes: u64| bytes - bytes % OBJECT_BYTES;
        let (local, stable) = (self.local_bytes(), self.committed_seq());
        if self.stored().first_from(self.tier().last().next()).is_some_and(|first| first > stable) {
            return Ok(UploadPlan::Wait(None));
        }
        Ok(match self.local_retention() {
            Some(LocalRetention::Bytes(limit)) if local > limit => {
                let excess = local - limit;
                let bytes = whole_objects(excess).max(excess.max(limit / 2).min(OBJECT_BYTES));
                UploadPlan::Upload { last: stable, bytes }
            }
            Some(LocalRetention::Age(age)) => match self.overdue(age, now, view)? {
                None => UploadPlan::Wait(None),
                Some(Overdue { since, .. }) if now < since => UploadPlan::Wait(Some(since)),
                Some(Overdue { last, bytes, .. }) if bytes >= OBJECT_BYTES => {
                    UploadPlan::Upload { last, bytes: whole_objects(bytes) }
                }
                Some(Overdue { since, last, .. }) => match since.plus(Nanos(age.0 / 4).min(FILL_WAIT_MAX)) {
                    due if due <= now => UploadPlan::Upload { last, bytes: u64::MAX },
                    due if local < OBJECT_BYTES => UploadPlan::Wait(Some(due)),
                    due => UploadPlan::Wait(Some(due.min(now.plus(FILL_POLL_INTERVAL)))),
                },
            },
            Some(LocalRetention::Bytes(_)) | None => UploadPlan::Wait(None),
        })
    }

    /// The tier's part of stream info, without the leader's error. `None` if the stream neither asks for tiering nor has objects.
    #[must_use]
    pub fn tier_info(&self, now: Timestamp, view: &dyn MessageView) -> Option<TierInfo> {
        let (objects, object_bytes, stale) = self.tier().totals();
        if self.settings.as_ref()?.local_retention.is_none() && objects == 0 {
            return None;
        }
        let upload_lag_bytes = match self.local_retention() {
            Some(LocalRetention::Bytes(limit)) => self.local_bytes().saturating_sub(limit),
            // The uploader reports a failed read.
            Some(LocalRetention::Age(age)) => {
                self.overdue(age, now, view).ok().flatten().map_or(0, |overdue| overdue.bytes)
            }
            None => 0,
        };
        Some(TierInfo {
            local_bytes: self.local_bytes(),
            remote_bytes: self.tier().message_bytes(),
            objects: objects as u64,
            object_bytes,
            last_seq: self.tier().last(),
            upload_lag_bytes,
            pending_rewrites: stale as u64,
            error: self.tiering_obstacle().unwrap_or_default().to_owned(),
        })
    }

    /// `None` if no message is local.
    fn overdue(
        &self,
        age: Nanos,
        now: Timestamp,
        view: &dyn MessageView,
    ) -> Result<Option<Overdue>, ReadFailed> {
        let Some(first) = self.stored().first_from(self.tier().last().next()) else { return Ok(None) };
        let since = self.messages.time_and_bytes(first.0, &Reads::stored_only(view))?.0.plus(age);
        if now < since {
            return Ok(Some(Overdue { since, last: Seq::NONE, bytes: 0 }));
        }
        let young = self.first_since_from(first.next(), now.plus(Nanos(-age.0)), view)?;
        let young = young.min(self.committed_seq().next()).max(first);
        let local = self.messages_from(first);
        let old = local - self.messages_from(young);
        let bytes = u128::from(self.local_bytes()) * u128::from(old) / u128::from(local);
        Ok(Some(Overdue { since, last: Seq(young.0 - 1), bytes: u64::try_from(bytes).unwrap_or(u64::MAX) }))
    }
}
