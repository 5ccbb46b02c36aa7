//! Clock skew detection: nodes exchange their wall-clock time in heartbeats.
//!
//! A stream uses its leader's clock: messages that expire by it are deleted on all replicas, and its
//! timestamps may look expired to the next leader. So a node whose clock is far from the majority's uses the
//! majority's time until its clock is corrected.
//!
//! With only two differing clocks the wrong one is unknown, but the one that is ahead deletes what the other
//! keeps. That node therefore uses the earlier time until a third node reports, unless there is evidence for
//! its own clock: other nodes confirmed it before, or it stores something later than the other node's time
//! (broker/design/raft.md).

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::clock::{self, Clock, ClockOffset, PEER_TIME_TTL};
use parking_lot::Mutex;

use crate::Peers;

impl Peers {
    /// What is wrong with this machine's clock, as the end of a sentence about it, once that has persisted.
    pub fn clock_fault(&self) -> Option<String> {
        let reports = self.clocks.reports.lock();
        // Without peers, nothing would show that the clock was corrected.
        reports.logged.fault().filter(|_| !reports.clocks.is_empty())
    }
}

/// The times that other nodes report.
#[derive(Default)]
pub(super) struct Clocks {
    own: OnceLock<Clock>,
    reports: Mutex<ClockReports>,
}

impl Clocks {
    /// Sets the clock to correct with the agreed time. Only the first call has an effect.
    pub(super) fn set_own(&self, clock: Clock) {
        let _ = self.own.set(clock);
    }

    /// Records the time that a node reported.
    pub(super) fn record(&self, node: NodeId, time: Timestamp) {
        let Some(own) = self.own.get() else { return };
        let uptime = clock::uptime();
        let machine = ClockOffset::of(clock::wall(), uptime);
        let news = {
            let mut reports = self.reports.lock();
            let others = reports.record(node, ClockOffset::of(time, uptime), uptime);
            let agreed = agreed(&others, matches!(reports.verdict, Verdict::Wrong(_)));
            let verdict = assess_clock(machine, &others, agreed);
            let earlier =
                reports.fallback_time(machine, &others, verdict).filter(|earlier| !own.refutes(*earlier));
            // Under the lock, so that reports apply in order.
            own.set_peer_time(agreed.or(earlier));
            reports.verdict_to_log(verdict, uptime)
        };
        if let Some(verdict) = news {
            verdict.log();
        }
    }

    /// Drops a disconnected node, which may return under another id. If this node uses its time, it keeps
    /// doing so for a while: with a fast clock, streams would otherwise delete too early whenever a link
    /// breaks.
    pub(super) fn lost(&self, node: NodeId) {
        self.reports.lock().clocks.remove(&node);
    }
}

#[derive(Default)]
struct ClockReports {
    /// The other nodes' clock settings, and when each was reported.
    clocks: BTreeMap<NodeId, (ClockOffset, u64)>,
    /// How this machine's clock was set when others last agreed with it.
    confirmed: Option<ClockOffset>,
    verdict: Verdict,
    /// When that began to be the verdict.
    since: u64,
    logged: Verdict,
}

impl ClockReports {
    /// Records a report and returns all recent ones.
    fn record(&mut self, node: NodeId, setting: ClockOffset, uptime: u64) -> Vec<ClockOffset> {
        self.clocks.insert(node, (setting, uptime));
        self.clocks
            .retain(|_, (_, heard)| Duration::from_nanos(uptime.saturating_sub(*heard)) < PEER_TIME_TTL);
        self.clocks.values().map(|(setting, _)| *setting).collect()
    }

    /// The earlier time to use while it is undecided whether this machine's clock is wrong.
    fn fallback_time(
        &mut self,
        own: ClockOffset,
        others: &[ClockOffset],
        verdict: Verdict,
    ) -> Option<ClockOffset> {
        match verdict {
            Verdict::Right => self.confirmed = Some(own),
            Verdict::Wrong(_) => self.confirmed = None,
            Verdict::Doubtful(_) => {}
        }
        if self.confirmed.is_some_and(|confirmed| !own.contradicts(confirmed)) {
            return None;
        }
        let latest = others.iter().copied().filter(|other| own.contradicts(*other)).max();
        latest.filter(|latest| matches!(verdict, Verdict::Doubtful(_)) && own > *latest)
    }

    /// The verdict to log, if it is new. It must persist first, because a node that was paused reads stale
    /// heartbeats.
    fn verdict_to_log(&mut self, verdict: Verdict, uptime: u64) -> Option<Verdict> {
        if !verdict.is_like(self.verdict) {
            self.since = uptime;
        }
        self.verdict = verdict;
        let lasts = Duration::from_nanos(uptime.saturating_sub(self.since)) >= LOG_DELAY;
        (lasts && !std::mem::replace(&mut self.logged, verdict).is_like(verdict)).then_some(verdict)
    }
}

/// The assessment of this machine's clock against the others.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Verdict {
    /// Correct, or no evidence to the contrary.
    #[default]
    Right,
    /// It is ahead of what most nodes agree on, or behind it.
    Wrong(Nanos),
    /// It is ahead of others or behind them, and either may be wrong.
    Doubtful(Nanos),
}

impl Verdict {
    fn is_like(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }

    /// What is wrong with the clock, as the end of a sentence about it.
    fn fault(self) -> Option<String> {
        let differ = |ahead: Nanos| {
            let secs = Duration::from_nanos(ahead.0.unsigned_abs()).as_secs_f64();
            format!("{secs:.0} s {}", if ahead > Nanos::ZERO { "ahead of" } else { "behind" })
        };
        match self {
            Self::Right => None,
            Self::Wrong(ahead) => Some(format!("is {} those of most servers", differ(ahead))),
            Self::Doubtful(ahead) => {
                Some(format!("is {} that of another server, and either may be wrong", differ(ahead)))
            }
        }
    }

    fn log(self) {
        match (self, self.fault()) {
            (_, None) => tracing::info!("this server's clock and those of the others agree again"),
            (Self::Wrong(_), Some(fault)) => tracing::error!(
                "this server's clock {fault}; correct it and check the machine's time service (NTP)"
            ),
            (_, Some(fault)) => tracing::warn!(
                "this server's clock {fault}; correct the wrong one, because streams expire messages by their leader's clock"
            ),
        }
    }
}

/// The time that a majority of the reporting nodes agrees on, without this node's vote. This node counts
/// toward the total unless its clock was found wrong, so that another node's absence does not make it trusted
/// again.
fn agreed(others: &[ClockOffset], was_wrong: bool) -> Option<ClockOffset> {
    let mut sorted = others.to_vec();
    sorted.sort_unstable();
    let median = *sorted.get(sorted.len() / 2)?;
    let agree = others.iter().filter(|other| !median.contradicts(**other)).count();
    (2 * agree > others.len() + usize::from(!was_wrong)).then_some(median)
}

fn assess_clock(own: ClockOffset, others: &[ClockOffset], agreed: Option<ClockOffset>) -> Verdict {
    if let Some(agreed) = agreed {
        return if own.contradicts(agreed) { Verdict::Wrong(own.ahead_of(agreed)) } else { Verdict::Right };
    }
    let contrary = others.iter().filter(|other| own.contradicts(**other));
    let contrary: Vec<Nanos> = contrary.map(|other| own.ahead_of(*other)).collect();
    match contrary.first() {
        // This node and those that agree with it are no majority.
        Some(ahead) if 2 * contrary.len() > others.len() => Verdict::Doubtful(*ahead),
        Some(_) | None => Verdict::Right,
    }
}

/// How long a verdict must persist before it is logged.
const LOG_DELAY: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn secs(secs: i64) -> Nanos {
        Nanos::from_secs(secs)
    }

    /// A clock that is so many seconds ahead of the right time.
    fn ahead(by: i64) -> ClockOffset {
        ClockOffset::of(Timestamp(0).plus(secs(by)), 0)
    }

    #[test]
    fn a_clock_is_wrong_when_most_nodes_agree_on_another_time() {
        let check = |own: i64, others: &[i64], expected: Verdict| {
            let others: Vec<ClockOffset> = others.iter().map(|by| ahead(*by)).collect();
            assert_eq!(
                assess_clock(ahead(own), &others, agreed(&others, false)),
                expected,
                "{own} {others:?}"
            );
        };

        check(DAY, &[], Verdict::Right);
        check(DAY, &[0], Verdict::Doubtful(secs(DAY)));
        check(DAY, &[0, 1], Verdict::Wrong(secs(DAY - 1)));
        check(-DAY, &[0, 0, 0, DAY], Verdict::Wrong(secs(-DAY)));
        check(50, &[0, 1], Verdict::Right);
        check(0, &[DAY, 0], Verdict::Right);
        check(0, &[DAY, -DAY], Verdict::Doubtful(secs(-DAY)));
        check(0, &[DAY, DAY, 0], Verdict::Doubtful(secs(-DAY)));
        check(0, &[DAY, DAY, 0, 0], Verdict::Right);
    }

    #[test]
    fn a_clock_that_was_found_wrong_is_not_trusted_while_another_node_is_down() {
        assert_eq!(agreed(&[ahead(0)], false), None);
        assert_eq!(agreed(&[ahead(0)], true), Some(ahead(0)));
        assert_eq!(agreed(&[], true), None);
    }

    #[test]
    fn in_doubt_the_earlier_time_counts_unless_others_agreed_with_this_clock() {
        let check = |before: Option<i64>, own: i64, others: &[i64], expected: Option<i64>| {
            let settings = |times: &[i64]| times.iter().map(|by| ahead(*by)).collect::<Vec<_>>();
            let mut reports = ClockReports::default();
            let mut hear = |own: i64, others: &[i64]| {
                let (own, others) = (ahead(own), settings(others));
                reports.fallback_time(own, &others, assess_clock(own, &others, agreed(&others, false)))
            };
            if let Some(before) = before {
                assert_eq!(hear(before, &[before]), None);
            }
            assert_eq!(hear(own, others), expected.map(ahead), "{before:?} {own} {others:?}");
        };

        check(None, DAY, &[0], Some(0));
        check(None, 0, &[DAY], None);
        check(None, DAY, &[0, -DAY], Some(0));
        check(None, 0, &[DAY, -DAY], None);
        check(None, DAY, &[0, DAY], None);
        check(Some(DAY), DAY, &[0], None);
        check(Some(0), DAY, &[0], Some(0));
    }

    /// How many days a node's time is behind its machine's clock, after a report from a node that is a day
    /// behind.
    fn days_behind(clocks: &Clocks, own: &Clock) -> i64 {
        clocks.set_own(own.clone());
        clocks.record(NodeId(2), clock::wall().plus(secs(-DAY)));
        (clock::wall().since(own.now()).0 + secs(DAY / 2).0).div_euclid(secs(DAY).0)
    }

    #[test]
    fn a_node_with_recent_data_does_not_follow_a_new_node_that_is_behind() {
        let own = Clock::system();
        let leader = own.continuing_from(clock::wall().plus(secs(-7 * DAY)));
        let _ = leader.now_after(clock::wall());

        assert_eq!(days_behind(&Clocks::default(), &own), 0);
    }

    #[test]
    fn a_node_keeps_using_the_time_of_a_peer_when_the_link_breaks() {
        let (clocks, own) = (Clocks::default(), Clock::system());
        assert_eq!(days_behind(&clocks, &own), 1);

        clocks.lost(NodeId(2));

        assert!(clock::wall().since(own.now()) > secs(DAY / 2));
    }

    #[test]
    fn a_persistent_verdict_is_logged_once() {
        let second = 1_000_000_000;
        let (mut reports, wrong) = (ClockReports::default(), |by| Verdict::Wrong(secs(by)));

        assert_eq!(reports.verdict_to_log(wrong(100), 100 * second), None);
        assert_eq!(
            reports.verdict_to_log(Verdict::Right, 101 * second),
            None,
            "it was a message that came late"
        );
        assert_eq!(reports.verdict_to_log(wrong(100), 102 * second), None);
        assert_eq!(reports.verdict_to_log(wrong(101), 112 * second), Some(wrong(101)));
        assert_eq!(reports.verdict_to_log(wrong(102), 200 * second), None);
        assert_eq!(reports.verdict_to_log(Verdict::Right, 201 * second), None);
        assert_eq!(reports.verdict_to_log(Verdict::Right, 211 * second), Some(Verdict::Right));
        assert_eq!(reports.verdict_to_log(Verdict::Right, 300 * second), None);
    }

    #[test]
    fn the_report_of_an_unresponsive_node_expires() {
        let (mut reports, hour) = (ClockReports::default(), 3600 * 1_000_000_000);

        assert_eq!(reports.record(NodeId(2), ahead(0), 0).len(), 1);
        assert_eq!(reports.record(NodeId(3), ahead(0), hour / 2).len(), 2);
        assert_eq!(reports.record(NodeId(3), ahead(0), hour).len(), 1);
    }
}
