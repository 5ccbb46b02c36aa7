//! Runs the scans that count a consumer's pending messages: off the async workers, with limited concurrency,
//! and in portions, so that the streams keep applying entries.

use levee_broker_core::consumer::PendingScan;
use levee_broker_core::stream::ReadFailed;
use levee_broker_core::threshold::Threshold;
use levee_runtime::blocking::run_blocking;
use tokio::sync::Semaphore;

use crate::consumer::host::StreamReplica;

/// Number of portions read before the permit is released.
const PORTIONS_PER_PERMIT: Threshold<usize> = Threshold::new("count.permit", 32, 1);

/// Completes a scan in time slices, so that short scans do not wait for long ones and the calling task can do
/// other work in between. Returns `None` if the result is no longer wanted.
pub(crate) async fn complete(
    permits: &Semaphore,
    replica: &impl StreamReplica,
    mut survey: PendingScan,
    is_wanted: impl Fn() -> bool,
) -> Result<Option<PendingScan>, ReadFailed> {
    while is_wanted() {
        // The semaphore is never closed.
        let turn = permits.acquire().await;
        if read(replica, &mut survey, PORTIONS_PER_PERMIT.get(), &is_wanted)? {
            return Ok(Some(survey));
        }
        drop(turn);
        tokio::task::yield_now().await;
    }
    Ok(None)
}

/// Completes a scan synchronously. Returns `None` if no permit is free or the result is no longer wanted.
pub(crate) fn complete_now(
    permits: &Semaphore,
    replica: &impl StreamReplica,
    mut survey: PendingScan,
    is_wanted: impl Fn() -> bool,
) -> Result<Option<PendingScan>, ReadFailed> {
    let Ok(_turn) = permits.try_acquire() else { return Ok(None) };
    Ok(read(replica, &mut survey, usize::MAX, is_wanted)?.then_some(survey))
}

/// Reads up to `portions` portions while the result is wanted. Returns whether the scan is complete.
fn read(
    replica: &impl StreamReplica,
    survey: &mut PendingScan,
    portions: usize,
    is_wanted: impl Fn() -> bool,
) -> Result<bool, ReadFailed> {
    run_blocking(|| {
        for _ in 0..portions {
            if !is_wanted() {
                return Ok(false);
            }
            if replica.try_read_messages(|machine, view| survey.advance(machine, view))? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::Arc;

    use levee_broker_core::consumer::Dispatch;
    use levee_protocol::api::{AckPolicy, ConsumerConfig, DeliverPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::ConsumerName;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::testing::{Logged, create_consumer};

    const NOW: Timestamp = Timestamp(2);

    /// Publishes `count` messages on each of two subjects, interleaved.
    fn publish(stream: &mut Logged, count: u64) {
        let mut block = BlockBuilder::default();
        for _ in 0..count {
            block.push(b"a", b"", b"x");
            block.push(b"b", b"", b"x");
        }
        stream.apply(&StreamCommand::Publish(block.finish(NOW)));
    }

    #[tokio::test]
    async fn a_stream_accepts_publishes_while_pending_messages_are_counted() {
        let mut stream = Logged::new(StreamConfig {
            name: "S".into(),
            subjects: vec!["*".into()],
            max_consumers: -1,
            num_replicas: 1,
            ..StreamConfig::default()
        });
        for _ in 0..60 {
            publish(&mut stream, 1000);
        }
        let name = ConsumerName::parse("C").unwrap();
        let config = ConsumerConfig {
            durable_name: "C".into(),
            ack_policy: AckPolicy::Explicit,
            deliver_policy: DeliverPolicy::ByStartSequence,
            opt_start_seq: 60_001,
            filter_subject: "a".into(),
            ..ConsumerConfig::default()
        };
        stream.apply(&create_consumer(NOW, &name, config));
        let replica = Arc::clone(&stream.replica);
        let mut dispatch = replica.read(|machine, _| {
            let (_, ledger) = machine.consumers().next().expect("it was created");
            Dispatch::taking_over(ledger, machine, NOW)
        });
        let unread = replica.read(|machine, view| dispatch.required_scan(machine, view, NOW)).unwrap();
        let stream = RefCell::new(stream);

        let goes_on = || {
            publish(&mut stream.borrow_mut(), 1);
            true
        };
        let read = complete(&Semaphore::new(1), &*replica, unread.expect("much has to be read"), goes_on)
            .await
            .unwrap();
        dispatch.set_pending_scan(read.expect("it is wanted"));

        let unread = replica.read(|machine, view| dispatch.required_scan(machine, view, NOW)).unwrap();
        assert!(unread.is_none(), "{unread:?}");
        let info = replica.read(|machine, view| dispatch.info(machine, view, NOW)).unwrap();
        let published = replica.read(|machine, _| machine.last_seq().0) - 120_000;
        assert!(published > 4, "{published} messages came meanwhile");
        assert_eq!(info.num_pending, 30_000 + published / 2);
    }
}
