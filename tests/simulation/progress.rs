//! Proposes the progress of a stream's consumers to the log, as the broker does.

use std::sync::Arc;

use bytes::Bytes;
use levee_broker::jetstream::consumer::progress::stream_existed;
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_raft::Outbox;

use crate::leading::Leader;
use crate::post::Parcel;

/// An ack whose client wants a confirmation.
pub(crate) struct Confirmation {
    /// The consumer.
    pub(crate) consumer: ConsumerName,
    /// The consumer's incarnation.
    pub(crate) incarnation: u64,
    /// The acked message.
    pub(crate) seq: Seq,
    /// The reply inbox.
    pub(crate) to: Bytes,
}

/// Consumer progress that is not yet in the log.
pub(crate) type Collector = Outbox<ConsumerProgress, Confirmation>;

/// Proposes and confirms until an entry is in doubt.
pub(crate) async fn run(leader: Arc<Leader>) {
    let encode = |consumers| {
        let progress = Progress { now: leader.world.stamp(&leader.host, &leader.stream), consumers };
        StreamCommand::Progress(progress).encode().into_bytes()
    };
    let confirm = |confirmations: Vec<Confirmation>, reply| {
        if stream_existed(reply) {
            confirm(&leader, &confirmations);
        }
    };
    leader.progress.run(&leader.stream.group, leader.raft_term, encode, confirm).await;
}

fn confirm(leader: &Leader, confirmations: &[Confirmation]) {
    for Confirmation { consumer, incarnation, seq, to } in confirmations {
        leader.world.oracle.confirmed(consumer, *incarnation, *seq, leader.raft_term);
        leader.world.post.send(to, Parcel::Confirmed);
    }
}
