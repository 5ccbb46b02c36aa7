//! Hot path: publishes that a protocol holds back until it has stored them.

use levee_router::publisher::ConfirmingStream;
use levee_router::stage::Staged;
use levee_router::{InboundItem, MessageRef};

use super::{Client, Reservation};

/// When a message is held.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Wait {
    /// In any case.
    Always,
    /// If a stream [confirms](levee_router::Services::confirms) it.
    ForStreams,
    /// If it is too large for such a stream.
    IfTooLarge,
}

/// What has become of a message.
#[derive(Debug)]
pub enum Offered {
    /// The user may not publish it.
    Denied,
    /// It is staged for all its destinations.
    Published,
    /// The protocol has to store it in these streams, and then call [`Client::publish_held`].
    Held(Reservation, Vec<ConfirmingStream>),
}

impl<S> Client<S> {
    /// Like [`Self::publish`], unless the message has to wait. It counts against the rate limits at once.
    #[inline]
    pub fn offer(&mut self, message: MessageRef<'_>, wait: Wait) -> Offered {
        self.refresh_routes();
        self.count(message);
        let Some(route) = self.authorize(message.subject, message.reply) else { return Offered::Denied };
        let size = (wait == Wait::IfTooLarge).then_some(message.header.len() + message.payload.len());
        let streams = self.publisher.confirming_streams(route, message.subject, size);
        if streams.is_empty() && wait != Wait::Always {
            self.stage(route, message);
            return Offered::Published;
        }
        self.count_work(streams.len());
        Offered::Held(Reservation { roll: self.publisher.stage.replace_roll(None) }, streams)
    }

    /// The streams that confirm a message on a subject that the user may publish to.
    pub fn confirming_streams(&mut self, subject: &[u8]) -> Vec<ConfirmingStream> {
        self.refresh_routes();
        let route = self.publisher.route_again(subject);
        route.map(|route| self.publisher.confirming_streams(route, subject, None)).unwrap_or_default()
    }

    /// Stages a held message for those who subscribe now, and for all streams but these.
    pub fn publish_held(
        &mut self,
        message: MessageRef<'_>,
        Reservation { roll }: Reservation,
        streams: &[ConfirmingStream],
    ) {
        self.refresh_routes();
        self.publisher.stage.replace_roll(roll);
        let Some(route) = self.publisher.route_again(message.subject) else { return };
        self.set_destination(route, message.subject);
        let item = InboundItem::append(&mut self.chunk, message);
        let staged = Staged { message, to: message.subject, tail: &[] };
        let published = self.publisher.publish_past_streams(route, &staged, item, streams);
        self.has_staged = true;
        self.count_work(published.copies);
    }
}
