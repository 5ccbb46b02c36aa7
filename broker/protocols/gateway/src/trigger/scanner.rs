//! One task per stream reads its messages once for all parked triggers, and wakes those that have a match.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use levee_events::budget::{Budget, Exhausted};
use levee_events::codec::stored::WRAPPED_TYPE;
use levee_events::filter::Candidate;
use levee_events::resource::Order;
use levee_protocol::api::{ConsumerInfo, RetentionPolicy};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::{REDRIVEN_TO, Route};
use crate::filters::Evaluation;
use crate::gateway::Gateway;
use crate::read::page::{Page, RETRY_INTERVAL, Source};

/// How long a fetch waits for a message.
const WAIT: Duration = Duration::from_secs(2);
/// The pause after a page that woke no trigger, so that a busy stream is scanned in batches.
const PACE: Duration = Duration::from_millis(5);
/// While a limit waits for parked triggers, each records its position this often.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// With many triggers, the interval is this much for each, which bounds their log entries.
const RECORD_SPACING: Duration = Duration::from_millis(3);

type Streams = HashMap<(AccountName, String), Arc<Inbox>>;

/// The streams that have parked triggers.
#[derive(Default)]
pub(super) struct Scanners(Mutex<Streams>);

/// Triggers that have parked since the scanner last looked.
#[derive(Default)]
struct Inbox {
    parked: Mutex<Vec<Parked>>,
    added: Notify,
}

struct Parked {
    route: Arc<Route>,
    /// The position of its consumer.
    from: u64,
    /// No message before this one matches.
    next: u64,
    /// Otherwise every message wakes it.
    applies_filter: bool,
    since: Instant,
    timeout: Duration,
    wake: oneshot::Sender<Found>,
}

/// The end of a wait. No message from its start to before `seq` matches.
pub(super) struct Found {
    pub(super) seq: u64,
    /// Otherwise the time is up.
    pub(super) is_match: bool,
}

/// Whether a trigger's consumer can be moved past messages. Other retention policies than limits need every ack. A keyed
/// consumer must have no key that is behind, and no other partition that waits for its ack floor.
pub(super) fn may_skip(gateway: &Gateway, route: &Route, info: &ConsumerInfo) -> bool {
    let Ok(name) = StreamName::parse(route.stream()) else { return false };
    let retention = gateway
        .jetstream
        .nodes
        .meta()
        .read(|meta| meta.stream(&route.account, &name).map(|stream| stream.config.retention));
    let is_settled = route.partition.is_none() && info.ack_floor.stream_seq == info.delivered.stream_seq;
    (route.trigger.value.spec.order == Order::None || is_settled)
        && retention == Some(RetentionPolicy::Limits)
}

/// Whether an open transaction holds back all of the bus's messages from `next` on. They count as pending meanwhile.
pub(super) async fn is_held_back(gateway: &Gateway, route: &Route, next: u64) -> bool {
    let (jetstream, account) = (Arc::clone(&gateway.jetstream), route.account.clone());
    let group = jetstream.server.directory().group(&account, route.stream());
    let led = group.and_then(|group| jetstream.host.local_leader(group));
    let has_transaction = led.is_some_and(|led| led.replica.read(|machine, _| machine.has_unstable()));
    if !has_transaction {
        return false;
    }
    let filters = route.bus.value.subjects.clone();
    let request = FetchRequest { from: next, filters, bytes_max: 1, ..FetchRequest::default() };
    let source = Source { jetstream, account, stream: route.stream().to_owned() };
    source.fetch_patiently(request).await.is_ok_and(|page| page.entries.is_empty())
}

/// Waits for a message at `next` or later that may match, for about `timeout` at most. Cancel safe.
pub(super) async fn wait(
    gateway: &Arc<Gateway>,
    route: &Arc<Route>,
    next: u64,
    applies_filter: bool,
    timeout: Duration,
) -> Found {
    let (wake, woken) = oneshot::channel();
    {
        let Scanners(streams) = &gateway.triggers.scanners;
        let mut locked = streams.lock();
        let inbox = locked.entry((route.account.clone(), route.stream().to_owned())).or_insert_with_key(
            |(account, stream)| {
                let source = Source {
                    jetstream: Arc::clone(&gateway.jetstream),
                    account: account.clone(),
                    stream: stream.clone(),
                };
                let inbox = Arc::<Inbox>::default();
                tasks::spawn("trigger scanner", scan(Arc::clone(gateway), source, Arc::clone(&inbox)));
                inbox
            },
        );
        inbox.parked.lock().push(Parked {
            route: Arc::clone(route),
            from: next,
            next,
            applies_filter,
            since: clock::monotonic(),
            timeout,
            wake,
        });
        inbox.added.notify_one();
    }
    woken.await.unwrap_or(Found { seq: next, is_match: true })
}

/// Reads one page at each position of its triggers in turn, so that one which replays the stream does not delay those at its end.
async fn scan(gateway: Arc<Gateway>, source: Source, inbox: Arc<Inbox>) {
    let Scanners(streams) = &gateway.triggers.scanners;
    let mut parked: Vec<Parked> = Vec::new();
    // The triggers up to this position have had their turn.
    let mut served = u64::MAX;
    loop {
        let (now, interval) = (clock::monotonic(), record_interval(&gateway, &source, &parked));
        let has_ended = |trigger: &mut Parked| {
            let timeout =
                if trigger.next > trigger.from { trigger.timeout.min(interval) } else { trigger.timeout };
            trigger.since + timeout <= now || trigger.wake.is_closed()
        };
        for trigger in parked.extract_if(.., has_ended) {
            let _ = trigger.wake.send(Found { seq: trigger.next, is_match: false });
        }
        let first = {
            // Under the lock, so that no trigger parks with a scanner that is ending.
            let mut streams = streams.lock();
            parked.append(&mut inbox.parked.lock());
            let Some(first) = parked.iter().map(|trigger| trigger.next).min() else {
                streams.remove(&(source.account.clone(), source.stream.clone()));
                return;
            };
            first
        };
        let ahead = parked.iter().map(|trigger| trigger.next).filter(|next| *next > served).min();
        let from = ahead.unwrap_or(first);
        let wait = if from == first { WAIT } else { Duration::ZERO };
        // Cancel safe: a fetch changes nothing. A trigger that parks may be behind the others.
        let page = tokio::select! {
            biased;
            page = source.page(from, wait) => page,
            () = inbox.added.notified() => continue,
        };
        let Ok(page) = page else {
            served = from;
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        served = if page.through < page.last_seq { from.max(page.through + 1) } else { u64::MAX };
        let done = parked.extract_if(.., |trigger| trigger.next < from).collect();
        let mut pass = Pass { page, stream: source.stream.clone(), waiting: parked, done, has_woken: false };
        loop {
            let outcome;
            (pass, outcome) = gateway.filters.run(&source.account, pass).await;
            if outcome.is_ok() {
                break;
            }
            // A trigger may be woken for nothing. Its dispatcher has a whole budget for each event.
            pass.wake_last();
        }
        parked = pass.done;
        if from == first && !pass.has_woken && pass.page.through >= pass.page.last_seq {
            tokio::time::sleep(PACE).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// How soon the parked triggers must record what they have skipped. The stream's limits know only the positions of their consumers.
fn record_interval(gateway: &Gateway, source: &Source, parked: &[Parked]) -> Duration {
    let (jetstream, now) = (&gateway.jetstream, gateway.sessions.now());
    let group = jetstream.server.directory().group(&source.account, &source.stream);
    let awaited = group.and_then(|group| jetstream.host.local_leader(group)).and_then(|led| {
        led.replica
            .read(|machine, _| Some((machine.awaited_trigger_position(now)?, machine.urges_triggers())))
    });
    match awaited.filter(|(seq, _)| parked.iter().any(|trigger| trigger.from <= seq.0)) {
        None => Duration::MAX,
        Some((_, true)) => Duration::ZERO,
        Some((_, false)) => {
            RECORD_INTERVAL.max(RECORD_SPACING * u32::try_from(parked.len()).unwrap_or(u32::MAX))
        }
    }
}

/// Moves triggers over a page that starts at or before each of them.
struct Pass {
    page: Page,
    stream: String,
    /// The triggers that have not reached the end of the page. The last one is next.
    waiting: Vec<Parked>,
    /// Those that have, without a match, and those that are behind the page.
    done: Vec<Parked>,
    has_woken: bool,
}

impl Pass {
    fn wake_last(&mut self) {
        self.has_woken |= self.waiting.pop().is_some_and(Parked::wake);
    }
}

impl Evaluation for Pass {
    fn resume(&mut self, budget: &Budget) -> Result<(), Exhausted> {
        let (entries, stream) = (&self.page.entries, &self.stream);
        let kinds: BTreeSet<&str> = entries.iter().map(|entry| entry.event(stream).kind()).collect();
        let candidates: Vec<Candidate<'_>> =
            entries.iter().map(|entry| Candidate::new(entry.event(stream), entry.subject())).collect();
        let redriven: Vec<(u64, &[u8])> = entries
            .iter()
            .filter_map(|entry| {
                Some((entry.record.seq.0, HeaderBlock(&entry.record.header).get(REDRIVEN_TO)?))
            })
            .collect();
        // Moves a trigger to its first match, or else to the end.
        let advance = |trigger: &mut Parked| {
            let filter = &trigger.route.trigger.value.filter;
            // The bus gives such a message another type, so the dispatcher has to decide.
            let rewraps = trigger.route.bus.value.rules.wrap_as().is_some();
            // With `bindings`, any event may have other attributes than the one that the page shares.
            let applies_filter = trigger.applies_filter && !trigger.route.bus.value.rules.spec.bindings;
            let is_certain = |kind: &str| !applies_filter || (rewraps && kind == WRAPPED_TYPE);
            // The dispatcher also decides about its own dead letters, and counts those that no longer match.
            let is_own =
                |(seq, to): &&(u64, &[u8])| *seq >= trigger.next && *to == trigger.route.consumer.as_bytes();
            let own = redriven.iter().find(is_own).map(|(seq, _)| *seq);
            let mut may_match = own.is_some();
            for kind in &kinds {
                may_match = may_match || is_certain(kind) || filter.evaluate_type(kind, budget)?;
            }
            let first = if may_match {
                entries.partition_point(|entry| entry.record.seq.0 < trigger.next)
            } else {
                entries.len()
            };
            for (entry, candidate) in entries[first..].iter().zip(&candidates[first..]) {
                trigger.next = entry.record.seq.0;
                if own == Some(trigger.next)
                    || is_certain(entry.event(stream).kind())
                    || filter.evaluate(candidate, budget)?
                {
                    return Ok(true);
                }
            }
            trigger.next = trigger.next.max(self.page.through + 1);
            Ok(false)
        };
        while let Some(trigger) = self.waiting.last_mut() {
            if advance(trigger)? {
                self.has_woken |= self.waiting.pop().is_some_and(Parked::wake);
            } else {
                self.done.extend(self.waiting.pop());
            }
        }
        Ok(())
    }

    fn data_bytes(&self) -> usize {
        self.page.data_bytes_max()
    }
}

impl Parked {
    /// Returns whether its dispatcher was still waiting.
    fn wake(self) -> bool {
        self.wake.send(Found { seq: self.next, is_match: true }).is_ok()
    }
}
