//! A publish while the [composer](super::compose) holds it.

use std::borrow::Cow;

use bytes::Bytes;
use levee_protocol::api::{ApiError, level, stored_header};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::{Inbound, InboundItem, MessageRef};

/// One message, with the data needed to store it and respond to its publisher.
#[derive(Clone, Debug)]
pub(crate) struct ComposerMessage {
    pub(super) account: AccountName,
    pub(super) chunk: Bytes,
    pub(super) item: InboundItem,
    /// The last message of a batch whose commit was a message of its own.
    pub(crate) commits: bool,
    /// Whether it belongs to a batch and requires an API level, which is not stored.
    has_level: bool,
}

impl ComposerMessage {
    pub(crate) fn new(account: AccountName, chunk: Bytes, item: InboundItem) -> Self {
        Self { account, chunk, item, commits: false, has_level: false }
    }

    /// The size counted against the memory limit for open batches.
    pub(crate) fn bytes(&self) -> usize {
        let item = &self.item;
        [item.subject, item.reply, item.header, item.payload].iter().map(|span| span.len()).sum()
    }

    pub(super) fn subject(&self) -> &[u8] {
        self.item.subject.of(&self.chunk)
    }

    pub(super) fn header(&self) -> &[u8] {
        self.item.header.of(&self.chunk)
    }

    pub(super) fn payload(&self) -> &[u8] {
        self.item.payload.of(&self.chunk)
    }

    /// Checks the API level that a message of a batch requires.
    pub(super) fn check_level(&mut self) -> Result<(), ApiError> {
        let required = HeaderBlock(self.header()).get_str(level::REQUIRED_HEADER);
        let checked = required.filter(|required| !required.is_empty()).map(level::check_required);
        self.has_level = checked.is_some();
        checked.unwrap_or(Ok(()))
    }

    /// The header block as the stream gets it.
    pub(super) fn composed_header(&self) -> Cow<'_, [u8]> {
        let header = stored_header(self.header());
        if !self.commits && !self.has_level {
            return header;
        }
        let mut edited = HeaderBuilder::from_block(&header);
        edited.remove(level::REQUIRED_HEADER);
        if self.commits {
            edited.push("Nats-Batch-Commit", "1");
        }
        Cow::Owned(edited.finish())
    }

    /// The message as it would arrive, with this reply subject.
    pub(super) fn inbound(&self, reply: &[u8]) -> Inbound {
        let header = self.composed_header();
        Inbound::one(MessageRef { subject: self.subject(), reply, header: &header, payload: self.payload() })
    }

    /// Copies the message into its own buffer, so that it retains no more memory than is accounted for.
    pub(super) fn detached(self) -> Self {
        let (subject, reply) = (self.subject(), self.item.reply.of(&self.chunk));
        let (header, payload) = (self.header(), self.payload());
        let Inbound { chunk, items } = Inbound::one(MessageRef { subject, reply, header, payload });
        Self { item: items[0], chunk, ..self }
    }
}
