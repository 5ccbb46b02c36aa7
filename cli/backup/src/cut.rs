//! Reads a cut: a stream as of one commit, page by page.

use bytes::Bytes;
use levee_protocol::api::backup::{Base, CutHead, Messages, Page, ReadRequest};
use levee_protocol::api::call;
use levee_protocol::api::erasure::ErasureList;
use levee_protocol::api::removal_log::RemovalLog;
use levee_protocol::record::{Block, RecordRef};

use crate::cluster::Api;
use crate::{Error, format};

/// An open cut. After any failure, the reader must begin another.
pub(crate) struct Cut<'a> {
    api: &'a Api,
    stream: &'a str,
    request: ReadRequest,
}

/// What the first page of a cut has.
pub(crate) struct Beginning {
    pub(crate) head: CutHead,
    pub(crate) removals: Option<RemovalLog>,
    pub(crate) erasures: ErasureList,
    /// The rest of the page.
    pub(crate) page: Page,
}

impl<'a> Cut<'a> {
    /// Begins the cut `id`, which ends the earlier one of the same `reader`.
    pub(crate) async fn begin(
        api: &'a Api,
        stream: &'a str,
        reader: String,
        id: u64,
        base: Option<Base>,
    ) -> Result<(Self, Beginning), Error> {
        let mut cut = Self { api, stream, request: first_request(reader, id, base) };
        let response = cut.next_response().await?;
        let mut page = Page::from_response(&response)?;
        let head = page.head.take().ok_or_else(|| Error::malformed("the cut has no head"))?;
        let (removals, erasures) =
            (RemovalLog::from_response(&response)?, ErasureList::from_response(&response)?);
        Ok((cut, Beginning { head, removals, erasures, page }))
    }

    /// Whether the request of [`Self::begin`] is within `max_payload`.
    pub(crate) fn can_begin(api: &Api, stream: &str, reader: String, id: u64, base: Option<Base>) -> bool {
        api.takes(&call::backup_read(stream, &first_request(reader, id, base)).1)
    }

    pub(crate) async fn next_page(&mut self) -> Result<Page, Error> {
        Ok(Page::from_response(&self.next_response().await?)?)
    }

    async fn next_response(&mut self) -> Result<Bytes, Error> {
        let (target, body) = call::backup_read(self.stream, &self.request);
        (self.request.page, self.request.base) = (self.request.page + 1, None);
        self.api.request(&target, body).await
    }
}

const fn first_request(reader: String, id: u64, base: Option<Base>) -> ReadRequest {
    ReadRequest { reader, cut: id, page: 0, base, takes_uncommitted: true, takes_sweeps: true }
}

/// Visits the messages of a page, with their sequences.
pub(crate) fn for_each_message(
    messages: &Messages,
    mut visit: impl FnMut(u64, RecordRef<'_>),
) -> Result<(), Error> {
    let block = Block::parse(messages.block.clone())
        .map_err(|_| Error::malformed("a block of the cut is damaged"))?;
    format::sequences(&messages.seqs)
        .zip(0..block.count())
        .for_each(|(seq, at)| visit(seq, block.record(at)));
    Ok(())
}
