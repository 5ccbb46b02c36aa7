//! One run: bootstrap the groups, work during faults, heal, converge and check everything; then check again
//! after all nodes lose power.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::rows::StateRow;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use levee_raft::Group;

use crate::atomic_batches;
use crate::bit_rot;
use crate::clients;
use crate::consumer_resets;
use crate::consumers;
use crate::counters;
use crate::end_to_end;
use crate::fast_batches;
use crate::faults;
use crate::mirrors;
use crate::oracle::totals;
use crate::plan::Plan;
use crate::restores;
use crate::schedules;
use crate::streams::{Stream, StreamKind};
use crate::subscribers;
use crate::world::{Loss, Process, World};

/// How long the cluster may take to converge after the faults end.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long consumers may take to finish, as long as they make progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1200);

/// The age of the streams and consumers when a run begins. Leaders are stricter about acks to younger
/// consumers.
const AGE: Nanos = Nanos::from_secs(120);

/// Executes a run. Returns the trace, and either a summary or the first violation.
pub(crate) fn run(seed: u64, plan: Plan) -> (String, Result<String, String>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O starts");
    let traced = runtime.block_on(async {
        let world = World::new(seed, plan);
        let outcome = stages(&world).await;
        let outcome = world.oracle.violation().map_or(outcome, Err);
        match &outcome {
            Ok(summary) => world.trace.note(format_args!("kept: {summary}")),
            Err(why) => world.trace.note(format_args!("broken: {why}")),
        }
        (world.trace.text(), outcome)
    });
    // Tasks left over from the simulated processes no longer matter.
    runtime.shutdown_timeout(Duration::from_secs(1));
    traced
}

async fn stages(world: &Arc<World>) -> Result<String, String> {
    world.trace.note(format_args!("{:?}", world.plan));
    bootstrap(world).await?;

    let mut working = tokio::task::JoinSet::new();
    for number in 0..world.plan.publishers {
        working.spawn(clients::publisher(Arc::clone(world), number));
    }
    if world.plan.restores {
        working.spawn(restores::restorer(Arc::clone(world)));
    }
    if world.plan.serves {
        for number in 0..2 {
            working.spawn(end_to_end::publisher(Arc::clone(world), number));
            working.spawn(end_to_end::reader(Arc::clone(world), number));
        }
    }
    working.spawn(clients::operator(Arc::clone(world)));
    if world.plan.begins_again {
        working.spawn(consumer_resets::reset_consumers(Arc::clone(world)));
    }
    working.spawn(clients::reader(Arc::clone(world)));
    working.spawn(clients::reader(Arc::clone(world)));
    for which in &world.plan.further {
        for number in 0..2 {
            match which {
                StreamKind::Counters => working.spawn(counters::adder(Arc::clone(world), number)),
                StreamKind::Batches => working.spawn(atomic_batches::batcher(Arc::clone(world), number)),
                StreamKind::Schedules => working.spawn(schedules::planner(Arc::clone(world), number)),
                StreamKind::Origin
                | StreamKind::Dead
                | StreamKind::Mirror
                | StreamKind::Sourced
                | StreamKind::Restored => continue,
            };
        }
        match which {
            StreamKind::Counters => drop(working.spawn(counters::summer(Arc::clone(world)))),
            StreamKind::Batches => {
                working.spawn(atomic_batches::reader(Arc::clone(world)));
                for number in 0..3 {
                    working.spawn(fast_batches::publisher(Arc::clone(world), number));
                }
                working.spawn(fast_batches::reader(Arc::clone(world)));
            }
            _ => {}
        }
    }
    let mut subscribing = tokio::task::JoinSet::new();
    for config in &world.plan.consumers {
        let clients = if config.is_push() { 1 } else { world.plan.subscribers };
        for number in 0..clients {
            subscribing.spawn(subscribers::subscriber(Arc::clone(world), config.clone(), number));
        }
    }
    faults::inject(Arc::clone(world)).await;

    world.heal().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    world.close();
    let finish = async {
        while let Some(ended) = working.join_next().await {
            ended.map_err(|panicked| format!("a client panicked: {panicked}"))?;
        }
        Ok::<_, String>(())
    };
    match tokio::time::timeout(CONVERGE_TIMEOUT, finish).await {
        Ok(finished) => finished?,
        Err(_) => {
            return Err(format!(
                "clients still wait {CONVERGE_TIMEOUT:?} after everything healed: {}",
                describe_nodes(world)
            ));
        }
    }
    repair(world).await?;
    resume(world).await?;
    drain(world).await?;
    catch_up(world).await?;
    fire(world).await?;
    world.end();
    while subscribing.join_next().await.is_some() {}
    converge(world).await?;
    inspect(world)?;
    world.oracle.consumers_are_done()?;

    for host in &world.hosts {
        world.crash(host, Loss::AllBut(0)).await;
    }
    for host in &world.hosts {
        world.start(host).await;
    }
    // The power cut may have undone the deletion of a corrupt block.
    repair(world).await?;
    converge(world).await?;
    inspect(world)?;
    for host in &world.hosts {
        world.crash(host, Loss::AllBut(0)).await;
    }
    let summary = world.oracle.summary(world.trace.elapsed());
    Ok(if world.plan.bit_rot { format!("{summary}, {}", world.bit_rot.summary()) } else { summary })
}

/// Waits until no disk is corrupt.
async fn repair(world: &World) -> Result<(), String> {
    if !world.plan.bit_rot {
        return Ok(());
    }
    bit_rot::wait_for_repairs(world).await.map_err(|problem| format!("{problem}; {}", describe_nodes(world)))
}

/// Creates the streams and consumers, and waits until every node has them.
async fn bootstrap(world: &Arc<World>) -> Result<(), String> {
    for host in &world.hosts {
        world.start(host).await;
    }
    let created = world.created();
    let work = async {
        for which in world.plan.streams() {
            let config = world.plan.config(which);
            clients::propose_until_committed(world, which, |now| StreamCommand::Configure {
                now: now.plus(Nanos(-AGE.0)),
                created,
                revision: 1,
                config: Box::new(config.clone()),
            })
            .await;
        }
        for config in world.plan.all_consumers() {
            let long_ago = |now: Timestamp| now.plus(Nanos(-AGE.0));
            clients::propose_until_committed(world, StreamKind::Origin, |now| {
                consumers::creation(config, long_ago(now))
            })
            .await;
        }
        if world.plan.serves {
            end_to_end::bootstrap(world).await;
        }
    };
    if tokio::time::timeout(CONVERGE_TIMEOUT, work).await.is_err() {
        return Err(format!("the group did not begin: {}", describe_nodes(world)));
    }
    converge(world).await
}

/// Ensures that every consumer exists and none is paused.
async fn resume(world: &Arc<World>) -> Result<(), String> {
    let work = async {
        for config in &world.plan.consumers {
            // The outcome of the last deletion may be unknown.
            clients::propose_until_committed(world, StreamKind::Origin, |now| {
                consumers::creation(config, now)
            })
            .await;
            clients::propose_until_committed(world, StreamKind::Origin, |now| {
                consumers::pause(config, None, now)
            })
            .await;
        }
    };
    let resumed = tokio::time::timeout(CONVERGE_TIMEOUT, work).await;
    resumed.map_err(|_| {
        format!("consumers could not be resumed after everything healed: {}", describe_nodes(world))
    })
}

/// Waits until consumers have delivered and settled everything. This may take long, but must not stall.
async fn drain(world: &Arc<World>) -> Result<(), String> {
    let began = tokio::time::Instant::now();
    let mut moved = (began, 0);
    loop {
        let done = world.leading(StreamKind::Origin).and_then(|(_, process)| {
            let leader = process.stream(StreamKind::Origin).replica.leader()?;
            let left = |config| !leader.is_drained(&consumers::name(config));
            Some(world.plan.all_consumers().filter(|config| left(config)).map(|it| it.name.clone()).collect())
        });
        let left: Vec<String> = match done {
            Some(left) if Vec::is_empty(&left) => return Ok(()),
            Some(left) => left,
            None => Vec::new(),
        };
        if let Some(violation) = world.oracle.violation() {
            return Err(violation);
        }
        let last = world.oracle.last_index();
        if began.elapsed() > DRAIN_TIMEOUT {
            return Err(format!(
                "consumers {left:?} come to no end after everything healed: {}",
                describe_nodes(world)
            ));
        } else if last > moved.1 {
            moved = (tokio::time::Instant::now(), last);
        } else if moved.0.elapsed() > CONVERGE_TIMEOUT {
            return Err(format!(
                "consumers {left:?} stall after everything healed: {}",
                describe_nodes(world)
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until all copies have caught up with their origins.
async fn catch_up(world: &Arc<World>) -> Result<(), String> {
    for which in world.plan.streams().into_iter().filter(|which| which.is_copy()) {
        let at_the_end = || mirrors::has_caught_up(world, which).then_some(());
        if world.until(CONVERGE_TIMEOUT, at_the_end).await.is_none() {
            let stalls = || format!("{} lags behind its origins: {}", which.name(), describe_nodes(world));
            return Err(world.oracle.violation().unwrap_or_else(stalls));
        }
    }
    Ok(())
}

/// Waits until nothing is scheduled any more.
async fn fire(world: &Arc<World>) -> Result<(), String> {
    for oracle in world.plan.further.iter().map(|which| &world.oracles[which]) {
        let is_done = || oracle.model().nothing_is_scheduled().then_some(());
        if world.until(CONVERGE_TIMEOUT, is_done).await.is_none() {
            let stalls = || format!("nothing comes of what is scheduled: {}", describe_nodes(world));
            return Err(world.oracle.violation().unwrap_or_else(stalls));
        }
    }
    Ok(())
}

/// Waits until one node leads each stream, all agree, and all have applied everything.
async fn converge(world: &Arc<World>) -> Result<(), String> {
    loop {
        for which in world.plan.streams() {
            converge_stream(world, which).await?;
        }
        if world.plan.serves {
            converge_end_to_end(world).await?;
        }
        // Schedules of one stream may have fired while another converged.
        if world.plan.streams().into_iter().all(|which| has_converged(world, which)) {
            return Ok(());
        }
    }
}

async fn converge_end_to_end(world: &World) -> Result<(), String> {
    let converged = || end_to_end::has_converged(world).then_some(());
    if tokio::time::timeout(CONVERGE_TIMEOUT, end_to_end::nudge(world)).await.is_ok()
        && world.until(CONVERGE_TIMEOUT, converged).await.is_some()
    {
        return Ok(());
    }
    let restless = || format!("what the product serves finds no rest: {}", describe_nodes(world));
    Err(world.oracle.violation().unwrap_or_else(restless))
}

async fn converge_stream(world: &Arc<World>, which: StreamKind) -> Result<(), String> {
    // Followers learn that an entry is committed only when another follows it.
    let nudge = clients::propose_until_committed(world, which, |now| StreamCommand::Tick { now });
    if tokio::time::timeout(CONVERGE_TIMEOUT, nudge).await.is_err() {
        return Err(format!(
            "nothing is committed {CONVERGE_TIMEOUT:?} after everything healed: {}",
            describe_nodes(world)
        ));
    }
    match world.until(CONVERGE_TIMEOUT, || has_converged(world, which).then_some(())).await {
        Some(()) => Ok(()),
        None => Err(world
            .oracle
            .violation()
            .unwrap_or_else(|| format!("{} finds no rest: {}", which.name(), describe_nodes(world)))),
    }
}

/// Whether the stream has one leader, and all replicas have applied its entries.
fn has_converged(world: &World, which: StreamKind) -> bool {
    let oracle = &world.oracles[&which];
    let running = world.processes();
    let leading: Vec<_> = running.iter().filter(|(_, it)| it.leads(which)).collect();
    let [(leader, process)] = leading.as_slice() else { return false };
    let next = process.stream(which).group.applied_next();
    let (_, acknowledged) = oracle.acknowledged();
    let agree = |other: &Process| {
        let group = &other.stream(which).group;
        group.applied_next() == next && group.leadership().borrow().leader == Some(leader.id)
    };
    let is_enough = next > acknowledged && next > oracle.last_index();
    is_enough && running.len() == world.hosts.len() && running.iter().all(|(_, it)| agree(it))
}

/// Checks that every replica matches the model, and that replicas are equal byte for byte.
fn inspect(world: &World) -> Result<(), String> {
    for which in world.plan.streams() {
        inspect_stream(world, which).map_err(|problem| format!("stream {}: {problem}", which.name()))?;
    }
    if world.plan.serves {
        end_to_end::inspect(world).map_err(|problem| format!("what the product serves: {problem}"))?;
    }
    Ok(())
}

fn inspect_stream(world: &World, which: StreamKind) -> Result<(), String> {
    let model = world.oracles[&which].model();
    let mut rows: Option<Vec<StateRow>> = None;
    for (host, process) in world.processes() {
        let of = host.id;
        let stream = process.stream(which);
        let (state, own) = stream.replica.read(|machine, _| (machine.all_rows(), totals(machine)));
        if !which.is_copy() && own != model.totals() {
            return Err(format!("{of} has {own:?}, and must have {:?}", model.totals()));
        }
        match &rows {
            None => rows = Some(state),
            Some(others) if *others != state => return Err(format!("{of} holds another state than node 1")),
            Some(_) => {}
        }
        let inspected = match which {
            StreamKind::Origin
            | StreamKind::Dead
            | StreamKind::Counters
            | StreamKind::Batches
            | StreamKind::Schedules => inspect_messages(stream, model.live()),
            StreamKind::Mirror | StreamKind::Sourced => mirrors::inspect(world, stream),
            StreamKind::Restored => restores::inspect(world, stream),
        };
        let inspected = inspected.and_then(|()| match which {
            StreamKind::Counters => counters::inspect(world, stream),
            StreamKind::Batches => {
                atomic_batches::inspect(stream).and_then(|()| fast_batches::inspect(world, stream))
            }
            _ => Ok(()),
        });
        inspected.map_err(|problem| format!("{of}: {problem}"))?;
    }
    Ok(())
}

fn inspect_messages(stream: &Stream, live: &BTreeMap<u64, crate::model::Message>) -> Result<(), String> {
    let messages = stream.replica.messages().map_err(|error| error.to_string())?;
    for (seq, message) in live {
        let record = match messages.record(Seq(*seq)) {
            Ok(Some(record)) => record,
            Ok(None) => {
                return Err(format!("message {seq} is not there: {}", clients::shown(&message.payload)));
            }
            Err(error) => return Err(format!("message {seq} does not read: {error}")),
        };
        if (&record.subject, &record.header, &record.payload)
            != (&message.subject, &message.header, &message.payload)
            || record.timestamp != message.at
        {
            return Err(format!("message {seq} reads as {record:?}, and must be {message:?}"));
        }
    }
    let mut scanned = Vec::new();
    let is_live = |seq| stream.replica.read(|machine, _| machine.is_live(seq));
    messages
        .scan(Seq(1), &mut |seq, _| {
            if is_live(seq) {
                scanned.push(seq.0);
            }
            ControlFlow::Continue(())
        })
        .map_err(|error| format!("scanning failed: {error}"))?;
    if !scanned.iter().eq(live.keys()) {
        return Err(format!("a scan visits {} live messages of {}", scanned.len(), live.len()));
    }
    Ok(())
}

/// Describes every node's state, for a failure message.
fn describe_nodes(world: &World) -> String {
    let one = |host: &Arc<crate::world::Host>| {
        let Some(process) = host.started() else { return format!("{} does not run", host.id) };
        let own = process.streams().map(|stream| (stream.which.name(), stream.group.clone()));
        let served = process.jetstream().into_iter().flat_map(|node| end_to_end::groups(node));
        let groups = own.chain(served).map(|(name, group)| describe_group(&process, name, &group));
        format!("{}: {}", host.id, groups.collect::<Vec<_>>().join(", "))
    };
    world.hosts.iter().map(one).collect::<Vec<_>>().join("; ")
}

fn describe_group(process: &Process, name: &str, group: &Group) -> String {
    let status = group.status();
    format!(
        "{name} {:?} term {} last {:?} committed {:?} applied {:?} purged {:?} stopped {:?} store {:?}",
        group.leadership().borrow(),
        status.raft_term,
        status.last_index,
        status.committed,
        status.applied,
        status.purged,
        status.stopped,
        process.storage.failed()
    )
}
