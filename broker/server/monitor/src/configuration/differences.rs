//! Tells a lasting difference between the servers' settings from a change that is being rolled out. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// By the name of the setting.
pub(super) type Fingerprints = BTreeMap<String, u32>;

/// For each setting in which this server differs from most: its values, and since when they are unchanged.
#[derive(Default)]
pub(super) struct Differences(BTreeMap<String, (Values, Instant)>);

/// This server's fingerprint, and those of the peers by their names.
type Values = (u32, BTreeMap<String, u32>);

impl Differences {
    /// The cause of this server's problem, if it has one. Each step of a rolling change restarts the grace period.
    pub(super) fn update(
        &mut self,
        own: &Fingerprints,
        peers: &[(&str, &Fingerprints)],
        grace_period: Duration,
        now: Instant,
    ) -> Option<String> {
        let mut before = std::mem::take(&mut self.0);
        let (mut settings, mut servers) = (Vec::new(), BTreeSet::<String>::new());
        for (setting, value) in own {
            let theirs: BTreeMap<String, u32> = peers
                .iter()
                .filter_map(|(name, all)| Some(((*name).to_owned(), *all.get(setting)?)))
                .collect();
            let differing: Vec<String> =
                theirs.iter().filter(|(_, other)| *other != value).map(|(name, _)| name.clone()).collect();
            if differing.len() * 2 <= theirs.len() {
                continue;
            }
            let values = (*value, theirs);
            let since =
                before.remove(setting).filter(|(old, _)| *old == values).map_or(now, |(_, since)| since);
            if now - since >= grace_period {
                settings.push(setting.as_str());
                servers.extend(differing);
            }
            self.0.insert(setting.clone(), (values, since));
        }
        let servers = Vec::from_iter(servers).join(", ");
        (!settings.is_empty()).then(|| format!("it differs from {servers} in: {}", settings.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    /// What the first server reports after steps of a minute each, with a grace period of two. 0 is an absent setting.
    fn reported(steps: &[[u32; 5]]) -> Option<String> {
        let (mut differences, mut now, mut cause) = (Differences::default(), clock::monotonic(), None);
        for step in steps {
            let all =
                step.map(|value| Fingerprints::from_iter((value > 0).then(|| ("users".to_owned(), value))));
            let peers: Vec<_> = ["b", "c", "d", "e"].into_iter().zip(&all[1..]).collect();
            cause = differences.update(&all[0], &peers, Duration::from_secs(120), now);
            now += Duration::from_secs(60);
        }
        cause
    }

    #[test]
    fn a_lasting_difference_is_reported_unless_most_servers_agree_with_this_one() {
        assert_eq!(reported(&[[1, 1, 2, 2, 2]; 3]).unwrap(), "it differs from c, d, e in: users");
        assert_eq!(reported(&[[1, 2, 0, 0, 0]; 3]).unwrap(), "it differs from b in: users");
        assert_eq!(reported(&[[1, 1, 1, 2, 2]; 3]), None);
        assert_eq!(reported(&[[1, 0, 0, 0, 0]; 3]), None);
    }

    #[test]
    fn a_rolling_change_may_take_longer_than_the_grace_period() {
        assert_eq!(reported(&[[2, 1, 1, 1, 1], [2, 1, 1, 1, 1], [2, 2, 1, 1, 1], [2, 2, 1, 1, 1]]), None);
    }
}
