//! Judges this node's link to one peer by the responses to its heartbeats, which prove both directions.
//!
//! Pure: the time comes in as an argument.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;

/// How long a peer may take to connect to this node too, after no node had reached it.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// A link is saturated when its round trips have been this long for [`SATURATED_AFTER`].
const LONG_ROUND_TRIP: Duration = Duration::from_millis(500);
const SATURATED_AFTER: Duration = Duration::from_secs(5);

/// The recent history of one link.
#[derive(Debug, Default)]
pub(super) struct LinkMonitor {
    responded_at: Option<Instant>,
    /// When the last round trip among the entries ended, and how long it took.
    round_trip: Option<(Instant, Duration)>,
    long_since: Option<Instant>,
    /// Since when a third node has been reaching the peer.
    witnessed_since: Option<Instant>,
}

impl LinkMonitor {
    pub(super) fn on_response(&mut self, now: Instant) {
        self.responded_at = Some(now);
    }

    pub(super) fn on_round_trip(&mut self, sent_at: Instant, now: Instant) {
        // A peer that answers no heartbeat is down or cut off.
        let is_long = now - sent_at >= LONG_ROUND_TRIP && self.responded_at > Some(sent_at);
        self.round_trip = Some((now, now - sent_at));
        self.long_since = is_long.then(|| self.long_since.unwrap_or(now));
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
            link.on_round_trip(at(sent), at(now));
            link.saturation(at(now))
        };

        assert_eq!(respond(0, 9), None, "the peer was paused");
        assert_eq!(respond(12, 14), Some(Duration::from_secs(2)));
        assert_eq!(respond(15, 15), None);
    }
}
