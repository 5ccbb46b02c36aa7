//! A stream's timer: sleeps until the state machine has work due and proposes a `Tick`.

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::PublishReply;
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::record::Block;
use levee_protocol::time::Nanos;
use levee_router::RouteBatch;
use levee_runtime::clock::Clock;
use levee_runtime::rng::Rng;
use levee_storage::SpaceClass;
use tokio::sync::Notify;

use crate::stream::content::Checked;
use crate::stream::write::{Cost, Writer};
use crate::stream::{Replica, StreamHost};

/// Two ticks are at least this far apart: expiry works in batches.
const TICK_SPACING: Duration = Duration::from_millis(100);
/// Tick spacing while scheduled messages stay due: there is no space for them, they cannot be read, or the
/// wall clock is behind the stream's clock.
const TICK_SPACING_STUCK: Duration = Duration::from_secs(1);
/// Poll interval when nothing is due, in case the clock was adjusted.
const TICK_IDLE_MAX: Duration = Duration::from_secs(60);
/// A stream clock that is at most this far ahead is treated as the wall clock.
const AHEAD_MIN: Nanos = Nanos::from_secs(1);

/// Proposes a `Tick` whenever one is due, followed by scheduled messages and delete markers. Runs until
/// dropped. `changed` signals that the next tick may be due sooner.
pub(crate) async fn run(host: Arc<StreamHost>, replica: Arc<Replica>, clock: Clock, changed: Arc<Notify>) {
    let mut route = host.server.router().batch();
    let mut rng = Rng::new();
    let mut has_more = false;
    // First, so that no schedule fires that expired while the stream had no leader.
    remove_expired(&replica, &clock).await;
    loop {
        // Also before the first sleep: the previous leader may have left some. Publishes expire messages too,
        // so markers may be owed without a tick.
        let is_stuck = !publish_scheduled(&host, &replica, &clock, &mut route, &mut rng).await;
        while let Some(block) = owed_markers(&replica, &clock)
            && propose(&host, &replica, &block, Cost::Free, &mut route, &mut rng).await == Ok(true)
        {}
        if !has_more {
            if is_stuck {
                tokio::time::sleep(TICK_SPACING_STUCK).await;
            } else {
                wait(&replica, &clock, &changed).await;
            }
        }
        // Expiry may take several ticks, and schedules do not wait for the last one. A rejected proposal
        // means that leadership is ending, and the next leader ticks.
        let now = clock.now();
        let permit = replica.leader().and_then(|leader| leader.ingest.begin_tick());
        has_more = permit.is_some()
            && replica.read(|machine, _| machine.next_tick().is_some_and(|due| due <= now))
            && replica.commit(&StreamCommand::Tick { now: replica.now(&clock) }).await.is_ok()
            && replica.read(|machine, _| machine.left_some_due());
    }
}

/// Proposes ticks at once, without the usual spacing, until every message that has expired by now is removed.
/// Gives up when a tick is refused.
pub async fn remove_expired(replica: &Replica, clock: &Clock) {
    let now = replica.now(clock);
    while replica.read(|machine, _| machine.has_overdue(now))
        && replica.commit(&StreamCommand::Tick { now: replica.now(clock) }).await.is_ok()
        && replica.read(|machine, _| machine.left_some_due())
    {}
}

/// Whether something is due before the task has certainly woken by itself.
pub(super) fn needs_wakeup(replica: &Replica, clock: &Clock) -> bool {
    let (due, owes) = replica.read(|machine, _| (machine.next_tick(), machine.has_pending_markers()));
    owes || due.is_some_and(|due| due.since(clock.now()).max(Nanos::ZERO).to_std() <= TICK_IDLE_MAX)
}

/// Sleeps until something may be due.
async fn wait(replica: &Replica, clock: &Clock, changed: &Notify) {
    let (due, owes) = replica.read(|machine, _| (machine.next_tick(), machine.has_pending_markers()));
    let wait = match due {
        // Retry markers that could not be proposed.
        _ if owes => TICK_SPACING,
        Some(due) => due.since(clock.now()).max(Nanos::ZERO).to_std().clamp(TICK_SPACING, TICK_IDLE_MAX),
        None => TICK_IDLE_MAX,
    };
    tokio::select! {
        () = tokio::time::sleep(wait) => {}
        () = changed.notified() => {
            // Recheck the due time, but not for every message.
            if !replica.is_sweeping() {
                tokio::time::sleep(TICK_SPACING).await;
            }
        }
    }
}

/// Stores the scheduled messages that are due. False if some stay due: they cannot be read, exceed a node or
/// account quota, or wait for the wall clock or a republish destination.
async fn publish_scheduled(
    host: &StreamHost,
    replica: &Replica,
    clock: &Clock,
    route: &mut RouteBatch,
    rng: &mut Rng,
) -> bool {
    loop {
        let (now, ahead) = (replica.now(clock), clock.ahead());
        let day = if ahead > AHEAD_MIN { now.plus(Nanos(-ahead.0)) } else { now };
        let (due, has_early) = replica.read_messages(|machine, view| {
            (machine.due_schedules_at(now, day, view), machine.has_early_schedules(now, day))
        });
        let block = match due {
            Ok(Some(block)) => block,
            Ok(None) => return !has_early,
            Err(error) => {
                let stream = &replica.assignment().config.name;
                tracing::error!("schedules of stream '{stream}' can't be read: {error}");
                return false;
            }
        };
        match propose(host, replica, &block, Cost::Bytes(block.as_bytes().len()), route, rng).await {
            Ok(true) => {}
            Ok(false) => return host.server.storage().has_space(SpaceClass::Messages),
            Err(_) => return false,
        }
    }
}

fn owed_markers(replica: &Replica, clock: &Clock) -> Option<Block> {
    let now = replica.now(clock);
    replica.read(|machine, _| machine.pending_markers(now))
}

/// Proposes messages that the stream generated. True if that made progress, so more may follow.
async fn propose(
    host: &StreamHost,
    replica: &Replica,
    block: &Block,
    cost: Cost<'_>,
    route: &mut RouteBatch,
    rng: &mut Rng,
) -> Result<bool, ApiError> {
    // This task starts a moment before the leader serves.
    let Some(ingest) = replica.leader().map(|leader| Arc::clone(&leader.ingest)) else { return Ok(false) };
    let admitted =
        Writer::Leader(&ingest).admit_checked(host, replica, cost, Some(Checked::NO_NEW_CONTENT))?;
    match admitted.write(block, route, rng).await {
        Ok(replies) => Ok(replies.iter().any(|reply| *reply != PublishReply::Outdated)),
        // Leadership is ending.
        Err(None) => Ok(false),
        Err(Some(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{ConsumerConfig, StreamConfig};
    use levee_protocol::ids::{AccountName, ConsumerName, Seq};
    use levee_protocol::record::BlockBuilder;
    use levee_runtime::testing::wait_until;
    use levee_storage::kind::BLOCK;

    use super::*;
    use crate::stream::testing::create_consumer;
    use crate::testing::{lead, serving};

    /// A node that leads a stream of this account.
    async fn leading(account: &AccountName) -> (Arc<StreamHost>, Arc<Replica>) {
        let host = serving().await;
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            max_msgs: -1,
            allow_msg_schedules: true,
            allow_rollup_hdrs: true,
            ..StreamConfig::default()
        };
        let replica = lead(&host, account, config).await.replica;
        (host, replica)
    }

    /// Stores a schedule that is due at once.
    async fn schedule(host: &Arc<StreamHost>, replica: &Replica) {
        let header =
            b"NATS/1.0\r\nNats-Schedule: @at 2000-01-01T00:00:00Z\r\nNats-Schedule-Target: s.out\r\n\r\n";
        let mut block = BlockBuilder::default();
        block.push(b"s.in", header, b"late");
        let block = block.finish(replica.now(host.server.clock()));
        replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        assert!(last(replica) >= Seq(1));
    }

    fn last(replica: &Replica) -> Seq {
        replica.read(|machine, _| machine.state().last_seq)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn messages_of_schedules_wait_for_room_and_the_log_hardly_grows_meanwhile() {
        let (host, replica) = leading(&AccountName::global()).await;
        host.quota().fill(true);
        schedule(&host, &replica).await;
        let applied = replica.group().applied_next();

        tokio::time::sleep(6 * TICK_SPACING).await;

        assert_eq!(last(&replica), Seq(1));
        let ticks = replica.group().applied_next() - applied;
        assert!(ticks <= 2, "{ticks} ticks");
        host.quota().fill(false);
        wait_until("it is published", || last(&replica) == Seq(2)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn for_a_schedule_that_can_not_be_read_the_log_hardly_grows() {
        let (host, replica) = leading(&AccountName::global()).await;
        host.quota().fill(true);
        schedule(&host, &replica).await;
        replica.messages.removed(Seq(1), Seq(1)).unwrap();
        host.quota().fill(false);
        let applied = replica.group().applied_next();

        tokio::time::sleep(10 * TICK_SPACING).await;

        assert_eq!(last(&replica), Seq(1));
        let ticks = replica.group().applied_next() - applied;
        assert!(ticks <= 3, "{ticks} ticks");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_absolute_schedule_uses_the_wall_clock_when_the_stream_clock_is_ahead() {
        let (host, replica) = leading(&AccountName::global()).await;
        let now = host.server.clock().now();
        let after = |hours: i64| now.plus(Nanos::from_secs(3600 * hours));
        let _ = replica.leader().unwrap().clock().now_after(after(5));
        let (named, mut block) = (format!("@at {}", after(1)), BlockBuilder::default());
        for (subject, pattern) in [("s.named", &*named), ("s.span", "@every 1s")] {
            let header =
                format!("NATS/1.0\r\nNats-Schedule: {pattern}\r\nNats-Schedule-Target: s.out\r\n\r\n");
            block.push(subject.as_bytes(), header.as_bytes(), b"x");
        }
        let block = block.finish(replica.now(host.server.clock()));
        replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();

        wait_until("the other is published", || last(&replica) >= Seq(3)).await;

        assert!(replica.read(|machine, _| machine.stored().contains(Seq(1))), "it is still to come");
        let applied = replica.group().applied_next();
        tokio::time::sleep(10 * TICK_SPACING).await;
        let entries = replica.group().applied_next() - applied;
        assert!(entries <= 5, "{entries} entries");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn in_a_stream_whose_account_may_have_none_any_more_nothing_is_published_or_delivered() {
        let name = ConsumerName::parse("C").unwrap();
        for (account, is_served) in
            [(AccountName::global(), true), (AccountName::parse("OLD").unwrap(), false)]
        {
            let (host, replica) = leading(&account).await;
            let config = ConsumerConfig { deliver_subject: "d".into(), ..ConsumerConfig::default() };
            let create = create_consumer(replica.now(host.server.clock()), &name, config);
            replica.commit(&create).await.unwrap();
            assert!(replica.read(|machine, _| machine.consumer(&name).is_some()));
            schedule(&host, &replica).await;
            let has_driver = || replica.leader().is_some_and(|leader| leader.driver(&name).is_some());

            if is_served {
                wait_until("it is published", || last(&replica) == Seq(2)).await;
                wait_until("the consumer is driven", has_driver).await;
            } else {
                tokio::time::sleep(3 * TICK_SPACING).await;
                assert_eq!((last(&replica), has_driver()), (Seq(1), false));
            }
        }
    }
}
