//! The last hour of one stream or consumer. Values that stay the same take two points, however long they last.

use std::collections::{BTreeMap, VecDeque};

use levee_protocol::time::{Nanos, Timestamp};
use serde::{Deserialize, Serialize};

/// The time between samples.
pub(super) const INTERVAL: Nanos = Nanos::from_secs(10);
/// How long samples are kept.
pub(super) const SPAN: Nanos = Nanos::from_secs(3600);

/// A counter, and then two gauges.
pub(super) type Values = [u64; 3];

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(in crate::reports) struct Point {
    pub(super) time: Timestamp,
    pub(super) values: Values,
}

#[derive(Default)]
pub(super) struct Series(VecDeque<Point>);

impl Series {
    /// Adds a sample. Returns whether it took a new point.
    pub(super) fn record(&mut self, point: Point) -> bool {
        let points = &mut self.0;
        // The clock has gone back.
        points.truncate(points.partition_point(|known| known.time < point.time));
        let is_steady = points.iter().rev().take(2).filter(|last| last.values == point.values).count() == 2;
        if is_steady {
            points.pop_back();
        }
        points.push_back(point);
        !is_steady
    }

    /// Drops what is older than [`SPAN`], and the memory that a busy hour has left.
    pub(super) fn expire(&mut self, now: Timestamp) {
        let (points, oldest) = (&mut self.0, now.plus(Nanos(-SPAN.0)));
        let count = points.partition_point(|point| point.time < oldest);
        let last_expired = points.drain(..count).next_back();
        if let (Some(expired), Some(next)) = (last_expired, points.front())
            && next.time > oldest
            && next.values == expired.values
        {
            points.push_front(Point { time: oldest, ..expired });
        }
        points.shrink_to(2 * points.len());
    }

    pub(super) fn points(&self) -> Vec<Point> {
        self.0.iter().copied().collect()
    }
}

/// One series from those of several servers. Of the samples in one interval, that with the highest counter is the most current.
pub(super) fn merge(points: impl Iterator<Item = Point>) -> impl Iterator<Item = Point> {
    let mut by_interval = BTreeMap::new();
    for point in points {
        let best = by_interval.entry(point.time.0 / INTERVAL.0).or_insert(point);
        if point.values[0] > best.values[0] {
            *best = point;
        }
    }
    by_interval.into_values()
}

/// The sum of several merged series, at each interval in which one has a point. Before its first point a series counts with
/// that, so that a counter does not jump when it is first sampled.
pub(super) fn sum(all: &[Vec<Point>]) -> Vec<Point> {
    let interval = |point: &Point| point.time.0 / INTERVAL.0;
    let mut times = BTreeMap::new();
    times.extend(all.iter().flatten().map(|point| (interval(point), point.time)));
    let total = |(now, time): (i64, Timestamp)| {
        let latest = all.iter().filter_map(|series| {
            series.get(series.partition_point(|point| interval(point) <= now).saturating_sub(1))
        });
        let add =
            |sum: Values, point: &Point| std::array::from_fn(|at| sum[at].saturating_add(point.values[at]));
        Point { time, values: latest.fold([0; 3], add) }
    };
    times.into_iter().map(total).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(seconds: i64, counter: u64) -> Point {
        Point { time: Timestamp(Nanos::from_secs(seconds).0), values: [counter, 0, 0] }
    }

    fn recorded(samples: impl IntoIterator<Item = Point>) -> Vec<Point> {
        let mut series = Series::default();
        for sample in samples {
            series.record(sample);
            series.expire(sample.time);
        }
        series.points()
    }

    #[test]
    fn an_idle_day_takes_two_points_that_span_the_last_hour() {
        let points = recorded((0..=8640).map(|round| point(round * 10, 7)));

        assert_eq!(points, [point(82_800, 7), point(86_400, 7)]);
    }

    #[test]
    fn a_busy_day_keeps_one_hour() {
        let points = recorded((0..=8640).map(|round| point(round * 10, round.unsigned_abs())));

        assert_eq!((points.len(), points[0]), (361, point(82_800, 8280)));
    }

    #[test]
    fn a_clock_that_goes_back_leaves_the_points_in_order() {
        let points = recorded([point(10, 1), point(20, 2), point(30, 3), point(15, 4)]);

        assert_eq!(points, [point(10, 1), point(15, 4)]);
    }

    #[test]
    fn a_sum_carries_an_idle_series_forward() {
        let (idle, busy) = (vec![point(0, 7), point(30, 7)], vec![point(10, 1), point(20, 2)]);

        assert_eq!(sum(&[idle, busy, Vec::new()]), [point(0, 8), point(10, 8), point(20, 9), point(30, 9)]);
    }

    #[test]
    fn a_replica_that_is_behind_only_fills_gaps() {
        let points = [point(11, 3), point(20, 5), point(10, 4), point(0, 1)];

        assert_eq!(Vec::from_iter(merge(points.into_iter())), [point(0, 1), point(10, 4), point(20, 5)]);
    }
}
