//! One task per stream reads its messages once for all parked triggers, and wakes those that have a match.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use levee_broker::runtime::{clock, tasks};
use levee_events::codec::stored::WRAPPED_TYPE;
use levee_events::filter::Candidate;
use levee_events::resource::Order;
use levee_protocol::api::RetentionPolicy;
use levee_protocol::ids::{AccountName, StreamName};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::Route;
use crate::gateway::Gateway;
use crate::read::page::{Page, RETRY_INTERVAL, Source};

/// How long a fetch waits for a message.
const WAIT: Duration = Duration::from_secs(2);
/// The pause after a page that woke no trigger, so that a busy stream is scanned in batches.
const PACE: Duration = Duration::from_millis(5);

type Streams = HashMap<(AccountName, String), Arc<Inbox>>;

/// The streams that have parked triggers.
#[derive(Default)]
pub(super) struct Scanners(Arc<Mutex<Streams>>);

/// Triggers that have parked since the scanner last looked.
#[derive(Default)]
struct Inbox {
    parked: Mutex<Vec<Parked>>,
    added: Notify,
}

struct Parked {
    route: Arc<Route>,
    /// No message before this one matches.
    next: u64,
    /// Otherwise every message wakes it.
    applies_filter: bool,
    until: Instant,
    wake: oneshot::Sender<Found>,
}

/// The end of a wait. No message from its start to before `seq` matches.
pub(super) struct Found {
    pub(super) seq: u64,
    /// Otherwise the time is up.
    pub(super) is_match: bool,
}

/// Whether a trigger's consumer can be moved past messages. Keyed consumers hold skipped messages, and other retention
/// policies need every ack.
pub(super) fn may_skip(gateway: &Gateway, route: &Route) -> bool {
    let Ok(name) = StreamName::parse(route.stream()) else { return false };
    let retention = gateway
        .jetstream
        .meta()
        .read(|meta| meta.stream(&route.account, &name).map(|stream| stream.config.retention));
    route.trigger.value.spec.order == Order::None && retention == Some(RetentionPolicy::Limits)
}

/// Waits for a message at `next` or later that may match, for about `timeout` at most. Cancel safe.
pub(super) async fn wait(
    gateway: &Gateway,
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
                tasks::spawn("trigger scanner", scan(Arc::clone(streams), source, Arc::clone(&inbox)));
                inbox
            },
        );
        inbox.parked.lock().push(Parked {
            route: Arc::clone(route),
            next,
            applies_filter,
            until: clock::monotonic() + timeout,
            wake,
        });
        inbox.added.notify_one();
    }
    woken.await.unwrap_or(Found { seq: next, is_match: true })
}

async fn scan(streams: Arc<Mutex<Streams>>, source: Source, inbox: Arc<Inbox>) {
    let mut parked: Vec<Parked> = Vec::new();
    loop {
        let now = clock::monotonic();
        for trigger in parked.extract_if(.., |trigger| trigger.until <= now || trigger.wake.is_closed()) {
            let _ = trigger.wake.send(Found { seq: trigger.next, is_match: false });
        }
        let from = {
            // Under the lock, so that no trigger parks with a scanner that is ending.
            let mut streams = streams.lock();
            parked.append(&mut inbox.parked.lock());
            let Some(from) = parked.iter().map(|trigger| trigger.next).min() else {
                streams.remove(&(source.account.clone(), source.stream.clone()));
                return;
            };
            from
        };
        // Cancel safe: a fetch changes nothing. A trigger that parks may be behind the others.
        let page = tokio::select! {
            biased;
            page = source.page(from, WAIT) => page,
            () = inbox.added.notified() => continue,
        };
        match page {
            Ok(page) if !advance(&mut parked, &page, &source.stream) && page.through >= page.last_seq => {
                tokio::time::sleep(PACE).await
            }
            Ok(_) => tokio::task::yield_now().await,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Moves the triggers over a page that starts at or before each of them. Returns whether one was woken.
fn advance(parked: &mut Vec<Parked>, page: &Page, stream: &str) -> bool {
    let kinds: BTreeSet<&str> = page.entries.iter().map(|entry| entry.event(stream).kind()).collect();
    let candidates: Vec<Candidate<'_>> =
        page.entries.iter().map(|entry| Candidate::new(entry.event(stream), entry.subject())).collect();
    let has_match = |trigger: &mut Parked| {
        let filter = &trigger.route.trigger.value.filter;
        // The bus gives such a message another type, so the dispatcher has to decide.
        let rewraps = trigger.route.bus.value.rules.wrap_as().is_some();
        let is_certain = |kind: &str| !trigger.applies_filter || (rewraps && kind == WRAPPED_TYPE);
        let may_match = kinds.iter().any(|kind| is_certain(kind) || filter.may_match_type(kind));
        let mut unread =
            page.entries.iter().zip(&candidates).filter(|(entry, _)| entry.record.seq.0 >= trigger.next);
        let found = may_match.then(|| {
            unread.find(|(entry, candidate)| {
                is_certain(entry.event(stream).kind()) || filter.matches(candidate)
            })
        });
        let found = found.flatten().map(|(entry, _)| entry.record.seq.0);
        trigger.next = found.unwrap_or_else(|| trigger.next.max(page.through + 1));
        found.is_some()
    };
    let mut has_woken = false;
    for trigger in parked.extract_if(.., has_match) {
        has_woken |= trigger.wake.send(Found { seq: trigger.next, is_match: true }).is_ok();
    }
    has_woken
}
