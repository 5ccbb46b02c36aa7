//! Reads without a consumer. They need the permission for their API subject, and omit the messages that the user's subscribe
//! permissions deny.

use bytes::Bytes;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{GetRequest, MessageSelector, StoredMessage, call, code};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, VERSION};
use levee_router::local_client::Received;

use crate::{Error, Message, Streams};

/// Which messages to read.
#[derive(Clone, Copy, Debug)]
pub struct Read<'a> {
    /// Only those with at least this sequence.
    pub from: Seq,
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

impl Streams {
    /// The last sequence that a stream assigned. Its message may have been removed.
    pub async fn last_seq(&self, stream: &str) -> Result<Seq, Error> {
        Ok(self.call(&call::stream_info(stream)).await?.state.last_seq)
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
        let StoredMessage { subject, seq, header, payload, time } =
            match self.call(&call::message_get(stream, &selector.into())).await {
                Err(Error::Api(error)) if error.err_code == code::NO_MESSAGE_FOUND => return Ok(None),
                found => found?,
            };
        let record = Record {
            seq,
            timestamp: time,
            subject: subject.into(),
            header: header.into(),
            payload: payload.into(),
        };
        Ok(self.is_visible(&record).then_some(record))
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

    fn visible(&self, mut page: Page) -> Page {
        page.records.retain(|record| self.is_visible(record));
        page
    }

    fn is_visible(&self, record: &Record) -> bool {
        self.user.client.permissions.as_ref().is_none_or(|user| !user.denies_delivery(&record.subject, b""))
    }
}

impl Read<'_> {
    /// The direct get of this page.
    #[must_use]
    pub fn request(&self) -> GetRequest {
        let (batch, max_bytes) = (self.messages_max.max(1).into(), self.bytes_max.max(1).into());
        GetRequest { batch, max_bytes, ..MessageSelector::NextFrom(self.from, self.filter).into() }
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
