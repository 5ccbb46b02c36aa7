//! Hot path: a publish in two halves, for a protocol that needs the stream's PubAck for itself. Subscribers get the message as
//! it was sent, and the stream gets a copy with another reply subject, to which no subscriber can respond.

use super::{Published, Publisher, RouteId};
use crate::route::{Route, RouteCache};
use crate::stage::{Stage, Staged};
use crate::{InboundItem, SinkId};

impl Publisher {
    /// Whether the next message on this route is for a stream of the client's account that [confirms](crate::Services::confirms)
    /// it. `destination` is its subject after mappings.
    #[doc(hidden)]
    pub fn needs_confirmation(&mut self, id: RouteId, destination: &[u8]) -> bool {
        let Some(account) = &self.account else { return false };
        let Some(route) = after_mapping(&mut self.routes, &mut self.stage, id) else { return false };
        // A standby takes nothing, so the confirmation fails, as it should.
        (!route.sinks.is_empty() || route.misdirection.is_some())
            && *route
                .confirms
                .get_or_insert_with(|| self.router.services().confirms(&account.name, destination))
    }

    /// Like [`Self::publish`], for all destinations but that stream.
    #[doc(hidden)]
    pub fn publish_past_stream(&mut self, id: RouteId, staged: &Staged<'_>, item: InboundItem) -> Published {
        let stream = after_mapping(&mut self.routes, &mut self.stage, id).and_then(|route| {
            let at = route.sinks.iter().position(|sink| self.stage.is_stream(*sink))?;
            Some(route.sinks.remove(at))
        });
        // Publishing uses up the roll, which is needed once more to restore the cached route.
        let roll = self.stage.next_roll();
        let published = self.publish(id, staged, item, false);
        self.stage.replace_roll(Some(roll));
        if let Some(route) = after_mapping(&mut self.routes, &mut self.stage, id) {
            route.sinks.extend(stream);
        }
        self.stage.replace_roll(None);
        published
    }

    /// Stages a message only for the stream that captures its subject, without mappings or permissions. False if there is none.
    pub(crate) fn publish_to_stream(&mut self, subject: &[u8], item: InboundItem) -> bool {
        let Some(account) = &self.account else { return false };
        let mut sinks = self.router.services().resolve(&account.name, subject).sinks.into_iter();
        let Some(stream) = sinks.find(|sink| matches!(sink.id(), SinkId::Stream(_))) else { return false };
        let slot = self.stage.sink_slot(&account.name, stream);
        self.stage.sink_at(slot, item);
        true
    }
}

/// `None` if a mapping drops the next message.
fn after_mapping<'a>(
    routes: &'a mut RouteCache,
    stage: &mut Stage,
    RouteId(at): RouteId,
) -> Option<&'a mut Route> {
    let route = routes.route(at);
    if route.is_mapped {
        route.mapped(stage.next_roll()).map(|mapped| &mut mapped.route)
    } else {
        Some(route)
    }
}
