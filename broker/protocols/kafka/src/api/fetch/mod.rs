//! Hot path: Fetch. Records are encoded straight from the stored blocks, and reach the socket without another copy. Fetching
//! acknowledges nothing.
//!
//! | file | contents |
//! |---|---|
//! | `session` | the partitions that a client fetches, and which of them are due to be read |
//! | `watches` | the partitions that are known to have nothing new |
//! | `cursor` | the read of one partition |
//! | `cache` | the batches that other readers of a partition have encoded |

pub(crate) mod cache;
mod cursor;
mod session;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use levee_kafka_wire::names::TOPIC_BYTES_MAX;
use levee_kafka_wire::request::Header;
use levee_kafka_wire::response::fetch::{self, Bounds, Fetched};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_runtime::budget::Share;
use levee_runtime::clock;
use tokio::sync::Mutex;

use self::cursor::{Cursor, Progress};
use self::session::{Asked, Key, Session};
use self::watches::Watches;
use crate::connection::{Closed, Reply};
use crate::error::Code;
use crate::topics::IdLookup;
use crate::user::User;

const WAIT_MAX: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The Fetch requests of one connection. They run one at a time, so the lock is never contended.
#[derive(Clone)]
pub(crate) struct Fetcher(Arc<Mutex<(Option<Session>, Watches, Share)>>);

/// A partition that was due in this fetch.
struct Row {
    key: Key,
    asked: Asked,
    state: State,
}

enum State {
    Idle(Bounds),
    Reading(Box<Cursor>),
    Failed(Code),
}

impl Fetcher {
    /// `unread` belongs to the server's budget for unread messages.
    pub(crate) fn new(unread: Share) -> Self {
        Self(Arc::new(Mutex::new((None, Watches::default(), unread))))
    }

    pub(super) async fn fetch(
        self,
        user: Arc<User>,
        header: Header,
        request: FetchRequest,
    ) -> Result<Reply, Closed> {
        // A name is hashed once for each of its partitions.
        let forgotten = request.forgotten_topics_data.iter().map(|topic| &topic.topic);
        if request
            .topics
            .iter()
            .map(|topic| &topic.topic)
            .chain(forgotten)
            .any(|name| name.len() > TOPIC_BYTES_MAX)
        {
            return Err(Closed::because(
                CloseReason::ProtocolViolation,
                format_args!("a fetch names a topic of over {TOPIC_BYTES_MAX} bytes"),
            ));
        }
        let mut guard = self.0.lock().await;
        let (kept, watches, unread) = &mut *guard;
        let mut session = match Session::of_request(kept.take(), &user.account, header.version, &request) {
            Ok(session) => session,
            Err(code) => {
                return Ok(Reply::of_parts(
                    fetch::encode(&header, Err(code), Vec::new()),
                    TrafficCount::default(),
                ));
            }
        };
        // A producer can have its ack before the watch fires, which only a fetch that waits makes up for.
        if watches.are_old() || request.max_wait_ms <= 0 || request.min_bytes <= 0 {
            *watches = Watches::default();
            session.mark_all_due();
        }
        let mut progress =
            Progress::new(size(request.max_bytes).clamp(1, RESPONSE_BYTES_MAX), unread.sibling());
        // Clients rotate partitions only to share their own limit, and ours may be lower.
        if session.is_new() && size(request.max_bytes) > RESPONSE_BYTES_MAX.min(unread.unused() / 2) {
            session.rotate();
        }
        let rows = fill(&user, header.version, &request, &mut session, watches, &mut progress).await;
        let partitions = finish(&user, rows, &mut session, watches).await;
        user.account.metrics.fetched.increment(progress.sent.msgs);
        let parts = fetch::encode(&header, Ok(session.id().unwrap_or(0)), partitions);
        *kept = session.id().is_some().then_some(session);
        Ok(Reply::of_parts(parts, progress.sent))
    }
}

/// Reads until the response is large enough, a partition fails, or the client's time is up.
async fn fill(
    user: &User,
    version: i16,
    request: &FetchRequest,
    session: &mut Session,
    watches: &mut Watches,
    progress: &mut Progress,
) -> Vec<Row> {
    let deadline = clock::monotonic() + Duration::from_millis(size(request.max_wait_ms) as u64).min(WAIT_MAX);
    let (mut rows, mut lookup, mut may_wait) = (Vec::<Row>::new(), IdLookup::default(), !session.is_empty());
    loop {
        watches.take_changed().into_iter().for_each(|key| session.mark_due(key));
        while let Some((key, asked, index)) = session.next_due(rows.len()) {
            if !matches!(rows.get(index), Some(Row { state: State::Reading(_), .. })) {
                let state = match watches.idle(&key, asked) {
                    Some(bounds) => State::Idle(bounds),
                    None => match Cursor::open(user, version, &key, asked, &mut lookup).await {
                        Ok(cursor) => State::Reading(Box::new(cursor)),
                        Err(refusal) => State::Failed(refusal.code),
                    },
                };
                match rows.get_mut(index) {
                    Some(row) => row.state = state,
                    None => rows.push(Row { key, asked, state }),
                }
            }
            let Row { key, state, .. } = &mut rows[index];
            if let State::Reading(cursor) = state {
                // Before the read, so that a record in between is not missed.
                watches.watch(key, cursor.log());
                match cursor.read(user, progress).await {
                    Ok(()) => may_wait &= cursor.may_wait(),
                    Err(code) => *state = State::Failed(code),
                }
            }
            may_wait &= !matches!(state, State::Failed(_));
        }
        if !may_wait
            || progress.read_bytes >= size(request.min_bytes)
            || tokio::time::timeout_at(deadline, watches.changed()).await.is_err()
        {
            return rows;
        }
    }
}

/// Returns the partitions with news for the client, and leaves those due that are not idle.
async fn finish(user: &User, rows: Vec<Row>, session: &mut Session, watches: &mut Watches) -> Vec<Fetched> {
    let (mut partitions, mut served) = (Vec::with_capacity(rows.len()), Vec::new());
    for Row { key, asked, state } in rows {
        let (outcome, records) = match state {
            State::Idle(bounds) => (Ok(bounds), Vec::new()),
            State::Reading(cursor) => (Ok(cursor.bounds()), cursor.finish(user).await),
            State::Failed(code) => (Err(code), Vec::new()),
        };
        let is_news = session.report(&key, outcome.ok()) || !records.is_empty();
        match outcome {
            Ok(bounds) if asked.is_at_end(bounds) => watches.mark_idle(&key, asked, bounds),
            _ if records.is_empty() => session.mark_due(key.clone()),
            _ => served.push(key.clone()),
        }
        if is_news {
            partitions.push(Fetched { topic: key.topic, partition: key.partition, outcome, records });
        }
    }
    // They come last next time, so that they cannot take the whole response again.
    served.into_iter().for_each(|key| session.mark_due(key));
    partitions
}

fn size(requested: i32) -> usize {
    usize::try_from(requested).unwrap_or(0)
}
