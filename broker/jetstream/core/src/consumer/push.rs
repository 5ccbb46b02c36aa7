//! Push consumer state: interest, flow control, the rate limit and idle heartbeats.

use bytes::Bytes;
use levee_protocol::api::ConsumerConfig;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use crate::consumer::notice::Notice;
use crate::consumer::settle::Position;
use crate::mirror::pushed::{
    CANNOT_REPLY_KEY, DISTANCE_HEADER, NEW_LEADER_HEADER, PENDING_HEADER, STORE_TIME_HEADER,
    delivers_to_reader,
};
use crate::mirror::window::{Round, Window};

/// A client's flow control window starts at a sixteenth of its maximum and doubles with every reply.
const WINDOW_BYTES_MAX: u64 = 32 * 1024 * 1024;
const WINDOW_BYTES_FIRST: u64 = WINDOW_BYTES_MAX / 16;
/// A reader that has never replied gets a client's first window after this time. Its replies may be lost beyond this cluster.
const FIRST_REPLY_TIMEOUT: Nanos = Nanos::from_secs(60);
/// Readers attach again after ten seconds without a heartbeat.
const HEARTBEAT_DELAY_MAX: Nanos = Nanos::from_secs(3);

/// The burst size of a rate limit: one message of the usual maximum size, or one second's worth if that is
/// less.
const BURST_BYTES_MAX: u64 = 1024 * 1024;

/// Whether more may be sent after a message without waiting for an ack.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AckCapacity {
    /// The ack limit allows more messages.
    Available,
    /// The ack limit is reached, and a flow control reply serves as the ack.
    None,
}

/// The state of a push consumer's delivery subject.
#[derive(Debug)]
pub(crate) struct Push {
    pub(crate) subject: Bytes,
    /// Whether the deliver subject has a subscriber.
    pub(crate) bound: bool,
    /// Whether the subscribers have capacity for more messages.
    pub(crate) has_capacity: bool,
    /// Whether deliveries and heartbeats report consumer sequences. Clients take a difference between the two for a lost
    /// message, so the parts of a spanning consumer, which count separately, report 0 in both.
    pub(crate) is_numbered: bool,
    /// Whether heartbeats carry [`NEW_LEADER_HEADER`]. One then precedes the deliveries.
    pub(crate) announces_leader: bool,
    heartbeat: Nanos,
    heartbeat_at: Timestamp,
    flow: Option<Flow>,
    rate_limit: Option<TokenBucket>,
}

impl Push {
    pub(crate) fn new(config: &ConsumerConfig, reply_prefix: &str, now: Timestamp) -> Self {
        Self {
            subject: Bytes::copy_from_slice(config.deliver_subject.as_bytes()),
            bound: false,
            has_capacity: true,
            is_numbered: config.span().is_none() || config.idle_heartbeat.is_zero(),
            announces_leader: false,
            heartbeat: config.idle_heartbeat,
            heartbeat_at: now.plus(config.idle_heartbeat),
            flow: config.flow_control.then(|| Flow::new(reply_prefix, config, now)),
            rate_limit: (config.rate_limit_bps > 0).then(|| TokenBucket::new(config.rate_limit_bps / 8, now)),
        }
    }

    /// Updates whether there is a subscriber. Resets flow control for a new one, which missed the open
    /// request.
    pub(crate) fn bind(&mut self, bound: bool, now: Timestamp) {
        if bound && !self.bound {
            self.heartbeat_at = if self.announces_leader { now } else { now.plus(self.heartbeat) };
            self.reset_flow();
        }
        self.bound = bound;
    }

    /// Gives a reader the first window of a client if it cannot reply, because its own would never grow. `cannot_reply` gets the
    /// deliver subject and a flow control subject, once for each subscriber.
    pub(crate) fn check_reply_route(&mut self, cannot_reply: impl FnOnce(&[u8], &[u8]) -> bool) {
        if let Some(flow) = self.flow.as_mut().filter(|_| self.bound)
            && let Some(path) = &mut flow.path
            && !std::mem::replace(&mut path.is_route_checked, true)
            && cannot_reply(&self.subject, format!("{}{}", flow.prefix, four_digits(flow.count)).as_bytes())
        {
            flow.window = WINDOW_BYTES_FIRST;
        }
    }

    /// Whether a message may be sent at all, before its size is known.
    pub(crate) fn open(&self) -> bool {
        self.bound && self.has_capacity && self.flow.as_ref().is_none_or(Flow::is_open)
    }

    /// The time until which the rate limit delays the next message.
    pub(crate) fn held_until(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.rate_limit.as_mut().and_then(|pace| pace.held_until(now))
    }

    /// Accounts for a sent message. Returns the flow control request to send after it, if one is due.
    pub(crate) fn sent(&mut self, size: u64, room: AckCapacity, now: Timestamp) -> Option<Notice> {
        self.heartbeat_at = now.plus(self.heartbeat);
        if let Some(pace) = &mut self.rate_limit {
            pace.spend(size);
        }
        let flow = self.flow.as_mut()?;
        flow.sent(size, now);
        if let Some(path) = flow.path.as_ref().filter(|_| flow.outstanding > flow.window) {
            // The heartbeats of twenty readers that wait for their turn would take an eighth of 256 kbit/s.
            self.heartbeat_at =
                self.heartbeat_at.plus(path.round_trip.unwrap_or_default().min(HEARTBEAT_DELAY_MAX));
        }
        let is_due = room == AckCapacity::None || flow.outstanding > flow.window / 2;
        if is_due { self.request_flow() } else { None }
    }

    /// Creates a flow control request, unless one is outstanding.
    pub(crate) fn request_flow(&mut self) -> Option<Notice> {
        let reply = self.flow.as_mut()?.next_request()?;
        Some(Notice::flow_control(self.subject.clone(), reply))
    }

    /// Handles a flow control reply. Returns false if it does not match the outstanding request.
    pub(crate) fn on_flow_reply(&mut self, reply: &[u8], header: &[u8], now: Timestamp) -> bool {
        self.flow.as_mut().is_some_and(|flow| flow.on_reply(reply, header, now))
    }

    /// Resets the flow control window.
    pub(crate) fn reset_flow(&mut self) {
        if let Some(flow) = &mut self.flow {
            flow.reset();
        }
    }

    /// Returns the heartbeat, if one is due. A reader learns from it how many messages are `pending`, if that is known.
    pub(crate) fn due(&mut self, last: Position, pending: Option<u64>, now: Timestamp) -> Option<Notice> {
        if self.next_timer()? > now {
            return None;
        }
        self.heartbeat_at = now.plus(self.heartbeat);
        if let Some(flow) = &mut self.flow {
            flow.on_heartbeat(now);
        }
        let stalled = self.flow.as_ref().and_then(|flow| flow.request.as_ref()).map(|asked| &asked.reply[..]);
        let last = if self.is_numbered { last } else { Position::default() };
        let mut notice = Notice::heartbeat(self.subject.clone(), last, stalled);
        let mut add = |line: String| {
            notice.header.truncate(notice.header.len() - "\r\n".len());
            notice.header.extend_from_slice(format!("{line}\r\n\r\n").as_bytes());
        };
        if self.announces_leader {
            add(format!("{NEW_LEADER_HEADER}: true"));
        }
        let is_for_reader = self.flow.as_ref().is_some_and(|flow| flow.path.is_some());
        if let Some(pending) = pending.filter(|count| is_for_reader && (*count > 0 || stalled.is_some())) {
            add(format!("{PENDING_HEADER}: {pending}"));
        }
        Some(notice)
    }

    pub(crate) fn next_timer(&self) -> Option<Timestamp> {
        (self.bound && self.heartbeat > Nanos::ZERO).then_some(self.heartbeat_at)
    }
}

#[derive(Debug)]
struct Flow {
    prefix: String,
    first_window: u64,
    window: u64,
    outstanding: u64,
    request: Option<FlowRequest>,
    /// The number of the last request. Some clients ignore a request with the same number as the last one
    /// they answered, even from a previous leader. So the counter starts at the time in microseconds, which
    /// advances faster than any client replies.
    count: u32,
    /// When the last message or heartbeat was sent. A request follows one of them.
    sent_at: Timestamp,
    /// Only a mirror or source has one.
    path: Option<ReaderPath>,
}

/// What the replies of a mirror or source have shown of the path to it.
#[derive(Debug)]
struct ReaderPath {
    window: Window,
    /// The time of the last reply, or before that of the first message.
    round_began: Option<Timestamp>,
    /// The bytes that were sent since then.
    round_bytes: u64,
    /// That of the last request.
    round_trip: Option<Nanos>,
    /// Stands for the distance of a reader that reports none.
    shortest_round_trip: Nanos,
    /// See [`Push::check_reply_route`].
    is_route_checked: bool,
}

impl ReaderPath {
    const UNKNOWN: Self = Self {
        window: Window::FIRST,
        round_began: None,
        round_bytes: 0,
        round_trip: None,
        shortest_round_trip: Nanos(i64::MAX),
        is_route_checked: false,
    };

    /// A reply releases half of the flow control window.
    const fn flow_window(&self) -> u64 {
        2 * self.window.bytes()
    }

    fn on_reply(&mut self, asked: &FlowRequest, header: &[u8], now: Timestamp) {
        let [store_time, distance] = [STORE_TIME_HEADER, DISTANCE_HEADER]
            .map(|name| HeaderBlock(header).get_str(name).and_then(|text| text.parse().ok()).map(Nanos));
        let busy = now.since(asked.at).max(Nanos::ZERO);
        let elapsed = now.since(self.round_began.replace(now).unwrap_or(asked.at));
        self.shortest_round_trip = self.shortest_round_trip.min(busy);
        let (store_time, distance) =
            (store_time.unwrap_or_default(), distance.unwrap_or(self.shortest_round_trip));
        // A reply also covers messages that arrived in the round before. After a cut they would pass for a faster link.
        let bytes = asked.covers.min(std::mem::take(&mut self.round_bytes));
        self.window.adjust(Round { bytes, elapsed, busy, store_time, distance });
        self.round_trip = Some(busy);
    }
}

/// The outstanding flow control request.
#[derive(Debug)]
struct FlowRequest {
    reply: Bytes,
    /// The bytes that the reply releases: those outstanding when the request was sent, plus later messages
    /// that would keep the window closed.
    covers: u64,
    at: Timestamp,
}

impl Flow {
    fn new(prefix: &str, config: &ConsumerConfig, now: Timestamp) -> Self {
        let count = (now.0 / 1_000) as u32;
        let path = delivers_to_reader(config).then_some(ReaderPath::UNKNOWN);
        let measured = path.as_ref().filter(|_| !config.metadata.contains_key(CANNOT_REPLY_KEY));
        let window = measured.map_or(WINDOW_BYTES_FIRST, ReaderPath::flow_window);
        Self {
            prefix: prefix.to_owned(),
            first_window: window,
            window,
            outstanding: 0,
            request: None,
            count,
            sent_at: now,
            path,
        }
    }

    /// A window that has shrunk may be full without a request. The next message brings one.
    fn is_open(&self) -> bool {
        self.outstanding <= self.window || self.request.is_none()
    }

    fn on_heartbeat(&mut self, now: Timestamp) {
        self.sent_at = now;
        if self.path.as_ref().is_some_and(|path| path.round_trip.is_none())
            && self.request.as_ref().is_some_and(|asked| now.since(asked.at) >= FIRST_REPLY_TIMEOUT)
        {
            self.window = WINDOW_BYTES_FIRST;
        }
    }

    fn reset(&mut self) {
        self.path = self.path.is_some().then_some(ReaderPath::UNKNOWN);
        self.window = self.first_window;
        self.outstanding = 0;
        self.request = None;
    }

    /// Accounts for a sent message. The reply must reopen the window, because only a send triggers the next
    /// request, so it also covers messages that would keep the window closed.
    fn sent(&mut self, size: u64, now: Timestamp) {
        self.sent_at = now;
        if let Some(path) = &mut self.path {
            path.round_began.get_or_insert(now);
            path.round_bytes += size;
        }
        self.outstanding += size;
        if let Some(asked) = &mut self.request
            && self.outstanding - asked.covers >= self.window
        {
            asked.covers += size;
        }
    }

    fn next_request(&mut self) -> Option<Bytes> {
        if self.request.is_some() {
            return None;
        }
        self.count = self.count.wrapping_add(1);
        let reply = Bytes::from(format!("{}{}", self.prefix, four_digits(self.count)));
        self.request = Some(FlowRequest { reply: reply.clone(), covers: self.outstanding, at: self.sent_at });
        Some(reply)
    }

    fn on_reply(&mut self, reply: &[u8], header: &[u8], now: Timestamp) -> bool {
        let Some(asked) = self.request.take_if(|asked| asked.reply == reply) else { return false };
        self.outstanding = self.outstanding.saturating_sub(asked.covers);
        self.window = match &mut self.path {
            Some(path) => {
                path.on_reply(&asked, header, now);
                path.flow_window()
            }
            None => (self.window * 2).min(WINDOW_BYTES_MAX),
        };
        true
    }
}

fn four_digits(mut number: u32) -> String {
    const DIGITS: &[u8; 36] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut text = [b'0'; 4];
    for digit in text.iter_mut().rev() {
        *digit = DIGITS[(number % 36) as usize];
        number /= 36;
    }
    text.iter().map(|digit| char::from(*digit)).collect()
}

/// A token bucket of bytes.
#[derive(Debug)]
struct TokenBucket {
    bytes_per_second: u64,
    burst: u64,
    /// May be below zero after a large message.
    available: i128,
    filled_at: Timestamp,
}

impl TokenBucket {
    fn new(bytes_per_second: u64, now: Timestamp) -> Self {
        let bytes_per_second = bytes_per_second.max(1);
        let burst = bytes_per_second.min(BURST_BYTES_MAX);
        Self { bytes_per_second, burst, available: i128::from(burst), filled_at: now }
    }

    fn spend(&mut self, size: u64) {
        self.available -= i128::from(size);
    }

    fn held_until(&mut self, now: Timestamp) -> Option<Timestamp> {
        const SECOND: i128 = 1_000_000_000;
        let passed = i128::from(now.since(self.filled_at).0.max(0));
        let rate = i128::from(self.bytes_per_second);
        let gained = passed * rate / SECOND;
        if gained > 0 {
            self.available = (self.available + gained).min(i128::from(self.burst));
            self.filled_at = now;
        }
        if self.available > 0 {
            return None;
        }
        let wait = (1 - self.available) * SECOND / rate + 1;
        Some(self.filled_at.plus(Nanos(i64::try_from(wait).unwrap_or(i64::MAX))))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::AckPolicy;

    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000_000);
    const MIB: u64 = 1024 * 1024;

    fn push(config: ConsumerConfig) -> Push {
        let mut push =
            Push::new(&ConsumerConfig { deliver_subject: "pd".into(), ..config }, "$JS.FC.S.C.", NOW);
        push.bind(true, NOW);
        push
    }

    #[test]
    fn flow_control_is_requested_at_half_the_window_which_closes_when_full() {
        let mut push = push(ConsumerConfig { flow_control: true, ..ConsumerConfig::default() });

        assert_eq!(push.sent(MIB, AckCapacity::Available, NOW), None);
        let asked = push.sent(1, AckCapacity::Available, NOW).expect("over half of 2 MiB");
        assert_eq!(asked.header, b"NATS/1.0 100 FlowControl Request\r\n\r\n");
        assert_eq!(asked.reply.as_deref(), Some(&b"$JS.FC.S.C.LFLT"[..]));
        assert_eq!(push.sent(MIB, AckCapacity::Available, NOW), None, "one request at a time");
        assert!(!push.open());

        assert!(!push.on_flow_reply(b"$JS.FC.S.C.0000", b"", NOW), "not the answer");
        assert!(!push.open());
        assert!(push.on_flow_reply(b"$JS.FC.S.C.LFLT", b"", NOW));
        assert!(push.open());
        assert_eq!(push.flow.as_ref().map(|flow| (flow.window, flow.outstanding)), Some((4 * MIB, MIB)));
    }

    fn to_reader() -> Push {
        push(ConsumerConfig {
            ack_policy: AckPolicy::FlowControl,
            flow_control: true,
            idle_heartbeat: Nanos::from_secs(1),
            ..ConsumerConfig::default()
        })
    }

    /// Fills the window with messages of 1 KiB, and replies after `millis`. Returns their number.
    fn round(push: &mut Push, now: &mut Timestamp, millis: i64, header: &[u8]) -> u64 {
        let (mut count, mut request) = (0, None);
        while push.open() {
            request = push.sent(1024, AckCapacity::Available, *now).or(request);
            count += 1;
        }
        *now = now.plus(Nanos::from_millis(millis));
        assert!(push.on_flow_reply(&request.unwrap().reply.unwrap(), header, *now));
        count
    }

    #[test]
    fn the_window_of_a_reader_follows_its_link_and_not_its_disk() {
        let (mut push, mut now) = (to_reader(), NOW);
        let mut eighth =
            |millis, header: &[u8]| [(); 8].map(|()| round(&mut push, &mut now, millis, header))[7];

        assert!(eighth(3000, b"NATS/1.0\r\nLevee-Distance: 50000000\r\n\r\n") <= 5);
        assert!(eighth(50, b"") > 16_000);
        assert!(eighth(6000, b"NATS/1.0\r\nLevee-Store-Time: 3000000000\r\n\r\n") > 16_000);
        assert!(eighth(3000, b"NATS/1.0\r\nLevee-Distance: 3000000000\r\n\r\n") > 16_000);
        assert!((1..=5).contains(&eighth(60_000, b"")));
    }

    #[test]
    fn twenty_readers_never_queue_more_than_a_request_would_wait_for() {
        let header = b"NATS/1.0\r\nLevee-Distance: 50000000\r\n\r\n";
        for kbit in [1000, 2000, 10_000] {
            let mut replies: std::collections::VecDeque<(Timestamp, Push, Option<Notice>)> =
                (0..20).map(|_| (NOW, to_reader(), None)).collect();
            let mut free_at = NOW;
            for _ in 0..600 {
                let (now, mut push, mut request) = replies.pop_front().unwrap();
                if let Some(request) = request.take() {
                    assert!(push.on_flow_reply(&request.reply.unwrap(), header, now));
                }
                let mut reply_at = now;
                while push.open() {
                    free_at = free_at.max(now).plus(Nanos(1024 * 8_000_000 / kbit));
                    if let Some(notice) = push.sent(1024, AckCapacity::Available, now) {
                        (request, reply_at) = (Some(notice), free_at.plus(Nanos::from_millis(50)));
                    }
                }
                let queue = free_at.since(now);
                assert!(queue < Nanos::from_secs(5), "{queue:?} at {kbit} kbit/s");
                replies.push_back((reply_at, push, request));
            }
        }
    }

    #[test]
    fn the_window_of_a_distant_reader_grows_although_it_reports_no_distance() {
        let (mut push, mut now) = (to_reader(), NOW);

        let counts = [(); 20].map(|()| round(&mut push, &mut now, 3000, b""));

        assert!(counts[19] > 16_000, "{counts:?}");
    }

    #[test]
    fn a_reader_without_a_route_for_its_replies_starts_with_the_window_of_a_client() {
        for cannot_reply in [false, true] {
            let mut push = to_reader();
            push.check_reply_route(|to, reply| {
                to == b"pd" && reply.starts_with(b"$JS.FC.S.C.") && cannot_reply
            });
            push.sent(MIB, AckCapacity::Available, NOW);
            assert_eq!(push.open(), cannot_reply);
        }
    }

    #[test]
    fn a_reader_that_never_replies_gets_the_first_window_of_a_client() {
        let mut push = to_reader();
        push.sent(MIB, AckCapacity::Available, NOW);

        for (seconds, is_open) in [(59, false), (60, true)] {
            push.due(Position::default(), None, NOW.plus(Nanos::from_secs(seconds)));
            assert_eq!(push.open(), is_open);
        }
    }

    #[test]
    fn a_new_leader_uses_different_flow_control_numbers() {
        let config = ConsumerConfig { flow_control: true, ..ConsumerConfig::default() };
        let asked =
            |now| Push::new(&config, "$JS.FC.S.C.", now).request_flow().and_then(|request| request.reply);

        assert_eq!(asked(NOW).as_deref(), Some(&b"$JS.FC.S.C.LFLT"[..]));
        assert_eq!(asked(NOW.plus(Nanos::from_millis(1))).as_deref(), Some(&b"$JS.FC.S.C.LGDL"[..]));
    }

    #[test]
    fn a_message_larger_than_the_window_does_not_keep_it_closed_after_the_answer() {
        let mut push = push(ConsumerConfig { flow_control: true, ..ConsumerConfig::default() });
        assert!(push.sent(3 * MIB / 2, AckCapacity::Available, NOW).is_some());
        assert!(push.open());
        assert_eq!(push.sent(5 * MIB, AckCapacity::Available, NOW), None, "one request at a time");
        assert!(!push.open());

        assert!(push.on_flow_reply(b"$JS.FC.S.C.LFLT", b"", NOW));

        assert!(push.open());
    }

    #[test]
    fn a_heartbeat_of_a_stalled_consumer_names_the_answer_it_waits_for() {
        let mut push = push(ConsumerConfig {
            flow_control: true,
            idle_heartbeat: Nanos::from_secs(1),
            ..ConsumerConfig::default()
        });
        push.sent(3 * MIB, AckCapacity::Available, NOW);

        assert_eq!(push.due(Position::default(), None, NOW), None);
        let heartbeat = push.due(Position::default(), None, NOW.plus(Nanos::from_secs(1))).expect("due");

        let text = String::from_utf8(heartbeat.header).unwrap();
        assert!(text.contains("Nats-Consumer-Stalled: $JS.FC.S.C.LFLT\r\n"), "{text}");
    }

    #[test]
    fn a_rate_is_kept_on_average() {
        let mut push = push(ConsumerConfig { rate_limit_bps: 8_000, ..ConsumerConfig::default() });
        let mut now = NOW;

        for _ in 0..20 {
            while let Some(at) = push.held_until(now) {
                assert!(at > now);
                now = at;
            }
            push.sent(500, AckCapacity::Available, now);
        }

        let seconds = now.since(NOW).0 as f64 / 1e9;
        assert!((8.0..10.0).contains(&seconds), "10 kB at 1 kB/s with a burst of 1 kB took {seconds} s");
    }

    #[test]
    fn an_unbound_consumer_sends_no_messages_or_heartbeats() {
        let mut push =
            push(ConsumerConfig { idle_heartbeat: Nanos::from_secs(1), ..ConsumerConfig::default() });

        push.bind(false, NOW);

        assert!(!push.open());
        assert_eq!(push.due(Position::default(), None, NOW.plus(Nanos::from_secs(9))), None);
    }
}
