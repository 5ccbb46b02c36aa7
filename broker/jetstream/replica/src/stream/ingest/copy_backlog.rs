//! Republished copies whose originals are stored, and which their destination has not confirmed in time
//! (broker/design/streams.md).
//!
//! Such copies wait only in this server's memory. So before it answers, the leader commits the sequence at which they begin, and
//! it clears that once the destination has answered. A leader that inherits such a sequence sends the copies again.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::MessageRef;
use levee_runtime::metric_names::COPIES_DROPPED;
use levee_runtime::rng::Rng;
use tokio::sync::{Mutex, Notify};

use crate::stream::ingest::barrier::Verdict;
use crate::stream::ingest::republishing::{PROBE_INTERVAL, verdict};
use crate::stream::{Replica, StreamHost};

/// How much a new leader reads for one destination before it takes publishes. The forwarder keeps less than that.
const RESENT_BYTES_MAX: usize = 32 << 20;
/// A server may route by the old count this long after a partition's creation, by its own clock.
const GROWTH_MARGIN: Nanos = Nanos::from_secs(5);

/// One leader's view of its stream's unconfirmed copies.
#[derive(Default)]
pub(crate) struct CopyBacklog {
    host: Weak<StreamHost>,
    replica: Weak<Replica>,
    /// By destination, the first message whose copy may have followed the latest probe. Locked during proposals, so that
    /// no ack relies on a sequence that is being cleared.
    since_probe: Mutex<BTreeMap<GroupId, Seq>>,
    recorded: Notify,
    /// By destination, the sequence from which copies were last reported as lost.
    reported: parking_lot::Mutex<BTreeMap<GroupId, Seq>>,
}

impl CopyBacklog {
    pub(super) fn new(host: &Arc<StreamHost>, replica: &Arc<Replica>) -> Self {
        Self { host: Arc::downgrade(host), replica: Arc::downgrade(replica), ..Self::default() }
    }

    /// Commits that copies of the messages from `first` on may be missing, unless the log says so already.
    pub(super) async fn record(self: Arc<Self>, destination: GroupId, first: Seq) -> Verdict {
        let mut since_probe = self.since_probe.lock().await;
        since_probe.entry(destination).and_modify(|known| *known = first.min(*known)).or_insert(first);
        self.recorded.notify_one();
        match self.committed().get(&destination) {
            Some(from) if *from <= first => Ok(()),
            _ => self.commit(destination, first).await,
        }
    }

    /// Moves the committed sequences on as destinations confirm their copies, until dropped.
    pub(crate) async fn settle(self: Arc<Self>) {
        loop {
            let destinations = {
                let mut since_probe = self.since_probe.lock().await;
                since_probe.clear();
                self.committed()
            };
            if destinations.is_empty() {
                self.recorded.notified().await;
            } else {
                join_all(destinations.into_iter().map(|(destination, from)| self.probe(destination, from)))
                    .await;
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        }
    }

    async fn probe(&self, destination: GroupId, from: Seq) {
        let Some(host) = self.host.upgrade() else { return };
        let has_subjects =
            host.server.directory().subjects(destination).is_some_and(|stream| !stream.subjects.is_empty());
        if has_subjects && let Err(error) = verdict(&host, destination).await {
            // Sending refused copies again could double those without ids for as long as the destination is nearly full.
            if error != ApiError::not_available() {
                self.report_loss(&host, destination, from, &error.description);
            }
            return;
        }
        if !has_subjects && !host.server.directory().is_gone(destination) {
            self.report_loss(&host, destination, from, "it is a standby or has no subjects");
        }
        let since_probe = self.since_probe.lock().await;
        let from = since_probe.get(&destination).copied().unwrap_or(Seq::NONE);
        if let Err(error) = self.commit(destination, from).await {
            tracing::debug!("failed to record confirmed copies, retrying: {}", error.description);
        }
    }

    /// Sends the copies that an earlier leader may have lost. Called before the first publish, which keeps their order.
    pub(super) fn resend(&self) {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else { return };
        for (destination, from) in self.committed() {
            if let Err(why) = resend(&host, &replica, destination, from) {
                self.report_loss(&host, destination, from, &why);
            }
        }
    }

    /// Raises the alert, because the publishers already have their acks. The number of lost copies is unknown.
    fn report_loss(&self, host: &StreamHost, destination: GroupId, from: Seq, why: &str) {
        let Some(replica) = self.replica.upgrade() else { return };
        if self.reported.lock().insert(destination, from) == Some(from) {
            return;
        }
        metrics::counter!(COPIES_DROPPED).increment(1);
        let (stream, into) = (&replica.assignment().config.name, host.server.directory().name(destination));
        tracing::error!(
            "stream '{}' may lack republished copies of stream '{stream}' from sequence {from} on: {why}",
            into.unwrap_or_default()
        );
    }

    fn committed(&self) -> BTreeMap<GroupId, Seq> {
        let replica = self.replica.upgrade();
        replica
            .map(|replica| replica.read(|machine, _| machine.unconfirmed_copies().clone()))
            .unwrap_or_default()
    }

    async fn commit(&self, destination: GroupId, from: Seq) -> Verdict {
        let (host, replica) =
            self.host.upgrade().zip(self.replica.upgrade()).ok_or_else(ApiError::not_available)?;
        let command =
            StreamCommand::UnconfirmedCopies { now: replica.now(host.server.clock()), destination, from };
        replica
            .commit(&command)
            .await
            .map(drop)
            .map_err(|error| replica.failed("recording unconfirmed copies", &error))
    }
}

fn resend(host: &StreamHost, replica: &Replica, destination: GroupId, from: Seq) -> Result<(), String> {
    let (account, mut rng) = (&replica.assignment().account, Rng::new());
    // Collected first, because a publish must not start under the stream's lock.
    let (mut copies, mut bytes, mut oldest) = (Vec::new(), 0, None);
    // An attempt that has to wait for the disk ends, and the next one continues here.
    let (mut next, mut found) = (from, 0);
    let read: Result<(), String> = replica.try_read_messages(|machine, view| {
        let Some(composition) = machine.composition() else { return Ok(()) };
        let local = next.max(machine.tier().last().next());
        let visible = machine.visible_with_expired().with_uncommitted();
        let scanned = view.scan(local, &mut |seq, record| {
            next = seq.next();
            bytes += record.subject.len() + record.header.len() + record.payload.len();
            if visible.shows(seq, &record) {
                found += 1;
                oldest = oldest.or(Some(record.timestamp));
                let copy = composition.republished(&record, seq, Seq::NONE, &mut || rng.draw());
                let copy = copy.filter(|copy| {
                    host.server.directory().storing(account, &copy.subject, &copy.header) == Some(destination)
                });
                copies.extend(
                    copy.map(|copy| {
                        (if copy.with_body { record.payload.to_vec() } else { Vec::new() }, copy)
                    }),
                );
            }
            if bytes < RESENT_BYTES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scanned.map_err(|error| error.to_string())?;
        match machine.last_seq().next().0.saturating_sub(from.0 + found) {
            0 => Ok(()),
            left => {
                Err(format!("{left} originals are removed, tiered, or beyond {} MiB", RESENT_BYTES_MAX >> 20))
            }
        }
    });
    let mut route = host.server.router().batch();
    for (payload, copy) in &copies {
        route.publish(
            account,
            MessageRef { subject: &copy.subject, header: &copy.header, payload, reply: b"" },
        );
    }
    route.flush();
    read?;
    // The log does not say where each copy went, so the ones that now go elsewhere look like those of other destinations.
    let is_rerouted = copies.is_empty() && !host.server.directory().is_gone(destination);
    if is_rerouted || oldest.is_some_and(|oldest| has_grown(host, account, destination, oldest)) {
        return Err("its subjects or partitions, or the republish rule, have changed".into());
    }
    Ok(())
}

fn has_grown(host: &StreamHost, account: &AccountName, partition: GroupId, since: Timestamp) -> bool {
    let Some(all) = host.server.directory().siblings(partition) else { return false };
    let newest =
        host.nodes.meta().read(|meta| meta.partitions(account, &all.stream).map(|one| one.created).max());
    newest.is_some_and(|created| created.plus(GROWTH_MARGIN) > since)
}
