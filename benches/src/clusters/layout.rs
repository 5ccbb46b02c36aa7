//! Where leaders and replicas are, by each server's report of its own groups.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};

use super::testbed::{Testbed, ZONES};

/// Transfers end when servers that share a stream are one leader apart, so others may differ by more.
const LEADER_SPREAD_MAX: usize = 2;

/// The counts of the running servers.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub(super) leaders: Vec<usize>,
    pub(super) replicas: Vec<usize>,
}

impl Layout {
    /// Fails unless the counts are even, and each stream has a leader and one voter in every zone that runs.
    pub(super) fn even(testbed: &Testbed<'_>) -> anyhow::Result<Self> {
        let mut layout = Self::default();
        // By stream: its leaders, and its replicas in each zone.
        let mut streams: BTreeMap<String, (usize, [usize; ZONES])> = BTreeMap::new();
        let mut expected = (1, [0; ZONES]);
        for node in &testbed.running {
            expected.1[node % ZONES] = 1;
            let groups = testbed.groups(*node, "$G")?;
            layout.replicas.push(groups.len());
            layout.leaders.push(groups.iter().filter(|group| group["state"] == "LEADER").count());
            for group in groups {
                let name = group["stream"].as_str().context("a group without a stream")?;
                let votes = group["size"] == ZONES && group["observer"] != true && group["state"] != "CLOSED";
                ensure!(votes, "{name} on n{node} is not one of three voters");
                let (leaders, zones) = streams.entry(name.to_owned()).or_default();
                *leaders += usize::from(group["state"] == "LEADER");
                zones[node % ZONES] += 1;
            }
        }
        let placed = streams.values().filter(|stream| **stream == expected).count();
        ensure!(placed as u64 == testbed.shape.streams, "{placed} streams are led and in place: {layout:?}");
        let is_within = |counts: &[usize], spread| {
            let (least, most) = bounds(counts);
            most - least <= spread
        };
        ensure!(
            is_within(&layout.replicas, 1) && is_within(&layout.leaders, LEADER_SPREAD_MAX),
            "{layout:?}"
        );
        Ok(layout)
    }
}

/// The lowest and the highest count.
pub(super) fn bounds(counts: &[usize]) -> (usize, usize) {
    (counts.iter().copied().min().unwrap_or(0), counts.iter().copied().max().unwrap_or(0))
}
