//! The congestion controller of the links: BBR's model of the path, expressed as a window.
//!
//! The window is twice the measured delivery rate times the minimum round trip, and quinn paces it. Random loss of a few percent
//! does not shrink it. Heavier loss, as from an overflowing queue, caps it. broker/design/sites.md says why quinn's
//! controllers are not used.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Half a second of 256 kbit/s. The keep-alives of the other connections wait behind it.
const INITIAL_WINDOW: u64 = 16 << 10;
/// The window has room for this many packets, unless the path takes longer than [`FLOOR_TIME_MAX`] to deliver them.
const FLOOR_PACKETS: u64 = 8;
const FLOOR_TIME_MAX: Duration = Duration::from_millis(250);
const WINDOW_PACKETS_MIN: u64 = 2;
/// The window in bandwidth-delay products. The excess finds more bandwidth and absorbs jitter.
const GAIN: f64 = 2.0;
/// The same while the queue drains for a new measurement of the round trip.
const DRAIN_GAIN: f64 = 0.5;
const DRAIN_ROUNDS: u8 = 3;
/// The delivery rate is the highest of this many rounds that filled the window.
const RATE_ROUNDS: usize = 10;
/// After this time the minimum round trip is measured again, because the route may have changed.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);
/// Shorter round trips are dominated by scheduling delays.
const RTT_FLOOR: Duration = Duration::from_millis(10);
/// Longer ones come from the queue that other connections keep, and a larger window would add to it. That does not hold for a
/// connection that has never seen a shorter one.
const RTT_CEILING: Duration = Duration::from_millis(750);
/// A round is congested if it lost more than this share of its bytes, and enough packets to rule out chance.
const LOSS_TOLERANCE: f64 = 0.04;
const LOST_PACKETS_MIN: u64 = 6;
/// A congested round caps the window at this share of what it delivered.
const BACKOFF: f64 = 0.85;
/// Each round that fills the window without congestion raises the cap by this factor.
const CAP_GROWTH: f64 = 1.03;

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(PathModel::new(now, mtu))
    }
}

#[derive(Clone, Debug)]
struct PathModel {
    mtu: u64,
    window: u64,
    /// Bytes per second of recent rounds, newest first.
    rates: [f64; RATE_ROUNDS],
    min_rtt: Duration,
    min_rtt_at: Instant,
    /// The shortest round trip since the handshake.
    distance: Duration,
    drain_rounds_left: u8,
    /// The bound on the window that congestion has set.
    cap: f64,
    /// The factor for the next raise of the cap. It accelerates, so that a passing congestion is soon forgotten.
    cap_growth: f64,
    /// Packets sent before the cap was lowered do not lower it again.
    capped_at: Instant,
    round: Round,
    /// Bytes in the current batch of acknowledgements.
    just_acked: u64,
}

/// The time until a packet sent after its start is acknowledged.
#[derive(Clone, Debug)]
struct Round {
    start: Instant,
    acked: u64,
    lost: u64,
    /// Whether a router signaled congestion (ECN).
    is_marked: bool,
    in_flight_max: u64,
    min_rtt: Duration,
    is_over: bool,
}

impl Round {
    fn new(start: Instant) -> Self {
        Self {
            start,
            acked: 0,
            lost: 0,
            is_marked: false,
            in_flight_max: 0,
            min_rtt: Duration::MAX,
            is_over: false,
        }
    }
}

impl PathModel {
    fn new(now: Instant, mtu: u16) -> Self {
        Self {
            mtu: mtu.into(),
            window: INITIAL_WINDOW,
            rates: [0.0; RATE_ROUNDS],
            min_rtt: Duration::MAX,
            min_rtt_at: now,
            distance: Duration::MAX,
            drain_rounds_left: 0,
            cap: f64::INFINITY,
            cap_growth: CAP_GROWTH,
            capped_at: now,
            round: Round::new(now),
            just_acked: 0,
        }
    }

    fn acked(&mut self, now: Instant, sent: Instant, bytes: u64) {
        let rtt = now.saturating_duration_since(sent);
        self.round.acked += bytes;
        self.just_acked += bytes;
        self.distance = self.distance.min(rtt);
        self.round.min_rtt = self.round.min_rtt.min(rtt);
        self.round.is_over |= sent >= self.round.start && now >= self.round.start + RTT_FLOOR;
        if rtt <= self.min_rtt {
            (self.min_rtt, self.min_rtt_at) = (rtt, now);
        }
    }

    fn update(&mut self, now: Instant, in_flight: u64) {
        if self.min_rtt == Duration::MAX {
            return;
        }
        let rtt = self.min_rtt.max(RTT_FLOOR);
        if self.rates[0] == 0.0 {
            // A connection that has only been idle keeps its initial window.
            self.rates[0] = self.window as f64 / GAIN / rtt.as_secs_f64();
        }
        self.round.in_flight_max =
            self.round.in_flight_max.max(in_flight + std::mem::take(&mut self.just_acked));
        // Taken during the round too, so that the window doubles in each round while there is spare bandwidth.
        let rate =
            self.round.acked as f64 / now.saturating_duration_since(self.round.start).max(rtt).as_secs_f64();
        if self.round.is_over {
            self.end_round(now, rate);
        }
        self.rates[0] = self.rates[0].max(rate);
        let gain = if self.drain_rounds_left > 0 { DRAIN_GAIN } else { GAIN };
        let best_rate = self.rates.into_iter().fold(0.0, f64::max);
        let product = best_rate * rtt.min(RTT_CEILING.max(self.distance)).as_secs_f64();
        let floor = (best_rate * FLOOR_TIME_MAX.as_secs_f64()).min((FLOOR_PACKETS * self.mtu) as f64);
        self.window = (gain * product).min(self.cap).max(floor) as u64;
    }

    fn end_round(&mut self, now: Instant, rate: f64) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        // Other rounds measure the sender, not the path.
        let was_full = round.in_flight_max >= self.window() / 4 * 3;
        if was_full && self.drain_rounds_left == 0 {
            self.rates.rotate_right(1);
            self.rates[0] = rate;
        }

        let loss = round.lost as f64 / (round.lost + round.acked) as f64;
        if round.is_marked || (loss > LOSS_TOLERANCE && round.lost >= LOST_PACKETS_MIN * self.mtu) {
            let delivered = round.in_flight_max.max(self.window() / 2) as f64 * (1.0 - loss);
            (self.cap, self.cap_growth, self.capped_at) = (delivered * BACKOFF, CAP_GROWTH, now);
        } else if was_full && self.cap < 2.0 * self.window() as f64 {
            self.cap *= self.cap_growth;
            self.cap_growth = (self.cap_growth * 1.005).min(GAIN);
        } else if was_full {
            self.cap = f64::INFINITY;
        }

        let is_expired = now.saturating_duration_since(self.min_rtt_at) > MIN_RTT_LIFETIME;
        if self.drain_rounds_left == 1 || (is_expired && !was_full && self.drain_rounds_left == 0) {
            (self.min_rtt, self.min_rtt_at, self.drain_rounds_left) = (round.min_rtt, now, 0);
        } else if self.drain_rounds_left > 0 {
            self.drain_rounds_left -= 1;
        } else if is_expired {
            self.drain_rounds_left = DRAIN_ROUNDS;
        }
    }
}

impl Controller for PathModel {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _app_limited: bool, _rtt: &RttEstimator) {
        self.acked(now, sent, bytes);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _app_limited: bool, _largest: Option<u64>) {
        self.update(now, in_flight);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            *self = Self { mtu: self.mtu, distance: self.distance, ..Self::new(now, 0) };
        } else if sent >= self.capped_at {
            self.round.lost += lost_bytes;
            self.round.is_marked |= lost_bytes == 0;
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu.into();
    }

    fn window(&self) -> u64 {
        self.window.max(WINDOW_PACKETS_MIN * self.mtu)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use levee_runtime::clock;

    use super::*;

    const PACKET: u64 = 1250;
    const TICK: Duration = Duration::from_millis(1);

    /// A bottleneck with a drop-tail queue.
    #[derive(Clone, Copy)]
    struct Path {
        packets_per_tick: usize,
        rtt_ticks: u32,
        queue_packets: usize,
        /// Every so many packets, one is lost without congestion.
        lose_every: u64,
    }

    /// 10 MB/s and 50 ms, with a queue of one bandwidth-delay product.
    const WAN: Path = Path { packets_per_tick: 8, rtt_ticks: 50, queue_packets: 400, lose_every: u64::MAX };

    struct Sender {
        model: PathModel,
        now: Instant,
        sent: u64,
        in_flight: u64,
        queue: VecDeque<Instant>,
        /// When each packet's fate is known, when it was sent, and whether it arrived.
        feedback: Vec<(Instant, Instant, bool)>,
    }

    impl Sender {
        fn new() -> Self {
            let now = clock::monotonic().into_std();
            let model = PathModel::new(now, PACKET as u16);
            Self { model, now, sent: 0, in_flight: 0, queue: VecDeque::new(), feedback: Vec::new() }
        }

        /// Sends as fast as allowed. Returns the utilization, and the share of packets that overflowed the queue.
        fn run(&mut self, path: Path, seconds: usize) -> (f64, f64) {
            let (mut delivered, mut overflowed, sent_before) = (0, 0, self.sent);
            for _ in 0..seconds * 1000 {
                self.now += TICK;
                self.take_feedback();
                let known_at = self.now + TICK * path.rtt_ticks;
                let paced = self.model.window() * 5 / 4 / PACKET / u64::from(path.rtt_ticks) + 1;
                for _ in 0..paced.min(self.model.window().saturating_sub(self.in_flight) / PACKET) {
                    (self.sent, self.in_flight) = (self.sent + 1, self.in_flight + PACKET);
                    let is_full = self.queue.len() >= path.queue_packets;
                    overflowed += u32::from(is_full);
                    if is_full || self.sent.is_multiple_of(path.lose_every) {
                        self.feedback.push((known_at, self.now, false));
                    } else {
                        self.queue.push_back(self.now);
                    }
                }
                for sent in self.queue.drain(..path.packets_per_tick.min(self.queue.len())) {
                    self.feedback.push((known_at, sent, true));
                    delivered += 1;
                }
            }
            let capacity = (seconds * 1000 * path.packets_per_tick) as f64;
            (f64::from(delivered) / capacity, f64::from(overflowed) / (self.sent - sent_before) as f64)
        }

        fn take_feedback(&mut self) {
            let now = self.now;
            for (_, sent, arrived) in self.feedback.extract_if(.., |(at, ..)| *at <= now) {
                self.in_flight -= PACKET;
                if arrived {
                    self.model.acked(now, sent, PACKET);
                } else {
                    self.model.on_congestion_event(now, sent, false, PACKET);
                }
            }
            self.model.update(now, self.in_flight);
        }
    }

    #[track_caller]
    fn check_settles(sender: &mut Sender, path: Path, after_seconds: usize) {
        sender.run(path, after_seconds);
        let (utilization, overflow) = sender.run(path, 12);
        assert!(
            utilization > 0.85 && overflow < LOSS_TOLERANCE,
            "utilization {utilization}, overflow {overflow}"
        );
    }

    #[test]
    fn random_loss_does_not_keep_the_link_from_filling() {
        check_settles(&mut Sender::new(), Path { lose_every: 100, ..WAN }, 1);
    }

    #[test]
    fn a_shallow_queue_overflows_by_less_than_the_loss_tolerance() {
        check_settles(&mut Sender::new(), Path { queue_packets: 80, ..WAN }, 1);
    }

    #[test]
    fn the_window_grows_on_a_long_path() {
        let Sender { mut model, now: sent, .. } = Sender::new();
        let now = sent + Duration::from_secs(2);

        model.acked(now, sent, INITIAL_WINDOW);
        model.update(now, 0);

        assert_eq!(model.window(), 2 * INITIAL_WINDOW);
    }

    #[test]
    fn a_deep_queue_does_not_inflate_the_window() {
        let mut sender = Sender::new();

        check_settles(&mut sender, Path { queue_packets: 100_000, ..WAN }, 30);

        assert!(sender.model.window() < 3 * 400 * PACKET, "{}", sender.model.window());
    }

    #[test]
    fn the_window_follows_changes_of_bandwidth_and_route() {
        let mut sender = Sender::new();
        sender.run(WAN, 2);

        check_settles(&mut sender, Path { packets_per_tick: 2, queue_packets: 50, ..WAN }, 2);
        check_settles(&mut sender, WAN, 3);
        check_settles(&mut sender, Path { rtt_ticks: 200, ..WAN }, 20);
    }
}
