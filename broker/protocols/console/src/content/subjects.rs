//! A page of a stream's subjects with the newest message of each, which is what keys and objects are.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use levee_gateway::{Client, Problem};
use levee_protocol::api::{MessageSelector, StreamInfoRequest, call};
use levee_protocol::record::Record;
use levee_stream_handle::{Error, Message};
use serde::Serialize;

use crate::console::blocking;
use crate::input::{Listing, Paging, Search};

/// Gets in flight for one page. Each may hold a message of `max_payload`.
const CONCURRENT_GETS: usize = 8;

/// What to list.
pub(super) struct Subjects {
    pub(super) stream: String,
    pub(super) filter: String,
    pub(super) search: Search,
    /// The name that a subject stands for, by which it is searched and sorted.
    pub(super) name_of: fn(&str) -> Option<String>,
}

/// One subject.
pub(super) struct Named {
    pub(super) name: String,
    pub(super) messages: u64,
    subject: String,
}

#[derive(Serialize)]
pub(crate) struct Names<T> {
    #[serde(flatten)]
    listing: Listing<T>,
    /// Whether there are more subjects than one stream info returns, which were not searched.
    partial: bool,
}

impl Subjects {
    /// The page, with `show` applied to each subject's newest message. A subject whose messages are gone by then is omitted.
    pub(super) async fn list<T>(
        self,
        client: &Client,
        paging: &Paging,
        show: fn(Named, &Record) -> Option<T>,
    ) -> Result<Names<T>, Problem> {
        let Self { stream, filter, search, name_of } = self;
        let details = call::stream_details(
            &stream,
            &StreamInfoRequest { subjects_filter: filter, ..Default::default() },
        );
        let (subject, payload) = (details.target.subject().into(), details.body.clone().into());
        let response = client.streams.request(Message { subject, payload, ..Message::default() }).await?;
        // The response has up to 100,000 subjects, so it is decoded on the blocking thread too.
        let sorted = blocking(move || {
            let details = details.decode(&response.payload).map_err(Error::from)?;
            let state = details.info.state;
            let partial = details.total > state.subjects.len();
            let named = state.subjects.into_iter().filter_map(|(subject, messages)| {
                Some(Named {
                    name: name_of(&subject).filter(|name| search.matches(name))?,
                    messages,
                    subject,
                })
            });
            let mut named: Vec<Named> = named.collect();
            named.sort_by(|one, other| one.name.cmp(&other.name));
            Ok::<_, Problem>((named, partial))
        });
        let (mut named, partial) = sorted.await??;
        named.retain(|named| !client.is_denied(named.subject.as_bytes()));

        let (Listing { total, items }, stream) = (paging.page(named), stream.as_str());
        let shown = stream::iter(items).map(|named| async move {
            let newest = client.streams.get(stream, MessageSelector::Last(&named.subject)).await?;
            Ok::<_, Problem>(newest.and_then(|record| show(named, &record)))
        });
        let items: Vec<Option<T>> = shown.buffered(CONCURRENT_GETS).try_collect().await?;
        Ok(Names { listing: Listing { total, items: items.into_iter().flatten().collect() }, partial })
    }
}
