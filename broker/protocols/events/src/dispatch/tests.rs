//! The queue between a model of its consumer and simulated sinks, in simulated time.

use std::collections::BTreeMap;

use super::*;
use crate::delivery::Backoff;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const POLICY: Policy = Policy {
    retry: 10,
    backoff: Backoff::Exponential,
    delay: ms(200),
    timeout: secs(30),
    retry_after_max: None,
};
const HOLD: Rules = Rules { policy: POLICY, holds: true, max_in_flight: 64 };
const NO_HOLD: Rules = Rules { holds: false, ..HOLD };
/// An event has no retry to spare.
const HOLD_STRICTLY: Rules = Rules { policy: Policy { retry: 0, ..POLICY }, ..HOLD };
/// The status that stands for a network error.
const UNREACHABLE: u16 = 0;

/// A status, the time that it takes, and a `Retry-After`.
#[derive(Clone, Copy)]
struct Reply(u16, Duration, Option<Duration>);

fn reply(status: u16) -> Reply {
    Reply(status, if status == 204 { ms(20) } else { ms(2) }, None)
}

/// Publishes events at given times, and records what becomes of them.
struct Run {
    rules: Rules,
    queue: Queue<()>,
    now: Duration,
    /// The events that the consumer has not delivered, with the times of their publishes.
    stream: VecDeque<(u64, Duration)>,
    /// The attempts that each unacknowledged event has used up.
    unacked: BTreeMap<u64, u64>,
    due: BTreeSet<(Duration, u64)>,
    returned: BTreeMap<u64, Duration>,
    /// The events that have failed without being throttled, and how many slots were added for those.
    failing: BTreeSet<u64>,
    extra_slots: usize,
    in_flight: BTreeMap<(Duration, u64), (Turn, Reply)>,
    paused_until: Duration,
    requests: u64,
    counted: u64,
    delivered: BTreeMap<u64, Duration>,
    dead: BTreeSet<u64>,
}

impl Run {
    fn new(rules: Rules, publishes: impl IntoIterator<Item = Duration>) -> Self {
        Self {
            rules,
            queue: Queue::new(rules),
            now: Duration::ZERO,
            stream: (0..).zip(publishes).collect(),
            unacked: BTreeMap::new(),
            due: BTreeSet::new(),
            returned: BTreeMap::new(),
            failing: BTreeSet::new(),
            extra_slots: 0,
            in_flight: BTreeMap::new(),
            paused_until: Duration::ZERO,
            requests: 0,
            counted: 0,
            delivered: BTreeMap::new(),
            dead: BTreeSet::new(),
        }
    }

    fn backlog(rules: Rules, count: usize) -> Self {
        Self::new(rules, vec![Duration::ZERO; count])
    }

    /// Runs until all events are done, or until `end`.
    fn until(mut self, end: Duration, mut sink: impl FnMut(u64, Duration) -> Reply) -> Self {
        while self.now < end && !(self.stream.is_empty() && self.unacked.is_empty()) {
            while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
                let (turn, reply) = entry.remove();
                self.settle(&turn, reply);
            }
            while self.pull() {}
            while self.now >= self.paused_until
                && let Some((turn, ())) = self.queue.start(self.now)
            {
                let reply = sink(turn.seq, self.now);
                self.requests += 1;
                self.in_flight.insert((self.now + reply.1, turn.seq), (turn, reply));
                assert!(self.in_flight.len() <= self.rules.max_in_flight);
            }
            let times = [
                self.in_flight.keys().next().map(|key| key.0),
                self.due.first().map(|key| key.0),
                self.stream.front().map(|next| next.1),
                self.queue.wake_at(self.now),
                Some(self.paused_until),
            ];
            let next = times.into_iter().flatten().filter(|at| *at > self.now).min();
            assert!(next.is_some() || self.unacked.is_empty(), "events wait for nothing at {:?}", self.now);
            self.now = next.unwrap_or(self.now);
        }
        self
    }

    /// Exchanges events with the consumer. Returns whether any went back or was recalled.
    fn pull(&mut self) -> bool {
        while let Some(&(_, seq)) = self.due.first().filter(|due| due.0 <= self.now) {
            self.due.pop_first();
            self.returned.remove(&seq);
            self.queue.push(seq, (), self.unacked[&seq]);
        }
        while self.unacked.len() < self.rules.max_in_flight + 256 + self.extra_slots
            && let Some(&(seq, _)) = self.stream.front().filter(|next| next.1 <= self.now)
        {
            self.stream.pop_front();
            self.unacked.insert(seq, 0);
            self.queue.push(seq, (), 0);
        }
        self.queue.plan(self.now);
        let mut has_changed = false;
        while let Some((seq, delay)) = self.queue.shelve(self.now) {
            self.failing.insert(seq);
            self.extra_slots = self.failing.len().min(16_384);
            self.nak(seq, delay);
            has_changed = true;
        }
        while let Some(seq) = self.queue.recall() {
            assert!(self.returned.contains_key(&seq), "only a shelved event is recalled");
            self.nak(seq, Duration::ZERO);
            has_changed = true;
        }
        has_changed
    }

    fn nak(&mut self, seq: u64, delay: Duration) {
        if let Some(before) = self.returned.insert(seq, self.now + delay) {
            self.due.remove(&(before, seq));
        }
        self.due.insert((self.now + delay, seq));
    }

    fn settle(&mut self, turn: &Turn, Reply(status, _, retry_after): Reply) {
        let (seq, attempt) = (turn.seq, self.unacked[&turn.seq] + 1);
        if status == 204 {
            self.queue.finish(turn, Response::Accepted, self.now);
            self.delivered.insert(seq, self.now);
            self.ack(seq);
            self.extra_slots = self.failing.len().min(16_384);
            return;
        }
        let status = Some(status).filter(|status| *status != UNREACHABLE);
        let refusal =
            Refusal { cause: status.map_or(Cause::Unavailable, Cause::of_status), status, retry_after };
        self.paused_until = self.paused_until.max(self.now + retry_after.unwrap_or_default());
        self.queue.finish(turn, Response::Refused(refusal), self.now);
        if turn.is_final(&self.rules.policy, attempt, refusal) {
            self.dead.insert(seq);
            return self.ack(seq);
        }
        if refusal.cause != Cause::Throttled {
            self.failing.insert(seq);
        }
        match self.queue.retry(turn, (), attempt, refusal, self.now) {
            Retry::Counted(delay) => {
                self.counted += 1;
                self.unacked.insert(seq, attempt);
                self.nak(seq, delay);
            }
            Retry::Free(delay) => self.nak(seq, delay),
            Retry::Held => {}
        }
    }

    fn ack(&mut self, seq: u64) {
        self.queue.forget(seq);
        self.unacked.remove(&seq);
        self.extra_slots = self.extra_slots.saturating_sub(usize::from(self.failing.remove(&seq)));
    }

    #[track_caller]
    fn assert_all_delivered(&self, within: Duration, case: impl std::fmt::Debug) {
        let (dead, left, now) = (self.dead.len(), self.stream.len() + self.unacked.len(), self.now);
        assert!(
            dead == 0 && left == 0 && now <= within,
            "{case:?}: {dead} dead and {left} left after {now:?} of {within:?}, with {} requests",
            self.requests
        );
    }
}

/// Draws numbers below a bound.
fn dice(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut state = seed;
    move |bound| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    }
}

/// Runs so many calls at a time. They take `latency` on average.
fn function(calls: usize, latency: Duration, refusal: Reply) -> impl FnMut(u64, Duration) -> Reply {
    let (mut ends, mut draw) = (Vec::new(), dice(1));
    move |_, now| {
        ends.retain(|end| *end > now);
        if ends.len() >= calls {
            return refusal;
        }
        let took = latency * (50 + draw(101) as u32) / 100;
        ends.push(now + took);
        Reply(204, took, None)
    }
}

/// Takes one request in each `interval`, and saves up for `burst`.
fn token_bucket(interval: Duration, burst: u32) -> impl FnMut(u64, Duration) -> Reply {
    let mut full_at = Duration::ZERO;
    move |_, now| {
        if full_at > now + interval * (burst - 1) {
            return reply(429);
        }
        full_at = full_at.max(now) + interval;
        reply(204)
    }
}

#[test]
fn a_backlog_finds_the_concurrency_of_its_sink() {
    for rules in [HOLD, HOLD_STRICTLY, NO_HOLD] {
        for (calls, latency) in [(1, ms(50)), (2, ms(20)), (10, ms(100)), (10, secs(2)), (50, ms(500))] {
            for status in [429, 503] {
                let run =
                    Run::backlog(rules, 1000).until(secs(3600), function(calls, latency, reply(status)));

                let needed = latency * 1000 / calls as u32;
                run.assert_all_delivered(needed * 3 / 2, (rules, calls, latency, status));
                assert!(run.requests < 1700, "{calls} calls: {} requests", run.requests);
            }
        }
    }
}

#[test]
fn retry_after_is_not_provoked_again_at_once() {
    let sink = function(10, ms(50), Reply(429, ms(2), Some(secs(1))));

    let run = Run::backlog(HOLD, 5000).until(secs(3600), sink);

    run.assert_all_delivered(secs(25) * 3 / 2, ());
}

#[test]
fn a_backlog_finds_the_rate_of_its_sink() {
    for rules in [HOLD, NO_HOLD] {
        for (interval, burst) in [(ms(2), 50), (ms(10), 10), (ms(100), 1), (ms(100), 10), (secs(1), 1)] {
            let run = Run::backlog(rules, 5000).until(secs(36_000), token_bucket(interval, burst));

            run.assert_all_delivered(interval * 5000 * 3 / 2, (rules, interval, burst));
            assert!(run.requests < 10_000, "{interval:?}, {burst}: {} requests", run.requests);
        }
    }
}

#[test]
fn a_backlog_uses_a_quota_that_is_renewed_each_second() {
    for (rules, quota) in [(HOLD, 10), (HOLD, 200), (NO_HOLD, 200)] {
        let mut used = BTreeMap::<u64, u64>::new();

        let run = Run::backlog(rules, 4000).until(secs(3600), |_, now| {
            let used = used.entry(now.as_secs()).or_default();
            *used += 1;
            reply(if *used <= quota { 204 } else { 429 })
        });

        run.assert_all_delivered(secs(4000 / quota) * 3 / 2, (rules, quota));
    }
}

#[test]
fn the_speed_returns_when_the_throttling_ends() {
    let mut slow = token_bucket(ms(500), 1);

    let run = Run::backlog(HOLD, 10_000)
        .until(secs(3600), |seq, now| if now < secs(60) { slow(seq, now) } else { reply(204) });

    run.assert_all_delivered(secs(70), ());
}

#[test]
fn an_outage_gets_few_requests_and_makes_no_dead_letter() {
    for status in [UNREACHABLE, 400, 401, 404, 429, 500, 502, 503] {
        let run = Run::backlog(HOLD_STRICTLY, 20_000).until(secs(3600), |_, _| reply(status));
        assert!(run.queue.is_holding() && run.queue.seqs().count() <= 3 * KEPT, "{status}");
        assert!(run.requests < 2000, "{status}: {} requests", run.requests);

        let run = run.until(secs(7200), |_, _| reply(204));

        run.assert_all_delivered(secs(3640), status);
    }
}

#[test]
fn a_sink_that_flaps_makes_no_dead_letter() {
    for status in [UNREACHABLE, 400, 401, 500, 503, 504] {
        for (up, down) in [(50, 950), (300, 300), (1000, 7000), (11_000, 600_000)] {
            let publishes = (0..3000).map(|n| ms(n * 10));

            let run = Run::new(HOLD_STRICTLY, publishes).until(secs(36_000), |_, now| {
                let is_up = now > secs(3600) || now.as_millis() % (up + down) < up;
                reply(if is_up { 204 } else { status })
            });

            run.assert_all_delivered(secs(3630), (status, up, down));
        }
    }
}

#[test]
fn a_sink_that_recovers_one_replica_at_a_time_makes_no_dead_letter() {
    for (rules, seed) in
        [HOLD, HOLD_STRICTLY].into_iter().flat_map(|rules| (0..5).map(move |seed| (rules, seed)))
    {
        for status in [UNREACHABLE, 401, 403, 404, 500, 502, 503] {
            let (mut draw, publishes) = (dice(seed), (0..3000).map(|n| ms(n * 100)));

            let run = Run::new(rules, publishes)
                .until(secs(3600), |_, now| reply(if draw(5) < now.as_secs() / 60 { 204 } else { status }));

            run.assert_all_delivered(secs(480), (rules, status, seed));
            let is_ambiguous = status != UNREACHABLE && Cause::of_status(status) == Cause::Ambiguous;
            assert!(is_ambiguous || run.counted == 0, "{status} has used up attempts");
        }
    }
}

#[test]
fn one_broken_replica_does_not_stop_a_backlog() {
    for status in [UNREACHABLE, 500, 503] {
        let mut draw = dice(1);

        let run = Run::backlog(HOLD_STRICTLY, 1000)
            .until(secs(3600), |_, _| reply(if draw(3) == 0 { status } else { 204 }));

        run.assert_all_delivered(secs(40), status);
    }
}

#[test]
fn exactly_the_events_that_are_always_refused_become_dead_letters() {
    let is_invalid = |seq: u64| seq < 1000 && seq % 7 == 3;
    for status in [400, 404, 422, 500, 502, 504] {
        for flaky_percent in [0, 20] {
            let (mut draw, publishes) = (dice(1), (0..10_000).map(|n| ms(n * 100)));

            let run = Run::new(HOLD, publishes).until(secs(3600), |seq, _| match draw(100) {
                chance if chance < flaky_percent => reply(500),
                _ => reply(if is_invalid(seq) { status } else { 204 }),
            });

            assert_eq!(
                run.dead,
                (0..1000).filter(|seq| is_invalid(*seq)).collect(),
                "{status}, {flaky_percent}"
            );
            assert!(run.unacked.is_empty());
        }
    }
}

#[test]
fn an_event_that_is_singled_out_is_reported_until_it_is_accepted() {
    for status in [UNREACHABLE, 403, 503] {
        let run = Run::new(HOLD, (0..600).map(|n| ms(n * 100)))
            .until(secs(50), |seq, _| reply(if seq == 3 { status } else { 204 }));
        assert_eq!(run.queue.stuck(), Some(3), "{status}");

        let run = run.until(secs(3600), |_, _| reply(204));

        run.assert_all_delivered(secs(90), status);
        assert_eq!(run.queue.stuck(), None, "{status}");
    }
}

#[test]
fn one_acceptance_proves_nothing() {
    let run = Run::new(HOLD, [secs(0), secs(1)]).until(secs(3600), |seq, _| reply([500, 204][seq as usize]));

    assert!(run.dead.is_empty() && run.delivered.len() == 1 && run.queue.is_holding());
}

#[test]
fn failing_events_leave_slots_for_those_that_follow() {
    for status in [UNREACHABLE, 400, 403, 500, 503] {
        for failing in [400, if status == 400 { 16_000 } else { 1000 }] {
            let publishes = (0..failing).map(|_| secs(0)).chain((0..400).map(secs));

            let run = Run::new(HOLD, publishes)
                .until(secs(420), |seq, _| reply(if seq < failing { status } else { 204 }));

            let delays = run.delivered.iter().map(|(seq, at)| *at - secs(seq - failing));
            assert_eq!(run.delivered.len(), 400, "{status}, {failing}");
            assert!(
                delays.clone().max() < Some(secs(if status == 503 { 60 } else { 10 })),
                "{status}, {failing}: {:?}",
                delays.max()
            );
            let is_ambiguous = matches!(status, 400 | 500);
            assert_eq!(run.dead.len() as u64, if is_ambiguous { failing } else { 0 }, "{status}, {failing}");
        }
    }
}

#[test]
fn events_that_fail_together_are_retried_apart() {
    let delays: BTreeSet<Duration> = (0..64).map(|seq| jittered(secs(1), seq, secs(5))).collect();

    assert!(delays.len() > 48 && delays.iter().all(|delay| (secs(1)..ms(1500)).contains(delay)));
}
