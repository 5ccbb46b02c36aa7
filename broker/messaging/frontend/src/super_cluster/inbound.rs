//! Hot path: an open inbound connection, which publishes the other cluster's messages. No lock, allocation or system call per
//! message, apart from those with a return path.

use std::sync::Arc;

use foldhash::HashMap;
use levee_protocol::wire::{PublishOp, Span, encode};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::peer_queue::Link;
use levee_router::stage::Staged;
use levee_router::stall_budget::StallBudget;
use levee_router::super_cluster::announcement::Announcement;
use levee_router::super_cluster::domain_prefix;
use levee_router::super_cluster::receiver::{Arrived, ClusterReceiver};
use levee_router::super_cluster::replies::{ReturnPath, name_hash};
use levee_router::yield_budget::YieldBudget;
use levee_router::{ClientInfo, InboundItem, MessageRef};

use super::documents::Info;
use super::gossip;
use super::handle::{Handle, Registration};
use super::registry::ClusterGateway;
use crate::nats::{tail, without_domain};
use crate::server_link::STAGED_MAX;
use crate::server_link::decode::{self, DecodeError, Decoded, Dialect, Op};
use crate::server_link::ending::Ending;
use crate::server_link::error::{parse_info, remote_error};
use crate::server_link::input::{Input, Step};

/// The largest message that the servers of a cluster exchange.
const PAYLOAD_BYTES_MAX: usize = 128 << 20;
/// What a server may add to a client's largest message, such as the headers of an import.
const ADDED_BYTES_MAX: usize = 64 << 10;

/// Serves a connection until it ends, or until `revoked` resolves.
pub(super) async fn run(registration: Registration, input: Input, revoked: impl Future<Output = Ending>) {
    let (gateway, handle) = (Arc::clone(&registration.gateway), Arc::clone(&registration.handle));
    let (router, link) = (gateway.sessions.router(), &handle.subscriber);
    let mut announcement = Announcement::new(router, link);
    let mut reader = Reader {
        gateway: &gateway,
        handle: &handle,
        client: link.client(),
        receiver: ClusterReceiver::new(router, link),
        input,
        requesters: HashMap::default(),
        received: TrafficCount::default(),
    };
    let work = async {
        // Cancel safe: the read loop waits only after it has flushed.
        tokio::select! {
            ending = revoked => ending,
            never = announcement.run() => match never {},
            ending = reader.read_loop() => ending,
        }
    };
    registration.serve(work).await;
    drop(announcement);
    reader.input.discard().await;
}

struct Reader<'a> {
    gateway: &'a ClusterGateway,
    handle: &'a Handle,
    client: Arc<ClientInfo>,
    receiver: ClusterReceiver,
    input: Input,
    /// The peers that return paths have named in this time slice, by the hash of their id. `None` for this server.
    requesters: HashMap<Box<[u8]>, Option<Arc<Link>>>,
    received: TrafficCount,
}

impl Reader<'_> {
    async fn read_loop(&mut self) -> Ending {
        let mut stalls = StallBudget::default();
        loop {
            if let Some(held) = self.gateway.sessions.router().pause_gate().hold() {
                held.await;
            }
            self.receiver.refresh();
            self.requesters.clear();
            let buf = std::mem::take(&mut self.input.buf);
            let step = self.process(&buf);
            self.input.buf = buf;
            self.receiver.flush_messages();
            let full = self.input.consume(&mut self.receiver.stage, &self.client);
            *self.handle.received.lock() += std::mem::take(&mut self.received);
            let step = match step {
                Ok(step) => step,
                Err(ending) => return ending,
            };
            for capacity in full {
                capacity.await;
            }
            if self.receiver.stage.is_congested() {
                stalls.wait_for_drain(&mut self.receiver.stage).await;
            }
            if let Err(ending) = self.input.resume(step, &self.handle.keep_alive).await {
                return ending;
            }
        }
    }

    /// Processes the buffer for at most one time slice.
    fn process(&mut self, buf: &[u8]) -> Result<Step, Ending> {
        // Responses of the other servers themselves exceed `max_payload`, and so may the other cluster's setting.
        let payload_max = self.gateway.sessions.limits().max_pending.min(PAYLOAD_BYTES_MAX) + ADDED_BYTES_MAX;
        let mut budget = YieldBudget::default();
        loop {
            let (op, next) = match decode::decode(buf, self.input.at, payload_max, Dialect::Gateway)? {
                Decoded::Op(op, next) => (op, next),
                Decoded::NeedMore(missing) => return Ok(Step::NeedMore(missing)),
            };
            let mut work = 0;
            match op {
                Op::Message { account, publish, queues } => {
                    work = self.message(account.of(buf), &publish, queues, buf)
                }
                Op::Ping => self.receiver.stage.own().extend_from_slice(encode::PONG),
                Op::Pong => drop(self.handle.keep_alive.on_pong()),
                Op::Err { text } => {
                    return Err(Ending::silent(
                        CloseReason::ProtocolViolation,
                        remote_error(text, buf).to_string(),
                    ));
                }
                Op::Connect { .. } | Op::Interest { .. } => return Err(DecodeError::UnknownOperation.into()),
                Op::Info { json } => {
                    parse_info::<Info>(json, buf)
                        .map_err(|cause| Ending::silent(CloseReason::ParseError, cause.to_string()))?;
                }
                Op::Ok => {}
            }
            self.input.at = next;
            if budget.should_yield_after(work) || self.receiver.stage.staged() > STAGED_MAX {
                return Ok(Step::Pause);
            }
        }
    }

    /// Stages a message. Returns the number of copies and of subscriptions examined.
    #[inline]
    fn message(&mut self, account: &[u8], op: &PublishOp, queues: Span, buf: &[u8]) -> usize {
        self.received.msgs += 1;
        self.received.bytes += (op.header.len() + op.payload.len()) as u64;
        let path = ReturnPath::of(op.subject.of(buf));
        let requester = match path {
            Some(path) if path.cluster != self.gateway.hash => return 0,
            Some(path) => self.requester(path.server),
            None => None,
        };
        let Some(table) = self.receiver.enter(account) else { return 0 };
        let addressed = after(op.subject, path);
        let to = without_domain(addressed, buf, domain_prefix(addressed.of(buf)));
        let reply_path = ReturnPath::of(op.reply.of(buf));
        let reply = after(op.reply, reply_path);
        let (reply, subject) = decode::split_delivery(reply, buf).unwrap_or((reply, to));
        if let Some(path) = reply_path {
            gossip::expect_response(self.gateway, table, path, reply.of(buf));
        }
        let (header, payload) = (op.header.of(buf), op.payload.of(buf));
        let message = MessageRef { subject: subject.of(buf), reply: reply.of(buf), header, payload };
        let tail = if reply == op.reply && queues.is_empty() { tail(op, buf) } else { &[] };
        decode::with_queue_names(queues, buf, |queues| {
            self.receiver.publish(&Arrived {
                staged: Staged { message, to: to.of(buf), tail },
                addressed: addressed.of(buf),
                queues,
                item: InboundItem { subject: to, reply, header: op.header, payload: op.payload },
                is_response: path.is_some(),
                requester: requester.as_ref(),
            })
        })
    }

    /// The link to the peer whose id has this hash.
    fn requester(&mut self, hash: &[u8]) -> Option<Arc<Link>> {
        if let Some(known) = self.requesters.get(hash) {
            return known.clone();
        }
        let link = self.gateway.peers.link_by_server_id(|id| name_hash(id) == hash);
        self.requesters.insert(hash.into(), link.clone());
        link
    }
}

/// A subject without its return path.
#[inline]
fn after(subject: Span, path: Option<ReturnPath<'_>>) -> Span {
    Span { start: subject.start + path.map_or(0, |path| path.prefix.len() as u32), end: subject.end }
}
