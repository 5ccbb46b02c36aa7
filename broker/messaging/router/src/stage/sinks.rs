//! Hot path: the messages that a publisher has staged for services. They refer to its read chunk, unless a
//! crossing has changed them: those are copied.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_protocol::ids::AccountName;

use super::Stage;
use super::crossings::Capture;
use crate::route::Route;
use crate::{ClientInfo, ImportOrigin, Inbound, InboundItem, MessageRef, RequestOrigin, Sink, SinkId};

/// The messages for one sink in one account.
pub(super) struct SinkSlot {
    pub(super) to: Arc<dyn Sink>,
    account: AccountName,
    /// The account in which its messages were published, if that is another one.
    origin: Option<AccountName>,
    items: Vec<InboundItem>,
    /// The positions in `items` of the messages that are in `copies`, ascending.
    copied: Vec<usize>,
    copies: Vec<u8>,
}

/// How much one slot held at some moment.
pub(crate) struct SinkEnd {
    slot: usize,
    items: usize,
    copied: usize,
    copies: usize,
}

impl Stage {
    pub(crate) fn sink_slot(&mut self, account: &AccountName, to: Arc<dyn Sink>) -> u32 {
        let id = to.id();
        let origin = self.crossing.origin.as_ref().filter(|origin| *origin != account).cloned();
        let known = self
            .sinks
            .iter()
            .position(|known| known.to.id() == id && known.account == *account && known.origin == origin);
        known.unwrap_or_else(|| {
            let account = account.clone();
            self.sinks.push(SinkSlot {
                to,
                account,
                origin,
                items: Vec::new(),
                copied: Vec::new(),
                copies: Vec::new(),
            });
            self.sinks.len() - 1
        }) as u32
    }

    /// Whether the sink in this slot is a stream.
    pub(crate) fn is_stream(&self, at: u32) -> bool {
        matches!(self.sink_id(at), SinkId::Stream(_))
    }

    pub(crate) fn sink_id(&self, at: u32) -> SinkId {
        self.sinks[at as usize].to.id()
    }

    /// The present ends of the chosen sinks' messages.
    pub(crate) fn sink_ends(&self, is_chosen: impl Fn(SinkId) -> bool) -> Vec<SinkEnd> {
        let chosen = self.sinks.iter().enumerate().filter(|(_, known)| is_chosen(known.to.id()));
        chosen
            .map(|(slot, SinkSlot { items, copied, copies, .. })| SinkEnd {
                slot,
                items: items.len(),
                copied: copied.len(),
                copies: copies.len(),
            })
            .collect()
    }

    /// Removes what was staged after these ends.
    pub(crate) fn truncate_sinks(&mut self, ends: &[SinkEnd]) {
        for end in ends {
            let slot = &mut self.sinks[end.slot];
            slot.items.truncate(end.items);
            slot.copied.truncate(end.copied);
            slot.copies.truncate(end.copies);
        }
    }

    /// Notes a message of the current chunk for a sink of the route.
    pub(crate) fn sink(&mut self, route: &Route, item: InboundItem) {
        for &at in &route.sinks {
            self.sink_at(at, item);
        }
    }

    /// The same for the sink in one slot.
    #[inline]
    pub(crate) fn sink_at(&mut self, at: u32, item: InboundItem) {
        self.sinks[at as usize].items.push(item);
        self.dirty_sinks = true;
    }

    /// Copies a message for those sinks of the route that the stage captures for. False if there are none.
    pub(crate) fn sink_copy(&mut self, route: &Route, message: MessageRef<'_>) -> bool {
        let mut is_taken = false;
        for &at in &route.sinks {
            match self.crossing.capture {
                Capture::All => {}
                Capture::Streams | Capture::Importers if self.is_stream(at) => {}
                Capture::Streams | Capture::Importers | Capture::None => continue,
            }
            let slot = &mut self.sinks[at as usize];
            let before = slot.copies.len();
            slot.copied.push(slot.items.len());
            slot.items.push(InboundItem::append(&mut slot.copies, message));
            self.staged += slot.copies.len() - before;
            is_taken = true;
        }
        self.dirty_sinks |= is_taken;
        is_taken
    }

    /// Whether [`Self::flush_sinks`] needs the chunk.
    pub fn has_sinks(&self) -> bool {
        self.dirty_sinks
    }

    /// Hands the chunk to the sinks that have messages in it. The futures are to be waited for before reading on.
    pub fn flush_sinks(
        &mut self,
        from: &Arc<ClientInfo>,
        chunk: &Bytes,
        full: &mut Vec<BoxFuture<'static, ()>>,
    ) {
        self.dirty_sinks = false;
        for is_last in [false, true] {
            let slots = self.sinks.iter_mut().filter(|slot| !slot.items.is_empty());
            for slot in slots.filter(|slot| is_last || !slot.to.is_flushed_last()) {
                let batch = slot.take(chunk);
                full.extend(if slot.account == from.account && slot.origin.is_none() {
                    slot.to.accept(from, batch)
                } else {
                    slot.to.accept(&importer(from, slot), batch)
                });
            }
        }
    }

    /// Like [`Self::flush_sinks`], for the node and for peers, which stage only copies.
    pub fn flush_copies(&mut self) -> Vec<BoxFuture<'static, ()>> {
        let mut full = Vec::new();
        if self.dirty_sinks {
            self.flush_sinks(&Arc::new(ClientInfo::node(AccountName::global())), &Bytes::new(), &mut full);
        }
        full
    }
}

impl SinkSlot {
    /// Takes the messages as one batch, in their order.
    fn take(&mut self, chunk: &Bytes) -> Inbound {
        let mut items = std::mem::take(&mut self.items);
        if self.copied.is_empty() {
            return Inbound { chunk: chunk.clone(), items }.compacted();
        }
        let (mut copies, mut copied) = (std::mem::take(&mut self.copies), self.copied.drain(..).peekable());
        for (at, item) in items.iter_mut().enumerate() {
            if copied.next_if_eq(&at).is_none() {
                let [subject, reply, header, payload] =
                    [item.subject, item.reply, item.header, item.payload].map(|span| span.of(chunk));
                *item = InboundItem::append(&mut copies, MessageRef { subject, reply, header, payload });
            }
        }
        Inbound { chunk: copies.into(), items }
    }
}

/// A client as the services of another account see it. The export grants its rights there, and its details stay
/// private.
fn importer(client: &ClientInfo, slot: &SinkSlot) -> Arc<ClientInfo> {
    let origin = if client.may_request() { RequestOrigin::Internal } else { RequestOrigin::Server };
    let imported_from =
        slot.origin.clone().map(|account| ImportOrigin { account, permissions: client.permissions.clone() });
    let unknown = ClientInfo::new(origin, slot.account.clone());
    Arc::new(ClientInfo {
        cid: client.cid,
        kind: client.kind,
        is_own_work: client.is_own_work,
        imported_from,
        ..unknown
    })
}
