//! Fetches consecutive messages from a stream's leader, wherever that is.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use levee_copies::mirror::reader;
use levee_events::Event;
use levee_events::codec::{stored, structured};
use levee_events::resource::Start;
use levee_jetstream::JetStream;
use levee_protocol::feed::{Lineage, gap};
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::Record;

use crate::problem::Problem;
use crate::shares::budget::Permit;

/// The size at which a page is closed.
const PAGE_BYTES: u64 = 256 << 10;
/// How long a request waits for a stream to have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A stream of this cluster.
#[derive(Clone)]
pub struct Source {
    /// This server's JetStream.
    pub jetstream: Arc<JetStream>,
    /// The stream's account.
    pub account: AccountName,
    /// The stream's name.
    pub stream: String,
}

/// The messages from `from` to `through`.
pub struct Page {
    /// Distinguishes the stream from an earlier one of its name.
    pub(crate) identity: String,
    /// Every leader reports it, but the wire format makes it optional.
    pub(crate) lineage: Option<Lineage>,
    pub(crate) from: u64,
    /// The last sequence that was searched.
    pub through: u64,
    /// The stream's first sequence.
    pub first_seq: u64,
    /// The stream's last sequence.
    pub last_seq: u64,
    /// The messages, in order.
    pub entries: Vec<Entry>,
    /// Its memory, if it is kept for readers.
    _permit: Option<Permit>,
}

impl Page {
    /// The most that [`Self::cost`] can be for messages of at most this size.
    pub(super) fn cost_max(max_payload: usize) -> usize {
        2 * (PAGE_BYTES as usize + max_payload)
    }

    /// The memory of its messages, and about as much again for their JSON.
    pub(super) fn cost(&self) -> usize {
        let size =
            |Entry { record, .. }: &Entry| record.subject.len() + record.header.len() + record.payload.len();
        self.entries.iter().map(|entry| 2 * size(entry) + size_of::<Entry>()).sum()
    }

    /// Counts it against a share for as long as it exists.
    pub(super) fn counted(self, mut permit: Permit) -> Self {
        permit.shrink_to(self.cost());
        Self { _permit: Some(permit), ..self }
    }

    /// An empty page after this one. A reader that gets it instead fetches the messages for itself.
    pub(super) fn skipped(self) -> Self {
        Self { from: self.through + 1, entries: Vec::new(), ..self }
    }

    /// The size of the largest payload.
    pub(crate) fn data_bytes_max(&self) -> usize {
        self.entries.iter().map(|entry| entry.record.payload.len()).max().unwrap_or(0)
    }
}

/// A message. Readers share its event and JSON, which are computed once.
pub struct Entry {
    /// The message as it is stored.
    pub record: Record,
    event: OnceLock<Event>,
    json: OnceLock<Bytes>,
}

impl Entry {
    pub(crate) fn subject(&self) -> &str {
        std::str::from_utf8(&self.record.subject).unwrap_or_default()
    }

    pub(crate) fn message<'a>(&'a self, stream: &'a str) -> stored::Message<'a> {
        let Record { seq, timestamp, header, payload, .. } = &self.record;
        stored::Message { stream, seq: seq.0, time: *timestamp, subject: self.subject(), header, payload }
    }

    /// The event, with the default type and source if it wraps another message.
    pub(crate) fn event(&self, stream: &str) -> &Event {
        self.event.get_or_init(|| self.message(stream).to_event(None))
    }

    pub(crate) fn json(&self, stream: &str) -> Bytes {
        self.json.get_or_init(|| json_of(self.event(stream))).clone()
    }
}

pub(crate) fn json_of(event: &Event) -> Bytes {
    let mut json = Vec::new();
    structured::encode(event, &mut json);
    json.into()
}

impl Source {
    /// The page that starts at a sequence. If there is nothing yet, it waits up to `wait`.
    pub(crate) async fn page(&self, from: u64, wait: Duration) -> Result<Page, Problem> {
        self.fetch(FetchRequest { from, wait_ms: wait.as_millis() as u64, ..FetchRequest::default() }).await
    }

    /// Sends one request to the leader, and waits for an election if there is none.
    pub async fn fetch_patiently(&self, request: FetchRequest) -> Result<Page, Problem> {
        let attempts = async {
            loop {
                match self.fetch(request.clone()).await {
                    Err(problem)
                        if problem.is(StatusCode::SERVICE_UNAVAILABLE) && problem.err_code.is_none() => {}
                    outcome => return outcome,
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, attempts).await.unwrap_or_else(|_| Err(no_leader()))
    }

    /// The stream's lineage, if its leader reports it.
    pub(super) async fn lineage(&self) -> Result<Option<Lineage>, Problem> {
        Ok(self.fetch_patiently(FetchRequest { bytes_max: 1, ..FetchRequest::default() }).await?.lineage)
    }

    /// The sequence at which reading starts.
    pub async fn resolve(&self, start: Start) -> Result<u64, Problem> {
        let start_time = if let Start::Time(time) = start { Some(time.0) } else { None };
        let page = self
            .fetch_patiently(FetchRequest { start_time, bytes_max: 1, ..FetchRequest::default() })
            .await?;
        Ok(match start {
            Start::New => page.last_seq + 1,
            Start::Last => last_assigned(&page).max(page.first_seq).max(1),
            Start::All | Start::Time(_) => page.from,
            Start::Sequence(seq) => seq,
        })
    }

    async fn fetch(&self, mut request: FetchRequest) -> Result<Page, Problem> {
        if request.bytes_max == 0 {
            request.bytes_max = PAGE_BYTES;
        }
        request.follows_epochs = true;
        let answer = reader::fetch(&self.jetstream.host, &self.account, &self.stream, request).await;
        if let Some(problem) = answer.refusal().map(Problem::from) {
            // The leader's directory, or this server's, may be behind the meta state.
            return Err(if problem.is(StatusCode::NOT_FOUND) && self.exists() {
                no_leader()
            } else {
                problem
            });
        }
        if answer.elsewhere {
            return Err(no_leader());
        }
        let block = answer.messages().map_err(Problem::unavailable)?;
        let records = block
            .iter()
            .flat_map(|block| (0..).zip(&answer.seqs).map(|(at, seq)| block.record_owned(at, Seq(*seq))));
        let entries =
            records.map(|record| Entry { record, event: OnceLock::new(), json: OnceLock::new() }).collect();
        let (from, through, first_seq, last_seq) =
            (answer.from, answer.through, answer.first_seq, answer.last_seq);
        let (identity, lineage) = (answer.identity, answer.lineage);
        Ok(Page { identity, lineage, from, through, first_seq, last_seq, entries, _permit: None })
    }

    /// Whether this server's meta state has the stream.
    pub fn exists(&self) -> bool {
        let Ok(name) = levee_protocol::ids::StreamName::parse(&self.stream) else { return false };
        let is_served = self.jetstream.server.accounts().may_have_streams(&self.account);
        is_served && self.jetstream.nodes.meta().read(|meta| meta.stream(&self.account, &name).is_some())
    }
}

/// The stream's last sequence, or the one before the gaps in which it ends.
fn last_assigned(page: &Page) -> u64 {
    page.lineage.as_ref().map_or(page.last_seq, |lineage| gap::last_before_gaps(lineage, page.last_seq))
}

fn no_leader() -> Problem {
    Problem::unavailable("the stream has no leader")
}
