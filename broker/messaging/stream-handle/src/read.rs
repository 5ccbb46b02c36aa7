//! Reads without a consumer. They need the permission for their API subject, and omit the messages that the user's subscribe
//! permissions deny.

use bytes::Bytes;
use levee_protocol::api::{Endpoint, GetRequest, MessageSelector, StoredMessage, call, code};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, VERSION};
use levee_router::local_client::{Received, RequestError};

use crate::{Error, Message, Streams};

/// Where a read starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Start {
    /// At the first message with at least this sequence.
    Seq(Seq),
    /// At the first message that was stored at or after this time.
    Time(Timestamp),
}

/// Which messages to read.
#[derive(Clone, Copy, Debug)]
pub struct Read<'a> {
    /// The first one.
    pub start: Start,
    /// Only those whose subject matches.
    pub filter: &'a str,
    /// The page ends after this many, and has room for at least one.
    pub messages_max: u32,
    /// The page ends with the message that reaches this size.
    pub bytes_max: u32,
}

/// Some of the messages that a read selects.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Page {
    /// In the order of their sequences, with the headers that are stored.
    pub records: Vec<Record>,
    /// The sequence from which to read on, if there may be more.
    pub next: Option<Seq>,
}

/// The ends of a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Tail {
    /// The first sequence that has a message; after `last_seq` if there is none, or 0 if there never was one.
    pub first_seq: Seq,
    /// The last sequence that was assigned. Its message may have been removed.
    pub last_seq: Seq,
    /// When that was; [`Timestamp::ZERO`] if never.
    pub last_time: Timestamp,
}

impl Streams {
    /// The ends of a stream.
    pub async fn check_tail(&self, stream: &str) -> Result<Tail, Error> {
        let state = self.call(&call::stream_info(stream)).await?.state;
        Ok(Tail { first_seq: state.first_seq, last_seq: state.last_seq, last_time: state.last_ts })
    }

    /// Reads a page of any stream. That takes one request if the stream and the user allow direct gets, and otherwise one for
    /// each message.
    pub async fn read(&self, stream: &str, read: Read<'_>) -> Result<Page, Error> {
        match self.read_direct(stream, &read.request()).await {
            Err(Error::Forbidden(_) | Error::Request(RequestError::NoResponders)) => {
                self.read_from_leader(stream, read).await
            }
            page => page,
        }
    }

    /// Sends a direct get. The stream needs `allow_direct`.
    pub async fn read_direct(&self, stream: &str, request: &GetRequest) -> Result<Page, Error> {
        let (subject, body) = (Endpoint::DirectGet.target(&[stream]).subject(), request.encode());
        if request.batch == 0 && request.multi_last.is_empty() {
            let request = Message { subject: subject.into(), payload: body.into(), ..Message::default() };
            let records = Vec::from_iter(direct_record(&self.request(request).await?)?);
            return Ok(self.visible(Page { records, next: None }));
        }
        let batch = tokio::time::timeout(self.options.timeout, self.read_batch(&subject, &body)).await;
        batch.map_err(|_| Error::Timeout)?.map(|page| self.visible(page))
    }

    /// One message from the stream's leader, if there is one and the user may see it.
    pub async fn get(&self, stream: &str, selector: MessageSelector<'_>) -> Result<Option<Record>, Error> {
        Ok(self.get_from_leader(stream, selector).await?.filter(|record| self.is_visible(record)))
    }

    async fn read_batch(&self, subject: &str, body: &[u8]) -> Result<Page, Error> {
        let (mut exchange, mut records) = (self.exchange(), Vec::<Record>::new());
        exchange.request(subject, b"", body)?;
        loop {
            let response = exchange.response().await?;
            let Some(record) = direct_record(&response)? else {
                let pending = HeaderBlock(&response.header).get("Nats-Num-Pending");
                let has_more = pending.is_some_and(|pending| pending != b"0");
                let next = records.last().filter(|_| has_more).map(|last| last.seq.next());
                return Ok(Page { records, next });
            };
            records.push(record);
        }
    }

    async fn read_from_leader(&self, stream: &str, mut read: Read<'_>) -> Result<Page, Error> {
        let (mut page, mut bytes) = (Page::default(), 0);
        loop {
            let record = self.get_from_leader(stream, read.selector()).await?;
            page.next = record.as_ref().map(|record| record.seq.next());
            let Some(record) = record else { break };
            read.start = Start::Seq(record.seq.next());
            bytes += record.subject.len() + record.header.len() + record.payload.len();
            page.records.push(record);
            if page.records.len() >= read.messages_max as usize || bytes >= read.bytes_max as usize {
                break;
            }
        }
        Ok(self.visible(page))
    }

    async fn get_from_leader(
        &self,
        stream: &str,
        selector: MessageSelector<'_>,
    ) -> Result<Option<Record>, Error> {
        let StoredMessage { subject, seq, header, payload, time } =
            match self.call(&call::message_get(stream, &selector.into())).await {
                Err(Error::Api(error)) if error.err_code == code::NO_MESSAGE_FOUND => return Ok(None),
                found => found?,
            };
        Ok(Some(Record {
            seq,
            timestamp: time,
            subject: subject.into(),
            header: header.into(),
            payload: payload.into(),
        }))
    }

    fn visible(&self, mut page: Page) -> Page {
        page.records.retain(|record| self.is_visible(record));
        page
    }

    fn is_visible(&self, record: &Record) -> bool {
        self.user.client.permissions.as_ref().is_none_or(|user| !user.denies_delivery(&record.subject, b""))
    }
}

impl<'a> Read<'a> {
    /// The direct get of this page.
    #[must_use]
    pub fn request(&self) -> GetRequest {
        let (batch, max_bytes) = (self.messages_max.max(1).into(), self.bytes_max.max(1).into());
        GetRequest { batch, max_bytes, ..self.selector().into() }
    }

    fn selector(&self) -> MessageSelector<'a> {
        match self.start {
            Start::Seq(seq) => MessageSelector::NextFrom(seq, self.filter),
            Start::Time(time) => MessageSelector::NextAt(time, self.filter),
        }
    }
}

/// Decodes a response to a direct get. `None` if there is no message, or no further one.
fn direct_record(response: &Received) -> Result<Option<Record>, Error> {
    match HeaderBlock(&response.header).status() {
        Some((204 | 404, _)) => Ok(None),
        Some((code, text)) => {
            Err(Error::Status { code, description: String::from_utf8_lossy(text).into_owned() })
        }
        None => stored(response)
            .map(Some)
            .ok_or_else(|| Error::Malformed("it is not a stored message".to_owned())),
    }
}

/// The server adds its headers after the stored ones, starting with `Nats-Stream`. A republished message has stored headers of
/// the same names, so only the last ones count.
fn stored(Received { header, payload, .. }: &Received) -> Option<Record> {
    let end = memchr::memmem::rfind(header, b"\r\nNats-Stream:")?;
    // The line end at the start stands for the version line.
    let added = HeaderBlock(&header[end..]);
    Some(Record {
        seq: Seq(added.get_str("Nats-Sequence")?.parse().ok()?),
        timestamp: Timestamp::parse(added.get_str("Nats-Time-Stamp")?).ok()?,
        subject: header.slice_ref(added.get("Nats-Subject")?),
        header: if header[..end] == *VERSION {
            Bytes::new()
        } else {
            [&header[..end], b"\r\n\r\n"].concat().into()
        },
        payload: payload.clone(),
    })
}
