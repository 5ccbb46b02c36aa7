//! Turns the deliveries of an origin's push consumer into responses to a reader's fetch requests.

use std::time::Duration;

use levee_broker_core::mirror::{Attachment, Delivered, FlowReply};
use levee_meta::server::Server;
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::Timestamp;
use levee_router::local_client::{LocalClient, Received};
use levee_runtime::clock;

/// The inbox limit. Flow control allows 32 MiB in flight, and messages of any size must fit.
pub(super) const PENDING_BYTES_MAX: usize = 256 << 20;
/// Minimum interval between attempts to attach: another reader may share the consumer and reset it too.
pub(super) const ATTACH_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for deliveries as long as the request allows. `reply` sends a flow control reply. Returns `None` if
/// the reader must attach again. The caller checks for missing heartbeats.
pub(super) async fn next_response(
    server: &Server,
    request: &FetchRequest,
    inbox: &mut LocalClient,
    attachment: &mut Attachment,
    reply: &mut (dyn FnMut(FlowReply) + Send),
) -> Option<FetchAnswer> {
    let reader = request.reader.as_ref()?;
    attachment.on_ready(server.clock().now());
    let until = clock::monotonic() + Duration::from_millis(request.wait_ms);
    loop {
        let now = server.clock().now();
        drain_inbox(reader, inbox, attachment, now, reply)?;
        if !attachment.is_empty() || clock::monotonic() >= until {
            return Some(attachment.take(now));
        }
        let _ = tokio::time::timeout_at(until, inbox.arrival()).await;
    }
}

/// Drains the inbox, up to one full response. Returns `None` if the reader must attach again.
pub(super) fn drain_inbox(
    reader: &Reader,
    inbox: &mut LocalClient,
    attachment: &mut Attachment,
    now: Timestamp,
    send: &mut (dyn FnMut(FlowReply) + Send),
) -> Option<()> {
    loop {
        if let Some(reply) = attachment.flow_reply(reader) {
            send(reply);
        }
        if attachment.is_full() {
            return Some(());
        }
        let Some(Received { subject, reply, header, payload, .. }) = inbox.next() else { break };
        let delivered = Delivered { subject: &subject, reply: &reply, header: &header, payload: &payload };
        attachment.on_delivered(delivered, now).ok()?;
    }
    (!inbox.has_overflowed()).then_some(())
}
