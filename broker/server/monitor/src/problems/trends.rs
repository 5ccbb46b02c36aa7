//! The problems that need a history: recent events, rates, and states that matter only if they last. The thresholds, windows
//! and delays are those of the alerts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use levee_reports::problemz::{Affected, Kind, Problem, kinds};
use levee_runtime::net::refusals::ConnectionLimit;
use tokio::time::Instant;

use super::readings::{COMMIT_MAX, FSYNC_MAX, Latencies, Readings};

const MINUTE: Duration = Duration::from_secs(60);
const WINDOW_MAX: Duration = Duration::from_secs(3600);
const ELECTIONS_PER_GROUP_MAX: u64 = 6;
/// A disk is filling if it has less than this share free, and the rest lasts for less than that time.
const DISK_FREE_PERCENT_MIN: u64 = 40;
const DISK_MINUTES_LEFT_MIN: f64 = 240.0;

/// The minutes for which a condition must hold before it is listed. Other kinds are listed at once.
const DELAYS: [(Kind, u32); 7] = [
    (kinds::FSYNCS_SLOW, 10),
    (kinds::COMMITS_SLOW, 10),
    (kinds::FREQUENT_ELECTIONS, 5),
    (kinds::DISK_FILLING, 15),
    (kinds::CONSUMER_LAGGING, 5),
    (kinds::METRICS_OMITTED, 60),
    (kinds::UPGRADE_UNFINISHED, 24 * 60),
];

pub(super) struct Trends {
    server: Affected,
    /// Oldest first, and never empty. It covers [`WINDOW_MAX`].
    history: VecDeque<(Instant, Readings)>,
    /// Since when each condition has held.
    held_since: BTreeMap<(String, Affected), Instant>,
}

impl Trends {
    pub(super) fn new(server: &str, now: Instant) -> Self {
        let history = VecDeque::from([(now, Readings::default())]);
        Self { server: Affected::server(server), history, held_since: BTreeMap::new() }
    }

    /// The conditions that have held for long enough, of `others` and of those in the readings.
    pub(super) fn update(&mut self, readings: &Readings, others: &[Problem], now: Instant) -> Vec<Problem> {
        self.history.push_back((now, *readings));
        while self.history.get(1).is_some_and(|(at, _)| now - *at >= WINDOW_MAX) {
            self.history.pop_front();
        }
        let conditions = self.conditions().into_iter();
        let own = conditions.filter_map(|(kind, cause)| Some(kind.of(self.server.clone(), cause?)));
        let mut found: Vec<Problem> = own.chain(others.iter().cloned()).collect();

        let before = std::mem::take(&mut self.held_since);
        found.retain(|problem| {
            let key = (problem.kind.clone(), problem.affected.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            self.held_since.insert(key, since);
            DELAYS.iter().all(|(kind, minutes)| !problem.is(*kind) || now - since >= MINUTE * *minutes)
        });
        found
    }

    /// Each kind, with a cause if its condition holds now.
    fn conditions(&self) -> Vec<(Kind, Option<String>)> {
        let upgrade = "an upgrade of its cluster has been unfinished for over a day";
        vec![
            (kinds::CONNECTIONS_REFUSED, self.refusals()),
            (kinds::SLOW_CONSUMERS, self.events("clients closed as slow", 10, |at| at.slow_consumers)),
            (
                kinds::LEAF_LINKS_CUT_OFF,
                self.events("leaf links closed as slow", 10, |at| at.slow_leaf_links),
            ),
            (
                kinds::COPIES_DROPPED,
                self.events("copies, dead letters or advisories dropped", 10, |at| at.copies_dropped),
            ),
            (kinds::CORRUPTION_FOUND, self.events("checksum failures", 60, |at| at.corruptions)),
            (kinds::FSYNCS_SLOW, self.slow_share("disk syncs", FSYNC_MAX, |at| at.fsyncs)),
            (kinds::COMMITS_SLOW, self.slow_share("commits", COMMIT_MAX, |at| at.commits)),
            (kinds::FREQUENT_ELECTIONS, self.elections()),
            (kinds::DISK_FILLING, self.disk_forecast()),
            (kinds::UPGRADE_UNFINISHED, self.latest().1.is_upgrading.then(|| upgrade.to_owned())),
        ]
    }

    fn refusals(&self) -> Option<String> {
        let counts = ConnectionLimit::ALL.iter().enumerate().filter_map(|(index, limit)| {
            let limit = match limit {
                ConnectionLimit::Server => "max_connections",
                ConnectionLimit::Account => "the limit of an account",
                ConnectionLimit::OpenFiles => "the limit of open files",
                ConnectionLimit::TlsRate => "connection_rate_limit",
            };
            let count = self.increase(1, |at| at.refusals[index]);
            (count > 0).then(|| format!("{count} at {limit}"))
        });
        let counts = Vec::from_iter(counts).join(", ");
        (!counts.is_empty()).then(|| format!("connections refused in the last minute: {counts}"))
    }

    fn events(&self, what: &str, minutes: u32, counter: fn(&Readings) -> u64) -> Option<String> {
        let count = self.increase(minutes, counter);
        (count > 0).then(|| format!("{what} in the last {minutes} minutes: {count}"))
    }

    /// Holds if the 99th percentile exceeds `max` seconds.
    fn slow_share(&self, what: &str, max: f64, latencies: fn(&Readings) -> Latencies) -> Option<String> {
        let (slow, all) =
            (self.increase(5, |at| latencies(at).slow), self.increase(5, |at| latencies(at).all));
        (slow * 100 > all).then(|| format!("{slow} of {all} {what} in the last 5 minutes took over {max} s"))
    }

    fn elections(&self) -> Option<String> {
        let (count, groups) = (self.increase(15, |at| at.elections), self.latest().1.groups);
        (groups > 0 && count > groups * ELECTIONS_PER_GROUP_MAX)
            .then(|| format!("its Raft groups had {count} elections in the last 15 minutes"))
    }

    fn disk_forecast(&self) -> Option<String> {
        let (now, latest) = self.latest();
        let (then, first) =
            self.history.iter().find(|(_, at)| at.disk_size_bytes == latest.disk_size_bytes)?;
        let free = latest.disk_free_bytes;
        let filled = first.disk_free_bytes.checked_sub(free).filter(|filled| *filled > 0)?;
        let minutes = (*now - *then).div_duration_f64(MINUTE) * free as f64 / filled as f64;
        (free < latest.disk_size_bytes / 100 * DISK_FREE_PERCENT_MIN && minutes < DISK_MINUTES_LEFT_MIN)
            .then(|| format!("its disk is full in {minutes:.0} minutes at the current rate"))
    }

    /// By how much a counter has grown in the last minutes, or since the start.
    fn increase(&self, minutes: u32, counter: impl Fn(&Readings) -> u64) -> u64 {
        let (now, latest) = self.latest();
        let older = self.history.partition_point(|(at, _)| *now - *at >= MINUTE * minutes);
        counter(latest).saturating_sub(counter(&self.history[older.saturating_sub(1)].1))
    }

    fn latest(&self) -> &(Instant, Readings) {
        self.history.back().expect("the history is never empty")
    }
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    /// The first and last minute in which `kind` is listed, if `change` is applied in each of the first `minutes`.
    fn listed(kind: Kind, minutes: u32, change: impl Fn(&mut Readings)) -> Option<(u32, u32)> {
        let start = clock::monotonic();
        let (mut trends, mut listed) = (Trends::new("n1", start), Vec::new());
        let mut readings =
            Readings { groups: 2, disk_free_bytes: 3000, disk_size_bytes: 10_000, ..Readings::default() };
        for minute in 1..2000 {
            readings.is_upgrading = false;
            if minute <= minutes {
                change(&mut readings);
            }
            for problem in trends.update(&readings, &[], start + MINUTE * minute) {
                assert!(problem.is(kind) && !problem.is_unhealthy(), "{problem:?}");
                listed.push(minute);
            }
        }
        assert_eq!(trends.history.len(), 61);
        Some((*listed.first()?, *listed.last()?))
    }

    #[test]
    fn an_event_is_listed_at_once_until_it_leaves_its_window() {
        assert_eq!(listed(kinds::CONNECTIONS_REFUSED, 1, |at| at.refusals[2] += 1), Some((1, 1)));
        assert_eq!(listed(kinds::SLOW_CONSUMERS, 1, |at| at.slow_consumers += 1), Some((1, 10)));
        assert_eq!(listed(kinds::LEAF_LINKS_CUT_OFF, 1, |at| at.slow_leaf_links += 1), Some((1, 10)));
        assert_eq!(listed(kinds::COPIES_DROPPED, 1, |at| at.copies_dropped += 1), Some((1, 10)));
        assert_eq!(listed(kinds::CORRUPTION_FOUND, 1, |at| at.corruptions += 1), Some((1, 60)));
    }

    #[test]
    fn latency_is_listed_only_if_over_one_percent_stays_slow() {
        let add = |to: &mut Latencies, slow: u64| *to = Latencies { all: to.all + 100, slow: to.slow + slow };

        assert_eq!(listed(kinds::FSYNCS_SLOW, 30, |at| add(&mut at.fsyncs, 2)), Some((11, 34)));
        assert_eq!(listed(kinds::COMMITS_SLOW, 30, |at| add(&mut at.commits, 2)), Some((11, 34)));
        assert_eq!(listed(kinds::FSYNCS_SLOW, 30, |at| add(&mut at.fsyncs, 1)), None);
        assert_eq!(listed(kinds::COMMITS_SLOW, 5, |at| add(&mut at.commits, 100)), None);
    }

    #[test]
    fn rates_are_listed_above_their_thresholds() {
        assert_eq!(listed(kinds::FREQUENT_ELECTIONS, 1, |at| at.elections += 13), Some((6, 15)));
        assert_eq!(listed(kinds::FREQUENT_ELECTIONS, 1, |at| at.elections += 12), None);
    }

    #[test]
    fn a_disk_is_filling_if_it_lasts_less_than_four_hours() {
        assert_eq!(listed(kinds::DISK_FILLING, 60, |at| at.disk_free_bytes -= 20), Some((17, 97)));
        assert_eq!(listed(kinds::DISK_FILLING, 60, |at| at.disk_free_bytes -= 5), None);
    }

    #[test]
    fn an_upgrade_may_take_a_day() {
        assert_eq!(listed(kinds::UPGRADE_UNFINISHED, 1500, |at| at.is_upgrading = true), Some((1441, 1500)));
    }
}
