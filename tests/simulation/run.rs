//! One run: form the clusters, work during faults, converge and check everything; then check again after all servers
//! lose power.

use std::cell::RefCell;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use levee_protocol::api::call;
use levee_protocol::time::Nanos;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connection::Client;
use crate::failover::Application;
use crate::faults::FaultKind;
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::partitions::Partitioned;
use crate::plan::{Feature, Plan};
use crate::streams::StreamKind;
use crate::transactions::Pipeline;
use crate::world::{Loss, PATIENCE, World, eventually, in_time};
use crate::{
    atomic_batches, bit_rot, catch_up, clients, clock, consumer_resets, consumers, copies, counters,
    early_acks, fast_batches, faults, generated, gets, inspection, liveness, maintenance, restores,
    schedules, scripted, subscribers, thresholds,
};

/// How long consumers may take to finish, as long as they make progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The age of the streams and consumers when the faults begin. Leaders are stricter about acks to younger consumers.
const AGE: Nanos = Nanos::from_secs(120);
const ORIGIN: &str = StreamKind::Origin.name();

/// Executes a run, with its files in `directory`. Returns the trace, and either a summary or the first violation.
pub(crate) fn run(seed: u64, plan: Plan, directory: &Path) -> (String, Result<String, String>) {
    clock::set_mode(clock::Mode::Virtual);
    levee_broker_core::invariants::check_any_size();
    let world = World::new(seed, plan, directory);
    world.trace.capture_logs(&world.scheduler);
    if world.plan.has_low_thresholds {
        let trace = Arc::clone(&world.trace);
        thresholds::lower(seed, move |name, factor| {
            trace.note(format_args!("the threshold {name} is {factor} times its least value"));
        });
    }
    // Servers survive the panic of a task, which a run must not.
    let (oracle, print) = (Arc::clone(&world.oracle), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        oracle.violated(panic.to_string());
    }));
    let (running, summary) = (Arc::clone(&world), Arc::new(OnceLock::new()));
    let result = Arc::clone(&summary);
    world.runtime.spawn(async move {
        match stages(&running).await {
            Ok(()) => drop(result.set(running.trace.summary())),
            Err(why) => running.oracle.violated(why),
        }
    });
    world.scheduler.run_until(|| summary.get().is_some() || world.oracle.violation().is_some());
    inspection::describe_groups(&world);
    (world.trace.text(), world.oracle.violation().map_or_else(|| Ok(summary.wait().clone()), Err))
}

async fn stages(world: &Arc<World>) -> Result<(), String> {
    let plan = &world.plan;
    world.trace.note(format_args!("{plan:?}"));
    if plan.topology.is_some() {
        return on_this_thread(Box::pin(generated::run(Arc::clone(world)))).await;
    }
    if plan.has(Feature::Script) {
        return on_this_thread(Box::pin(scripted::run(Arc::clone(world)))).await;
    }
    in_time("the start", bootstrap(world)).await?;
    if plan.has(Feature::Liveness) {
        return liveness::run(world).await;
    }
    if plan.has(Feature::EarlyAcks) {
        return on_this_thread(Box::pin(early_acks::run(Arc::clone(world)))).await;
    }
    if plan.has(Feature::Transactions) {
        return transactions(world).await;
    }
    let (mut working, mut subscribing) = (JoinSet::new(), JoinSet::new());
    let application = plan.has(Feature::Sites).then(|| Application::new(world));
    if let Some(application) = &application {
        in_time("the creation of standbys", application.start(&mut working, &mut subscribing)).await?;
    }
    let mut partitioned = None;
    if plan.has(Feature::Partitions) {
        let started = Partitioned::start(world, &mut working, &mut subscribing);
        partitioned = Some(in_time("the creation of partitions", started).await?);
    }
    start_clients(world, &mut working);
    subscribers::start(world, &mut subscribing);

    faults::inject(world).await;
    world.trace.note(format_args!("everything has healed"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.close();
    in_time("the clients' work", async { Ok(working.join_all().await) }).await?;
    repair(world).await?;
    in_time("resuming consumers", resume(world)).await?;
    drain(world).await?;
    eventually(|| copies::have_caught_up(world)).await?;
    eventually(|| schedules::have_fired(world)).await?;
    if let Some(application) = &application {
        application.inspect().await?;
    }
    if let Some(partitioned) = &partitioned {
        in_time("the restore of a partition", partitioned.restore()).await?;
    }

    drop(subscribing);
    inspection::inspect(world).await?;
    world.oracle.consumers_are_done()?;
    let late_pulls = std::mem::take(&mut *world.late_pulls.lock());
    late_pulls.join_all().await;

    if plan.has(Feature::Balancing) {
        maintenance::balance(world).await?;
    }
    if plan.has(Feature::Recovery) {
        inspection::inspect(world).await?;
        in_time("the recovery", maintenance::recover(world)).await?;
        inspection::inspect(world).await?;
    }

    world.hosts.iter().for_each(|host| world.crash(host, Loss::AllBut(0)));
    world.hosts.iter().for_each(|host| world.start(host));
    // The power cut may have undone the deletion of a corrupt block.
    repair(world).await?;
    if let Some(application) = &application {
        application.inspect().await?;
    }
    if let Some(partitioned) = &partitioned {
        partitioned.inspect().await?;
    }
    inspection::inspect(world).await?;
    if catch_up::is_planned(plan) {
        in_time("the catch-up", catch_up::run(world)).await?;
    }
    Ok(())
}

type Stages = LocalBoxFuture<'static, Result<(), String>>;

thread_local! {
    /// The futures of `levee backup` are not `Send`, so the task refers to them here. All runtimes share this thread.
    static STAGES: RefCell<Option<ManuallyDrop<Stages>>> = const { RefCell::new(None) };
}

fn on_this_thread(stages: Stages) -> impl Future<Output = Result<(), String>> + Send {
    STAGES.set(Some(ManuallyDrop::new(stages)));
    poll_fn(|context| {
        STAGES.with_borrow_mut(|stages| stages.as_mut().expect("it is set").as_mut().poll(context))
    })
}

async fn transactions(world: &Arc<World>) -> Result<(), String> {
    let (mut working, mut subscribing) = (JoinSet::new(), JoinSet::new());
    let started = Pipeline::start(world, &mut working, &mut subscribing);
    let pipeline = in_time("the creation of topics", started).await?;
    faults::inject(world).await;
    world.trace.note(format_args!("everything has healed"));
    world.close();
    in_time("the clients' work", async { Ok(working.join_all().await) }).await?;
    repair(world).await?;
    pipeline.inspect().await?;

    world.hosts.iter().for_each(|host| world.crash(host, Loss::AllBut(0)));
    world.hosts.iter().for_each(|host| world.start(host));
    repair(world).await?;
    pipeline.inspect().await
}

/// Starts empty servers, and creates the streams and consumers.
async fn bootstrap(world: &Arc<World>) -> Result<(), String> {
    for host in &world.hosts {
        host.skew.store(-AGE.0, Ordering::Relaxed);
        world.start(host);
    }
    for site in [Site::East, Site::West] {
        eventually(|| inspection::has_formed(world, site)).await?;
    }
    let client = Client::new(world);
    for which in world.plan.streams().into_iter().filter(|which| *which != StreamKind::Restored) {
        let mut config = world.plan.config(which);
        if which == StreamKind::Dead && world.plan.injected_bug == InjectedBug::LettersAreLost {
            let mut other = config.clone();
            (other.name, config.subjects) = ("ELSEWHERE".to_owned(), Vec::new());
            client.require(&call::stream_create(&other)).await?;
        }
        client.require(&call::stream_create(&config)).await?;
        for consumer in world.plan.all_consumers().filter(|_| which == StreamKind::Origin) {
            client.require(&consumers::creation(ORIGIN, consumer)).await?;
        }
    }
    world.hosts.iter().for_each(|host| host.skew.store(0, Ordering::Relaxed));
    inspection::inspect(world).await
}

fn start_clients(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    let shared = || Arc::clone(world);
    for number in 0..world.plan.publishers {
        tasks.spawn(clients::publisher(shared(), number));
    }
    tasks.spawn(clients::operator(shared()));
    tasks.spawn(clients::reader(shared()));
    if world.plan.has_low_thresholds {
        tasks.spawn(clients::remover(shared()));
    }
    for feature in &world.plan.features {
        for number in 0..2 {
            match feature {
                Feature::Gets => tasks.spawn(gets::publisher(shared(), number)),
                Feature::Counters => tasks.spawn(counters::adder(shared(), number)),
                Feature::AtomicBatches => tasks.spawn(atomic_batches::batcher(shared(), number)),
                Feature::FastBatches => tasks.spawn(fast_batches::publisher(shared(), number)),
                Feature::Schedules => tasks.spawn(schedules::planner(shared(), number)),
                _ => break,
            };
        }
        match feature {
            Feature::Gets => tasks.spawn(gets::reader(shared())),
            Feature::Counters => tasks.spawn(counters::summer(shared())),
            Feature::AtomicBatches => tasks.spawn(atomic_batches::reader(shared())),
            Feature::FastBatches => tasks.spawn(fast_batches::reader(shared())),
            Feature::Restore => tasks.spawn(restores::restorer(shared())),
            Feature::Resets => tasks.spawn(consumer_resets::reset_consumers(shared())),
            _ => continue,
        };
    }
}

/// Waits until no disk is corrupt.
async fn repair(world: &Arc<World>) -> Result<(), String> {
    eventually(|| inspection::has_formed(world, Site::East)).await?;
    if world.plan.has(Feature::Scrub) {
        in_time("the scrub", maintenance::scrub(world)).await?;
    }
    if world.plan.injects(FaultKind::BitRot) {
        eventually(|| world.processes(Site::East).iter().try_for_each(|process| bit_rot::verify(process)))
            .await?;
    }
    Ok(())
}

/// Ensures that every consumer exists and none is paused.
async fn resume(world: &Arc<World>) -> Result<(), String> {
    let client = Client::new(world);
    for config in &world.plan.consumers {
        // The outcome of the last deletion may be unknown. A consumer that was updated refuses this.
        let _ = client.insist(&consumers::creation(ORIGIN, config)).await;
        client.require(&call::consumer_pause(ORIGIN, &config.name, None)).await?;
    }
    Ok(())
}

/// Waits until consumers have delivered and settled everything. This may take long, but must not stall.
async fn drain(world: &World) -> Result<(), String> {
    let began = Instant::now();
    let mut moved = (began, 0);
    let is_drained = |config| {
        world.leading(StreamKind::Origin).is_some_and(|leader| leader.is_drained(&consumers::name(config)))
    };
    while let Some(left) =
        world.plan.all_consumers().find(|config| !is_drained(config)).map(|config| &config.name)
    {
        let last = world.oracle.last_index();
        if began.elapsed() > DRAIN_TIMEOUT {
            return Err(format!("consumer {left} comes to no end after everything healed"));
        } else if last > moved.1 {
            moved = (Instant::now(), last);
        } else if moved.0.elapsed() > PATIENCE {
            return Err(format!("consumer {left} stalls after everything healed"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
