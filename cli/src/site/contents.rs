//! Checks what standbys hold before they take over: their origins' messages, and room for more.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use levee_failover::contents::Comparison;
use levee_protocol::api::call;
use levee_protocol::api::site::{Conflict, ConflictKind};
use tokio::time::Instant;

use crate::site::CONCURRENCY;
use crate::site::api::Snapshot;
use crate::site::check::{Failover, Findings};

/// An origin sends its removals about this often.
const POLL_PAUSE: Duration = Duration::from_millis(250);

/// A standby in `here`, and its origin in `there`.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub(super) here: &'a Snapshot,
    pub(super) there: &'a Snapshot,
    pub(super) name: &'a str,
}

/// Adds the conflicts of these standbys to `findings`, except for those that it already rules out.
pub(super) async fn check<'a>(
    pairs: impl Iterator<Item = Pair<'a>>,
    failover: Failover,
    findings: &mut Findings,
) {
    let open = pairs.filter(|pair| findings.blockers(pair.name).is_none());
    let checks = futures::stream::iter(open).map(async |pair| {
        let failed = |error: anyhow::Error| {
            Some(Conflict::new(pair.name, ConflictKind::NotReady, format!("{error:#}")))
        };
        pair.conflict(failover).await.unwrap_or_else(failed)
    });
    let conflicts: Vec<Option<Conflict>> = checks.buffer_unordered(CONCURRENCY).collect().await;
    conflicts.into_iter().flatten().for_each(|conflict| findings.add(conflict));
}

impl Pair<'_> {
    /// Fails unless the drained standby has exactly the messages of its fenced origin.
    pub(super) async fn require_equal(self) -> Result<()> {
        self.require_none(self.read().await?.final_difference())
    }

    async fn conflict(self, failover: Failover) -> Result<Option<Conflict>> {
        let (both, site) = (self.read().await?, self.here.name());
        self.require_none(both.difference())?;
        if let Some(limit) = &both.standby.reached_limit {
            let reason =
                format!("it would refuse publishes in {site}, because {limit}; make room there first");
            return Ok(Some(Conflict::new(self.name, ConflictKind::Promotion, reason)));
        }
        // A switchover compares again after its fence, when no removal is in flight.
        if failover == Failover::Unplanned {
            self.require_none(self.lasting_surplus(&both).await?)?;
        }
        Ok(None)
    }

    async fn read(self) -> Result<Comparison> {
        let standby = self.here.api.call(call::site_inventory(self.name, None)).await;
        let standby = standby.context("read the standby's contents")?;
        // A standby may have another name than its origin.
        let followed = self.here.streams.get(self.name).and_then(|standby| standby.origins.first());
        let name = followed.map_or(self.name, |origin| origin.stream.as_str());
        let origin = self.there.api.call(call::site_inventory(name, Some(&standby))).await;
        Ok(Comparison { standby, origin: origin.context("read the origin's contents")? })
    }

    /// Waits for the removals that were in flight, and describes those that do not arrive.
    async fn lasting_surplus(self, both: &Comparison) -> Result<Option<String>> {
        let (api, begun) = (&self.here.api, Instant::now());
        if both.final_difference().is_none() {
            return Ok(None);
        }
        loop {
            tokio::time::sleep(POLL_PAUSE).await;
            let later = api.call(call::site_inventory(self.name, Some(&both.standby))).await?;
            // A standby that lags defers removals until it has the messages that caused them.
            let has_caught_up = later.promotion_seq.unwrap_or(later.last_seq) >= both.origin.last_seq;
            let surplus = both.surplus(&later).filter(|_| has_caught_up);
            if surplus.is_none() || begun.elapsed() >= api.stall_timeout() {
                return Ok(surplus);
            }
        }
    }

    fn require_none(self, difference: Option<String>) -> Result<()> {
        let Some(difference) = difference else { return Ok(()) };
        let flags = format!("--from {} --stream {}", self.there.name(), self.here.whole_name(self.name));
        bail!(
            "the contents differ: {difference}; run `levee site rejoin {flags}`. If that changes nothing, save what only the \
             standby has, delete it, and run `levee site protect {flags}`"
        )
    }
}
