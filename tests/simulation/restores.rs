//! A client that takes an archive of the origin stream and restores it under another name, during faults. The restored
//! stream either has exactly the archived messages, or never becomes visible.

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::{PurgeRequest, RestoreRequest, SnapshotRequest, StreamState, call};
use parking_lot::Mutex;

use crate::connection::{Client, REQUEST_TIMEOUT};
use crate::injected_bug::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

const STREAM: &str = StreamKind::Restored.name();

/// The restore's progress, as known to its client.
#[derive(Default)]
pub(crate) struct Restore(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    /// The archived state, once the whole archive is sent.
    sent: Option<StreamState>,
    /// Whether that may count purged messages, which the archive leaves out.
    counts_purged: bool,
    is_acknowledged: bool,
}

impl Restore {
    /// Whether the stream must exist.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.0.lock().is_acknowledged
    }
}

/// Tries to restore an archive once.
pub(crate) async fn restorer(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "restorer"));
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(500, 4000)).await;
        let before = world.oracle.model().entries_with_sweeps();
        if let Some((state, chunks)) = download(&client, StreamKind::Origin.name(), false).await {
            let counts_purged = world.oracle.model().entries_with_sweeps() > before;
            world.restore.0.lock().counts_purged = counts_purged;
            restore(&client, &mut rng, state, chunks).await;
            return;
        }
    }
}

pub(crate) async fn download(
    client: &Client,
    stream: &str,
    has_consumers: bool,
) -> Option<(StreamState, Vec<Bytes>)> {
    let request = SnapshotRequest {
        deliver_subject: client.inbox(),
        no_consumers: !has_consumers,
        chunk_size: 1024,
        ..SnapshotRequest::default()
    };
    let mut inbox = client.subscribe(&request.deliver_subject);
    let begun = client.call(&call::stream_snapshot(stream, &request)).await.ok()?;
    let mut chunks = Vec::new();
    loop {
        let chunk = inbox.next(REQUEST_TIMEOUT).await?;
        if chunk.payload.is_empty() {
            let is_whole = chunk.header.is_empty() || chunk.header.starts_with(b"NATS/1.0 204");
            return is_whole.then_some((begun.state, chunks));
        }
        if !chunk.reply.is_empty() {
            client.publish(&chunk.reply, "", "", b"");
        }
        chunks.push(chunk.payload);
    }
}

async fn restore(client: &Client, rng: &mut Rng, state: StreamState, chunks: Vec<Bytes>) -> Option<()> {
    let world = &client.world;
    let request = RestoreRequest { config: world.plan.config(StreamKind::Restored), state };
    let subject = client.call(&call::stream_restore(&request)).await.ok()?.deliver_subject;
    let purge = call::stream_purge(STREAM, &PurgeRequest { keep: 1, ..PurgeRequest::default() });
    for chunk in chunks {
        let ack = client.request(subject.as_bytes(), "", &chunk, REQUEST_TIMEOUT).await;
        ack.filter(|ack| ack.header.is_empty() && ack.payload.is_empty())?;
        if rng.percent(10) {
            match client.call(&purge).await {
                Ok(_) => world.oracle.violated("a stream that is being restored was purged".to_owned()),
                // It could still arrive after the restore.
                Err(error) if error.code == 503 => return None,
                Err(_) => {}
            }
        }
        tokio::time::sleep(rng.millis(0, 100)).await;
    }
    world.restore.0.lock().sent = Some(request.state);
    call::restored(&client.request(subject.as_bytes(), "", b"", REQUEST_TIMEOUT).await?.payload).ok()?;
    world.restore.0.lock().is_acknowledged = true;
    world.trace.count("restores");
    if world.plan.injected_bug == InjectedBug::RestoreLeavesOut {
        client.insist(&purge).await.ok()?;
    }
    Some(())
}

/// Checks a replica of the visible stream.
pub(crate) fn inspect(world: &World, stream: &Stream) -> Result<(), String> {
    let archived =
        world.restore.0.lock().sent.clone().ok_or("it is visible, and its restore was not whole")?;
    let (held, model) = (stream.messages()?, world.oracle.model());
    for (seq, message) in &held {
        let stored = model.ever(seq.0);
        if stored.is_none_or(|stored| {
            !message.is_copy_of(stored) || (&message.header, message.at) != (&stored.header, stored.at)
        }) {
            return Err(format!("{seq} is {message:?}, and was {stored:?}"));
        }
    }
    let last = stream.replica.read(|machine, _| machine.last_seq());
    let least = if world.restore.0.lock().counts_purged { 0 } else { archived.messages };
    if !(least..=archived.messages).contains(&(held.len() as u64)) || last != archived.last_seq {
        return Err(format!(
            "a part of the archive is not there: {} messages up to {last}, of {archived:?}",
            held.len()
        ));
    }
    Ok(())
}
