//! Hot path: a publish in two halves, for a protocol that needs the streams' PubAcks for itself. Each stream gets a copy with
//! another reply subject, to which no subscriber can respond. Subscribers get the message afterwards, as it was sent.

use levee_protocol::api::Rollup;
use levee_protocol::ids::AccountName;

use super::{Published, Publisher, RouteId, rollups};
use crate::crossing::{Crossing, CrossingKind};
use crate::route::Route;
use crate::services::ServiceRegistry;
use crate::stage::{Stage, Staged};
use crate::{InboundItem, MessageRef, SinkId};

/// A stream that [confirms](crate::Services::confirms) a message.
#[derive(Debug)]
pub struct ConfirmingStream {
    /// The stream's account.
    pub account: AccountName,
    /// The subject of the message there.
    pub subject: Vec<u8>,
    /// `None` for a standby.
    sink: Option<SinkId>,
}

impl Publisher {
    /// The streams that confirm the next message on this route, after mappings and service imports. With a `size`, only those that would
    /// refuse a message of that size.
    #[inline]
    pub fn confirming_streams(
        &mut self,
        RouteId(at): RouteId,
        subject: &[u8],
        size: Option<usize>,
    ) -> Vec<ConfirmingStream> {
        let Some(account) = &self.account else { return Vec::new() };
        let mut search =
            Search { services: self.router.services(), stage: &mut self.stage, size, found: Vec::new() };
        search.visit(self.routes.route(at), &account.name, subject);
        search.found
    }

    /// Like [`Self::publish`], for all destinations but these streams.
    pub fn publish_past_streams(
        &mut self,
        id: RouteId,
        staged: &Staged<'_>,
        item: InboundItem,
        streams: &[ConfirmingStream],
    ) -> Published {
        let ends = self.stage.sink_ends(|sink| streams.iter().any(|stream| stream.sink == Some(sink)));
        let published = self.publish(id, staged, item, false);
        self.stage.truncate_sinks(&ends);
        published
    }

    /// Stages a message only for the stream that captures its subject, without mappings or permissions. False if there is none.
    pub(crate) fn publish_to_stream(&mut self, message: MessageRef<'_>, item: InboundItem) -> bool {
        let Some(account) = &self.account else { return false };
        // The first publisher has authorized only the message's own subject.
        if Rollup::is_of_stream(message.header) || Rollup::wildcard(message.subject, message.header).is_some()
        {
            rollups::refuse(&self.router, &account.name, message);
            return true;
        }
        let mut sinks = self.router.services().resolve(&account.name, message.subject).sinks.into_iter();
        let Some(stream) = sinks.find(|sink| matches!(sink.id(), SinkId::Stream(_))) else { return false };
        let slot = self.stage.sink_slot(&account.name, stream);
        self.stage.sink_at(slot, item);
        true
    }
}

/// Follows a message through the crossings of its route.
struct Search<'a> {
    services: &'a ServiceRegistry,
    stage: &'a mut Stage,
    size: Option<usize>,
    found: Vec<ConfirmingStream>,
}

impl Search<'_> {
    fn visit(&mut self, route: &mut Route, account: &AccountName, subject: &[u8]) {
        if route.is_mapped {
            if let Some(Crossing { table, subject, route, .. }) = route.mapped(self.stage.next_roll()) {
                self.visit(route, &table.name, subject);
            }
            return;
        }
        // A standby takes nothing, so the confirmation fails, as it should.
        if (!route.sinks.is_empty() || route.misdirection.is_some())
            && let Some(size_max) =
                *route.confirms.get_or_insert_with(|| self.services.confirms(account, subject))
            && self.size.is_none_or(|size| size > size_max)
        {
            let mut sinks = route.sinks.iter().map(|at| self.stage.sink_id(*at));
            let sink = sinks.find(|sink| matches!(sink, SinkId::Stream(_)));
            let (account, subject) = (account.clone(), subject.to_vec());
            self.found.push(ConfirmingStream { account, subject, sink });
        }
        for Crossing { kind, table, subject, route } in &mut route.crossings {
            match kind {
                CrossingKind::Request { .. } => self.visit(route, &table.name, subject),
                // The importer of a stream could otherwise stop the exporter's clients with a full stream.
                CrossingKind::Stream | CrossingKind::Mapped(_) | CrossingKind::Response { .. } => {}
            }
        }
    }
}
