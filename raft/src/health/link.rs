//! Judges this node's link to one peer by the responses to its heartbeats, which prove both directions.
//!
//! Pure: the time comes in as an argument.

use std::time::Duration;

use tokio::time::Instant;

use super::distrust::Distrust;
use crate::config::Config;

/// How long a peer may take to connect to this node too, after no node had reached it.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// A link is saturated when its round trips have been this long for [`SATURATED_AFTER`].
const LONG_ROUND_TRIP: Duration = Duration::from_millis(500);
const SATURATED_AFTER: Duration = Duration::from_secs(5);

/// A request that was queued behind the entries for a peer, to time them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) sent_at: Instant,
    /// Whether this node had so many entries in flight that they explain a delay. They would follow it to another leader.
    pub(crate) is_behind_backlog: bool,
    pub(crate) is_answered: bool,
}

/// The recent history of one link.
#[derive(Debug, Default)]
pub(super) struct LinkMonitor {
    responded_at: Option<Instant>,
    /// When the last round trip among the entries ended, and how long it took.
    round_trip: Option<(Instant, Duration)>,
    long_since: Option<Instant>,
    /// The last round trip that ended with a response.
    pub(super) delay: Duration,
    /// When the last probe behind a backlog ended.
    backlog_at: Option<Instant>,
    /// For saturation that no backlog explains.
    pub(super) distrust: Distrust,
    /// Since when a third node has been reaching the peer.
    witnessed_since: Option<Instant>,
}

impl LinkMonitor {
    pub(super) fn on_response(&mut self, now: Instant) {
        // The long round trips before an outage and after it do not add up.
        if self.responded_at.replace(now).is_some_and(|last| now - last >= SATURATED_AFTER) {
            self.long_since = None;
        }
    }

    pub(super) fn on_round_trip(&mut self, probe: Probe, now: Instant) {
        let sent_at = probe.sent_at;
        if probe.is_answered {
            self.delay = now - sent_at;
        } else if now - sent_at < LONG_ROUND_TRIP {
            // A lost connection counts only if it hung before, as one does that loses its large packets.
            return;
        }
        // A peer that answers no heartbeat is down or cut off.
        let is_long = now - sent_at >= LONG_ROUND_TRIP && self.responded_at > Some(sent_at);
        self.round_trip = Some((now, now - sent_at));
        self.long_since = is_long.then(|| self.long_since.unwrap_or(now));
        if probe.is_behind_backlog {
            self.backlog_at = Some(now);
        }
        if self.saturation(now).is_some() && self.backlog_at.is_none_or(|at| now - at >= SATURATED_AFTER) {
            self.distrust.on_fault(now);
        }
    }

    /// Records whether any third node reaches the peer.
    pub(super) fn set_witnessed(&mut self, is_witnessed: bool, now: Instant) {
        self.witnessed_since = is_witnessed.then(|| self.witnessed_since.unwrap_or(now));
    }

    pub(super) fn responds(&self, now: Instant, config: &Config) -> bool {
        self.responded_at.is_some_and(|at| now < at + config.election_max)
    }

    /// Whether the peer runs and does not respond. The silence must outlast the witnesses' reports of a peer that has died.
    pub(super) fn is_broken(&self, now: Instant, config: &Config) -> bool {
        let silence_max = config.quorum_lost_after + config.failure_timeout;
        // A witness's first report may arrive just after the last response.
        let has_connected = |since| self.responds(since, config) || now - since >= CONNECT_MAX;
        self.witnessed_since.is_some_and(has_connected)
            && self.responded_at.is_none_or(|at| now - at >= silence_max)
    }

    /// The last round trip, while the link is saturated.
    pub(super) fn saturation(&self, now: Instant) -> Option<Duration> {
        self.responded_at.filter(|at| now - *at < SATURATED_AFTER)?;
        let (ended_at, round_trip) = self.round_trip?;
        (ended_at - self.long_since? >= SATURATED_AFTER).then_some(round_trip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_broken_only_while_another_node_reaches_the_peer() {
        let (mut link, config, start) = (LinkMonitor::default(), Config::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        link.on_response(at(1));
        link.set_witnessed(true, at(1) + config.heartbeat);
        assert!(!link.is_broken(at(3), &config) && link.is_broken(at(4), &config));

        link.set_witnessed(false, at(5));
        assert!(!link.is_broken(at(60), &config), "the peer is down");

        link.set_witnessed(true, at(60));
        assert!(!link.is_broken(at(69), &config), "it may still be connecting");
        assert!(link.is_broken(at(70), &config));
        link.on_response(at(71));
        assert!(!link.is_broken(at(71), &config));
    }

    #[test]
    fn only_lasting_long_round_trips_are_saturation() {
        let (mut link, start) = (LinkMonitor::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let mut respond = |sent, now| {
            link.on_response(at(now));
            link.on_round_trip(
                Probe { sent_at: at(sent), is_behind_backlog: false, is_answered: true },
                at(now),
            );
            link.saturation(at(now))
        };

        assert_eq!(respond(0, 9), None, "the peer was paused");
        assert_eq!(respond(10, 12), None);
        assert_eq!(respond(12, 14), Some(Duration::from_secs(2)));
        assert_eq!(respond(15, 15), None);
    }

    #[test]
    fn a_link_that_this_nodes_entries_saturate_is_not_distrusted() {
        for is_behind_backlog in [false, true] {
            let (mut link, start) = (LinkMonitor::default(), Instant::now());
            let at = |second| start + Duration::from_secs(second);

            for second in 1..=10 {
                link.on_response(at(second));
                link.on_round_trip(
                    Probe { sent_at: at(second - 1), is_behind_backlog, is_answered: true },
                    at(second),
                );
            }

            assert!(link.saturation(at(10)).is_some());
            assert_eq!(link.distrust.holds(at(10)), !is_behind_backlog);
        }
    }
}
