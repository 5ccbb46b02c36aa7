//! Which standbys an unplanned failover promotes in one account, and in which order.
//!
//! This is an emergency, so a stream that can not be promoted stops no other.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::{Lag, Replication, Role};
use levee_protocol::feed::gap;

use crate::copies::{has_moved, is_same_stream};
use crate::topology::{Rank, promotion_rank};
use crate::{LeftOut, LeftOutKind, Selection, SiteView, Topology};

/// The streams to promote.
#[derive(Debug)]
pub struct Plan<'a> {
    /// Standbys and fenced streams, in the order of their names.
    pub streams: Vec<&'a Replication>,
    /// The other selected streams.
    pub left_out: Vec<LeftOut>,
    here: &'a SiteView,
    from: &'a str,
}

/// The doubtful standbys that [`Selection::All`] includes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Included {
    /// Those whose origins were deleted or created again.
    pub deleted: bool,
    /// Those that are still rejoining.
    pub seeding: bool,
}

impl<'a> Plan<'a> {
    /// Plans to make the selected streams of `here` take over from the site `from`.
    #[must_use]
    pub fn new(here: &'a SiteView, from: &'a str, selection: Selection<'a>, included: Included) -> Self {
        // A partition that was added since then has never moved itself.
        let was_promoted = |stream: &Replication| {
            let mut partitions = here.partitions(here.whole_name(&stream.stream));
            stream.role == Role::Origin
                && (has_moved(stream) || partitions.any(|one| has_moved(one) || follows(one, from)))
        };
        let (mut streams, mut left_out, is_all) = (Vec::new(), Vec::new(), selection == Selection::All);
        let candidates = here.streams.values().filter(|stream| follows(stream, from) || was_promoted(stream));
        for name in selection.among(candidates, &[here]) {
            let failed = |reason: &str| LeftOut::new(name, LeftOutKind::Failed, reason);
            left_out.push(match here.streams.get(name) {
                Some(stream) if follows(stream, from) => match stream.origin_loss {
                    Some(loss) if is_all && !included.deleted => {
                        let reason = format!("{}; --stream or --include-deleted promotes it", loss.describe(from));
                        LeftOut::new(name, LeftOutKind::Skipped, reason)
                    }
                    _ if stream.seeding && is_all && !included.seeding => failed(
                        "it is still rejoining, and has only a part of its messages; --stream or --include-seeding promotes it",
                    ),
                    _ => {
                        streams.push(stream);
                        continue;
                    }
                },
                Some(stream) if was_promoted(stream) => LeftOut::new(name, LeftOutKind::Unchanged, "accepts writes"),
                Some(stream) if !stream.error.is_empty() => failed(&stream.error),
                Some(_) => failed(&format!("it is not a standby of {from}")),
                None => failed("there is no such stream here"),
            });
        }
        let mut plan = Self { streams, left_out, here, from };
        plan.hold_partitions();
        plan
    }

    /// Whether the other site should be read for [`Self::refuse_taken_over`] and [`Self::refuse_overtaken`]. Otherwise nothing
    /// waits for it, because it may be lost.
    #[must_use]
    pub fn needs_other_site(&self) -> bool {
        let is_doubtful = |stream: &&Replication| {
            stream.role == Role::Fenced || stream.origins.first().is_some_and(Lag::needs_rejoin)
        };
        self.here.is_connected_to(self.from) && self.streams.iter().any(is_doubtful)
    }

    /// Leaves out the standbys whose origin in `there` is beyond the gap that they would leave at the time `now`, as it is after the
    /// restore of a lost stream. Its readers would skip all new messages.
    pub fn refuse_overtaken(&mut self, there: &SiteView, now: i64) {
        let from = self.from;
        self.refuse(|stream| {
            let other = there.streams.get(&stream.stream).filter(|other| is_same_stream(stream, other))?;
            let end = gap::next_end(stream.lineage.as_ref()?, stream.last_seq, now);
            (other.role == Role::Origin && other.last_seq > end).then(|| format!(
                "{from} has restored it and uses later sequences, so its readers would skip new messages; run `levee site rejoin`, \
                 which can republish what only this site has, or pass --no-gap and restart the clients"
            ))
        });
    }

    /// Leaves out the fenced streams whose copy in `there` accepts writes. Promoting one would fence that copy and displace its
    /// messages.
    pub fn refuse_taken_over(&mut self, there: &SiteView) {
        let from = self.from;
        self.refuse(|stream| {
            let other = there.streams.get(&stream.stream).filter(|other| is_same_stream(stream, other))?;
            (stream.role == Role::Fenced && other.role == Role::Origin).then(|| format!(
                "{from} has taken it over and accepts writes; run `levee site rejoin`, and then a switchover"
            ))
        });
    }

    /// Leaves out the streams for which `refusal` gives a reason.
    pub fn refuse(&mut self, refusal: impl Fn(&Replication) -> Option<String>) {
        self.streams.retain(|stream| {
            let Some(reason) = refusal(stream) else { return true };
            self.left_out.push(LeftOut::new(&stream.stream, LeftOutKind::Failed, reason));
            false
        });
        self.hold_partitions();
    }

    /// The names of the streams to promote.
    #[must_use]
    pub fn names(&self) -> BTreeSet<&'a str> {
        self.streams.iter().map(|stream| stream.stream.as_str()).collect()
    }

    /// The streams whose topology the plan needs: its own, and those that they may be separated from.
    #[must_use]
    pub fn streams_to_read(&self) -> Vec<&'a Replication> {
        let names = self.names();
        let matters = |stream: &&Replication| {
            follows(stream, self.from)
                && (stream.origin_loss.is_none() || names.contains(stream.stream.as_str()))
        };
        self.here.streams.values().filter(matters).collect()
    }

    /// The rank of each stream. Lower ranks are promoted first, and equal ones at the same time.
    #[must_use]
    pub fn ranks(&self, topology: &Topology) -> BTreeMap<&'a str, Rank> {
        debug_assert!(
            self.left_out.iter().all(|out| self.streams.iter().all(|stream| stream.stream != out.stream)),
            "no stream that is reported as left out is promoted"
        );
        let depths = topology.depths(&self.names());
        depths.into_iter().map(|(name, depth)| (name, promotion_rank(self.here, name, depth))).collect()
    }

    /// Leaves out the streams of which a partition has failed, because promoting any other would promote that one too.
    fn hold_partitions(&mut self) {
        let here = self.here;
        let failed = self.left_out.iter().filter(|stream| stream.kind == LeftOutKind::Failed);
        let held: BTreeSet<&str> = failed.filter_map(|stream| here.partition_of(&stream.stream)).collect();
        for stream in self.streams.extract_if(.., |stream| held.contains(stream.partition_of.as_str())) {
            let reason = "the partitions are promoted together";
            self.left_out.push(LeftOut::new(&stream.stream, LeftOutKind::Skipped, reason));
        }
    }
}

/// Whether a promotion makes the stream take over from the site `from`.
#[must_use]
pub fn follows(stream: &Replication, from: &str) -> bool {
    matches!(stream.role, Role::Standby | Role::Fenced) && stream.site == from
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::stream;

    #[test]
    fn a_standby_is_not_promoted_below_its_restored_origin_until_its_gap_passes_that() {
        const DAY: i64 = 86_400_000_000_000;
        let standby = stream(Role::Standby, "east", 1, "a");
        let last_seq = gap::next_end_of_lost(standby.lineage.as_ref().unwrap(), 0, DAY);
        let there = SiteView::of("east", [Replication { last_seq, ..stream(Role::Origin, "", 1, "a") }]);
        let here = SiteView::of("west", [standby]);

        let promoted = [2 * DAY, 30 * DAY].map(|now| {
            let mut plan = Plan::new(&here, "east", Selection::All, Included::default());
            plan.refuse_overtaken(&there, now);
            plan.streams.len()
        });

        assert_eq!(promoted, [0, 1]);
    }

    #[test]
    fn a_refused_partition_holds_back_its_stream_and_no_other() {
        let standby = |(name, whole): (&str, &str)| Replication {
            stream: name.to_owned(),
            partition_of: whole.to_owned(),
            ..stream(Role::Standby, "east", 1, name)
        };
        let here = SiteView::of("west", [("A", ""), ("P~0", "P"), ("P~1", "P")].map(standby));
        let mut plan = Plan::new(&here, "east", Selection::All, Included::default());

        plan.refuse(|stream| (stream.stream == "P~1").then(|| "no space".to_owned()));

        assert_eq!(plan.names(), ["A"].into());
        let left_out: Vec<_> = plan.left_out.iter().map(|one| (one.stream.as_str(), one.kind)).collect();
        assert_eq!(left_out, [("P~1", LeftOutKind::Failed), ("P~0", LeftOutKind::Skipped)]);
    }
}
