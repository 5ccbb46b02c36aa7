//! Hot path: stages a message for the crossings of its route. A mapping or a stream import costs no more than
//! its subscribers do. A request also costs a header and an entry in its account's table of reply subjects.

use std::sync::Arc;

use levee_config::sharing::RESPONSE_THRESHOLD_DEFAULT;
use levee_protocol::api::AckReply;
use levee_protocol::ids::AccountName;

use super::{Recipients, Stage, Staged};
use crate::crossing::caller::{Caller, ConnectionTimes, ServerNames};
use crate::crossing::latency::{Outcome, Sample};
use crate::crossing::replies::{PendingReply, ReplyTable, ReplyTerms};
use crate::crossing::rules::ServiceImport;
use crate::crossing::{Crossing, CrossingKind};
use crate::route::Route;
use crate::super_cluster::is_queue_of_importer;
use crate::{AccountTable, ClientInfo, MessageRef, repeat};

/// The part of a stage that only crossings use.
#[derive(Default)]
pub(crate) struct CrossingState {
    /// The services that take the messages of a crossing.
    pub(crate) capture: Capture,
    /// Whether the message is one of several copies that a hub sends to this cluster, and another copy is
    /// mapped and reaches the services.
    pub(crate) is_secondary_copy: bool,
    /// Whether messages come from another cluster, which names the importers whose streams take them.
    pub(crate) is_from_cluster: bool,
    /// The account in which a route begins, while its imports are built.
    pub(crate) origin: Option<AccountName>,
    times: ConnectionTimes,
    caller: Option<Arc<Caller>>,
    /// The roll for the next mapping, if the permission check has already drawn it.
    roll: Option<u8>,
}

/// The services that take a message besides subscribers.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Capture {
    #[default]
    All,
    Streams,
    /// The streams of other accounts, for a message that its own account has stored already.
    Importers,
    None,
}

/// A message on its way through crossings.
#[derive(Clone, Copy)]
struct Passage<'a> {
    /// The publisher's account.
    from: &'a AccountName,
    /// The index of the outermost route in the publisher's cache.
    at: u32,
    staged: Staged<'a>,
    /// The header as it was published. Streams store it without the `Nats-Request-Info` of an import.
    header: &'a [u8],
    wanted: Recipients<'a>,
}

/// The account, subject and route at which a crossing ends.
type Destination<'a> = (&'a AccountTable, &'a [u8], &'a mut Route);

impl Stage {
    /// Sets the times of the publisher's connection.
    pub fn set_connection_times(&mut self, times: ConnectionTimes) {
        self.crossing.times = times;
        self.clear_caller();
    }

    /// Drops the publisher's description, after its identity changed.
    pub(crate) fn clear_caller(&mut self) {
        self.crossing.caller = None;
    }

    /// Draws the roll that the next message's mapping uses.
    pub(crate) fn draw_roll(&mut self) -> u8 {
        *self.crossing.roll.insert(self.rng.below(100) as u8)
    }

    /// The roll that the next message's mapping uses, which the permission check may have drawn already.
    pub(crate) fn next_roll(&mut self) -> u8 {
        self.crossing.roll.unwrap_or_else(|| self.draw_roll())
    }

    /// Exchanges that roll, for a message that is published some time after its permission check.
    pub fn replace_roll(&mut self, roll: Option<u8>) -> Option<u8> {
        std::mem::replace(&mut self.crossing.roll, roll)
    }

    /// Returns the number of copies. A service that will respond counts as one.
    pub(super) fn deliver_crossings(
        &mut self,
        from: &AccountName,
        at: u32,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        self.cross(route, &Passage { from, at, staged: *staged, header: staged.message.header, wanted })
    }

    fn cross(&mut self, route: &mut Route, passage: &Passage<'_>) -> usize {
        let is_secondary = self.crossing.is_secondary_copy;
        if route.is_mapped {
            if is_secondary {
                return 0;
            }
            let roll = self.crossing.roll.take().unwrap_or_else(|| self.rng.below(100) as u8);
            let Some(Crossing { table, subject, route, .. }) = route.mapped(roll) else { return 0 };
            // A leaf cannot know the queue groups of the new subject.
            return self.enter((table, subject, route), &Passage { wanted: Recipients::All, ..*passage });
        }
        let mut copies = 0;
        for Crossing { kind, table, subject, route } in &mut route.crossings {
            let to: Destination<'_> = (table, subject, route);
            copies += match kind {
                CrossingKind::Stream if repeat::is_repeat(&passage.staged) => self.import_repeat(to, passage),
                CrossingKind::Mapped(_) | CrossingKind::Stream => self.enter(to, passage),
                // A peer sent this copy for a queue group only.
                _ if matches!(passage.wanted, Recipients::Named { plain: false, .. }) => 0,
                CrossingKind::Request { .. } if is_secondary => 0,
                CrossingKind::Request { import, first } => self.request(to, passage, import, first),
                CrossingKind::Response { pending, replies, reverse } => {
                    self.respond(to, passage, pending, replies, reverse)
                }
            };
        }
        copies
    }

    #[cold]
    fn import_repeat(&mut self, (table, to, route): Destination<'_>, passage: &Passage<'_>) -> usize {
        let (mut passage, exported) = (*passage, passage.staged.to);
        if !route.imports_any_stream {
            // The importer has not got the original, so this is no repeat there.
            passage.staged.message.header = &[];
            passage.staged.tail = &[];
        } else if !table.has_any(to, |filter, _| repeat::names_stream(filter, exported)) {
            // Its subscriptions cannot tell by themselves if the import has renamed the subject.
            self.sink_copy(route, MessageRef { subject: to, ..passage.staged.message });
            return 0;
        }
        self.enter((table, to, route), &passage)
    }

    fn enter(&mut self, (table, to, route): Destination<'_>, passage: &Passage<'_>) -> usize {
        let Staged { message, to: before, tail } = passage.staged;
        // A consumer's delivery keeps its stored subject.
        let subject = if message.subject == before { to } else { message.subject };
        let staged = Staged { message: MessageRef { subject, ..message }, to, tail };
        let mut copies = self.deliver_in_account(&table.name, passage.at, route, &staged, passage.wanted);
        if !route.crossings.is_empty() {
            copies += self.cross(route, &Passage { staged, ..*passage });
        }
        // After "no responders" the client retries, so a stream without a leader must not hold the message.
        let is_wanted = route.responders || copies > 0 || message.reply.is_empty();
        let is_for_services = || match passage.wanted {
            Recipients::Named { queues, .. } if self.crossing.is_from_cluster => {
                queues.iter().any(|queue| is_queue_of_importer(queue, &table.name))
            }
            _ => !self.crossing.is_secondary_copy,
        };
        let is_stored = self.crossing.capture == Capture::Importers && table.name == *passage.from;
        if !route.sinks.is_empty() && is_wanted && !is_stored && is_for_services() {
            let is_taken = self.sink_copy(route, MessageRef { header: passage.header, ..staged.message });
            copies += usize::from(is_taken && route.responders);
        }
        copies
    }

    fn request(
        &mut self,
        to: Destination<'_>,
        passage: &Passage<'_>,
        import: &Arc<ServiceImport>,
        first: &Arc<ServiceImport>,
    ) -> usize {
        let (message, replies) = (passage.staged.message, &import.replies);
        let caller = self.caller(passage.from, &import.server);
        let via = (!Arc::ptr_eq(import, first)).then_some(&replies.table.name);
        let mut buffer = self.pool.take();
        caller.put_header(&mut buffer, passage.header, first.share, via);
        let header_len = buffer.len();
        // The node's own messages include measurements, which could otherwise cause each other without end.
        let start = || Sample::start(import, &caller, first.share, passage.header, &mut self.rng);
        let sample = self.has_own.then(start).flatten();
        let pending = if needs_mapping(message.reply) {
            let terms = ReplyTerms {
                responder: &import.exporter.name,
                is_singleton: import.is_singleton,
                threshold: import.response_threshold,
            };
            Some(replies.insert(message.reply, &terms, sample, &mut buffer))
        } else {
            buffer.extend_from_slice(message.reply);
            if let Some(sample) = sample.filter(|_| message.reply.is_empty()) {
                replies.measurements.push(sample, Outcome::NoReplySubject);
            }
            None
        };
        let (header, reply) = buffer.split_at(header_len);
        let staged = Staged { message: MessageRef { header, reply, ..message }, tail: &[], ..passage.staged };
        let copies = self.enter(to, &Passage { staged, wanted: Recipients::All, ..*passage });
        if let Some(pending) = pending.filter(|_| copies == 0) {
            replies.remove(&pending);
            if let Some(sample) = pending.take_sample() {
                replies.measurements.push(sample, Outcome::NoResponders);
            }
        }
        buffer.clear();
        self.pool.give_back(buffer);
        copies
    }

    fn respond(
        &mut self,
        to: Destination<'_>,
        passage: &Passage<'_>,
        pending: &PendingReply,
        replies: &Arc<ReplyTable>,
        reverse: &Arc<ReplyTable>,
    ) -> usize {
        let (mut staged, mut reply) = (passage.staged, Vec::new());
        let message = staged.message;
        if !replies.admit(pending, message) {
            return 0;
        }
        if needs_mapping(message.reply) {
            let (responder, threshold) = (&replies.table.name, RESPONSE_THRESHOLD_DEFAULT);
            let terms = ReplyTerms { responder, is_singleton: true, threshold };
            reverse.insert(message.reply, &terms, None, &mut reply);
            staged = Staged { message: MessageRef { reply: &reply, ..message }, tail: &[], ..staged };
        }
        let copies = self.enter(to, &Passage { staged, wanted: Recipients::All, ..*passage });
        if let Some(sample) = pending.take_sample() {
            // Further along a chain, the publisher is a client of another exporter.
            let is_responder = self.has_own && *passage.from == reverse.table.name;
            let responder = is_responder.then(|| self.caller(passage.from, &sample.server));
            let outcome = if copies > 0 { Outcome::Answered(responder) } else { Outcome::RequesterGone };
            replies.measurements.push(sample, outcome);
        }
        copies
    }

    fn caller(&mut self, account: &AccountName, names: &ServerNames) -> Arc<Caller> {
        if let Some(known) = self.crossing.caller.as_ref().filter(|known| known.account == *account) {
            return Arc::clone(known);
        }
        let own = self.slots.first().filter(|_| self.has_own).map(|own| own.to.client());
        let client = own.filter(|own| own.account == *account);
        let client = client.unwrap_or_else(|| Arc::new(ClientInfo::node(account.clone())));
        Arc::clone(self.crossing.caller.insert(Caller::new(&client, self.crossing.times, names)))
    }
}

/// Acks go back through an import of their own, so their subjects are kept.
fn needs_mapping(reply: &[u8]) -> bool {
    !reply.is_empty() && !reply.starts_with(AckReply::PREFIX.as_bytes())
}
