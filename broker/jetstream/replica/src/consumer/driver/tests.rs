//! Tests of driver states that are too brief to reach from outside.

use levee_protocol::api::{ConsumerConfig, ConsumerCreateAction, StreamConfig};
use levee_protocol::command::ConsumerProgress;
use levee_protocol::ids::AccountName;
use levee_protocol::record::BlockBuilder;
use levee_raft::Urgency;
use levee_router::MessageRef;
use levee_router::local_client::LocalClient;
use levee_runtime::tasks;
use levee_runtime::testing::wait_until;
use levee_storage::kind::BLOCK;

use super::*;
use crate::consumer::progress;
use crate::stream::StreamHost;
use crate::stream::leader::ConsumerHost;
use crate::stream::testing::create_consumer;
use crate::stream::{LeaderHandle, Replica};
use crate::testing::{lead, serving};

/// Time for a woken task to start running.
const SOON: Duration = Duration::from_millis(20);

/// A node that leads a stream with a consumer, and an unstarted driver for that consumer.
async fn driver(deliver_subject: &str) -> (Arc<StreamHost>, Arc<Replica>, Arc<Driver<ConsumerHost>>) {
    let host = serving().await;
    let config = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
    let LeaderHandle { replica, leader } = lead(&host, &AccountName::global(), config).await;
    let name = ConsumerName::parse("C").unwrap();
    let config = ConsumerConfig {
        durable_name: "C".into(),
        deliver_subject: deliver_subject.into(),
        ..ConsumerConfig::default()
    };
    let command = create_consumer(replica.now(host.server.clock()), &name, config);
    replica.commit(&command).await.unwrap();
    let built = Driver::build(&leader.consumers, &*replica, &name, StartReason::TakenOver, None);
    let Ok(Built::Driver(driver)) = built else { panic!("there is no such consumer") };
    (host, replica, driver)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_deliver_subject_is_watched_even_after_an_interest_change() {
    let (host, replica, driver) = driver("d").await;
    driver.is_running.store(true, Ordering::SeqCst);
    driver.inbox.lock().interest_changed = true;

    let (mut route, mut scratch) = (host.server.router().batch(), Vec::new());
    driver.turn(&replica, &Collector::default(), &mut route, &mut scratch, false).unwrap();
    let _client = LocalClient::subscribe(host.server.router(), &AccountName::global(), b"d", 1 << 20);

    assert!(driver.inbox.lock().interest_changed, "the subscription is reported");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ending_a_driver_answers_the_request_that_its_task_is_about_to_take() {
    let (host, _replica, driver) = driver("").await;
    let mut client = LocalClient::subscribe(host.server.router(), &AccountName::global(), b"waits", 1 << 20);
    let batch = Inbound::one(MessageRef { reply: b"waits", ..MessageRef::default() });

    let dispatch = driver.dispatch.lock();
    assert!(driver.take(Request::new(RequestKind::Pull, batch)));
    std::thread::sleep(SOON);
    assert_eq!(driver.inbox.lock().requests.len(), 1);
    drop(dispatch);
    driver.end(Ended::Deleted);

    let told = client.next().expect("the client is notified");
    assert!(told.header.starts_with(b"NATS/1.0 409 Consumer Deleted"), "{told:?}");
    assert_eq!(client.next(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_requests_beyond_what_a_busy_consumer_can_keep_are_refused_and_acks_are_not() {
    let (host, _replica, driver) = driver("").await;
    let mut client = LocalClient::subscribe(host.server.router(), &AccountName::global(), b"waits", 1 << 20);
    let message = || Inbound::one(MessageRef { reply: b"waits", ..MessageRef::default() });
    let take = |kind| driver.take(Request::new(kind, message()));
    // Simulates a busy task.
    driver.is_running.store(true, Ordering::SeqCst);
    assert!((0..PULLS_MAX).all(|_| take(RequestKind::Pull)));
    assert_eq!(client.next(), None);

    assert!(take(RequestKind::Pull) && take(RequestKind::Ack));

    let told = client.next().expect("the client is notified");
    assert!(told.header.starts_with(b"NATS/1.0 409 Exceeded MaxWaiting"), "{told:?}");
    assert_eq!(client.next(), None);
    assert_eq!(driver.inbox.lock().requests.len(), PULLS_MAX + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_is_slower_than_its_consumer_gets_everything_in_portions() {
    const MESSAGES: usize = 60;
    let (host, replica, driver) = driver("").await;
    let mut block = BlockBuilder::default();
    (0..MESSAGES).for_each(|_| block.push(b"S", b"", &[b'x'; 100 << 10]));
    let block = block.finish(replica.now(host.server.clock()));
    replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
    let mut client = LocalClient::subscribe(host.server.router(), &AccountName::global(), b"waits", 4 << 20);
    let request = MessageRef { reply: b"waits", payload: b"60", ..MessageRef::default() };
    driver.is_running.store(true, Ordering::SeqCst);
    assert!(driver.take(Request::new(RequestKind::Pull, Inbound::one(request))));
    let (mut route, mut scratch) = (host.server.router().batch(), Vec::new());
    let mut turn = || driver.turn(&replica, &Collector::default(), &mut route, &mut scratch, false);

    let mut came = 0;
    while came < MESSAGES {
        while let Turn::More = turn().unwrap() {}
        let taken = client.by_ref().count();
        assert!((1..MESSAGES).contains(&taken), "{taken} messages came after {came}");
        came += taken;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_set_forward_deletes_no_consumer_in_use() {
    let (host, replica, driver) = driver("").await;
    let hour = Nanos::from_secs(3600);
    let config =
        ConsumerConfig { durable_name: "C".into(), inactive_threshold: hour, ..ConsumerConfig::default() };
    let command = StreamCommand::CreateConsumer {
        now: replica.now(host.server.clock()),
        name: driver.name.clone(),
        config: Box::new(config),
        action: ConsumerCreateAction::Update,
        default_max: 0,
    };
    replica.commit(&command).await.unwrap();
    driver.apply_config(&replica);
    assert!(driver.dispatch.lock().next_timer(driver.cx.clock.now()).is_some(), "it has a threshold");
    let (mut route, mut scratch) = (host.server.router().batch(), Vec::new());
    let mut turn = || driver.turn(&replica, &Collector::default(), &mut route, &mut scratch, false);
    assert!(matches!(turn().unwrap(), Turn::Sleep(_)));

    let _ = driver.cx.clock.now_after(driver.cx.clock.now().plus(Nanos(5 * hour.0)));

    assert!(matches!(turn().unwrap(), Turn::Sleep(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_waits_while_the_log_is_far_behind_and_resumes_by_itself() {
    let (host, replica, driver) = driver("").await;
    let mut block = BlockBuilder::default();
    block.push(b"S", b"", b"x");
    let block = block.finish(replica.now(host.server.clock()));
    replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
    let collector = Arc::new(Collector::default());
    while !collector.is_full() {
        let report = ConsumerProgress {
            name: driver.name.clone(),
            // Another incarnation, so the report changes nothing.
            incarnation: u64::MAX,
            passed: Vec::new(),
            delivered: Vec::new(),
            through: Seq::NONE,
            waits: Vec::new(),
            dead: Vec::new(),
            settled: Vec::new(),
        };
        collector.report(Some(report), Vec::new(), Urgency::None);
    }
    let mut client = LocalClient::subscribe(host.server.router(), &AccountName::global(), b"waits", 1 << 20);
    let request = MessageRef { reply: b"waits", payload: b"1", ..MessageRef::default() };
    driver.is_running.store(true, Ordering::SeqCst);
    assert!(driver.take(Request::new(RequestKind::Pull, Inbound::one(request))));

    let run = Arc::clone(&driver).run(Arc::clone(&replica), Arc::clone(&collector));
    tasks::spawn("consumer driver", run);
    tokio::time::sleep(SOON).await;
    assert_eq!(client.next(), None);

    let raft_term = replica.group().leadership().borrow().raft_term;
    tasks::spawn("consumer progress", progress::run(collector, raft_term, replica, Arc::clone(&driver.cx)));
    wait_until("the message is delivered", || client.next().is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_is_outdated_if_its_consumer_was_recreated_during_the_build() {
    let (host, replica, driver) = driver("").await;
    let (now, name) = (replica.now(host.server.clock()), driver.name().clone());
    let config = ConsumerConfig { durable_name: "C".into(), ..ConsumerConfig::default() };
    assert!(!driver.is_outdated(&replica));

    replica.commit(&StreamCommand::DeleteConsumer { now, name, incarnation: None }).await.unwrap();
    assert!(driver.is_outdated(&replica));
    replica.commit(&create_consumer(now, driver.name(), config)).await.unwrap();
    assert!(driver.is_outdated(&replica));
}
