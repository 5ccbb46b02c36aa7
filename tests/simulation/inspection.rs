//! The checks of a cluster at rest: one leader per stream, and identical replicas that match the model.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::Seq;

use crate::host::Site;
use crate::model::Message;
use crate::oracle::{rows, totals};
use crate::streams::{Stream, StreamKind};
use crate::world::{World, eventually};
use crate::{atomic_batches, copies, counters, fast_batches, restores};

/// Whether exactly the site's servers are its members, and all have caught up with meta.
pub(crate) fn has_formed(world: &World, site: Site) -> Result<(), String> {
    let hosts = || world.hosts.iter().filter(|host| host.site == site);
    let nodes: BTreeSet<_> = hosts().map(|host| host.node()).collect();
    for host in hosts() {
        let process = host.process().ok_or_else(|| format!("{host} does not run"))?;
        let meta = process.jetstream.nodes.meta();
        let members: BTreeSet<_> = meta.read(|meta| meta.nodes().map(|node| node.id).collect());
        let is_connected = process.jetstream.nodes.peers().peers().len() + 1 == nodes.len();
        if members != nodes || !*meta.caught_up().borrow() || !process.is_ready() || !is_connected {
            return Err(format!("{host} has not caught up with its cluster; it knows {members:?}"));
        }
    }
    Ok(())
}

/// The replicas of a stream, if they are the assigned ones, follow one leader, and can read all that it has applied.
pub(crate) fn converged(world: &World, site: Site, name: &str) -> Result<Vec<Stream>, String> {
    let replicas = world.replicas(site, name);
    let leader =
        replicas.iter().find(|stream| stream.leads()).ok_or_else(|| format!("{name} has no leader"))?;
    let (assignment, group) = (leader.replica.assignment(), leader.replica.group());
    let nodes: BTreeSet<_> = replicas.iter().map(|stream| stream.process.host.node()).collect();
    if nodes.len() != world.plan.servers(site).min(3)
        || assignment.moving.is_some()
        || !group.consists_of(&nodes)
    {
        return Err(format!("{name} is on {nodes:?}, and assigned to {:?}", assignment.replicas));
    }
    for stream in &replicas {
        let other = stream.replica.group();
        if other.applied_next() != group.applied_next()
            || other.leadership().borrow().leader != Some(leader.process.host.node())
        {
            return Err(format!("{stream} does not follow its leader"));
        }
    }
    // All replicas fetch at once.
    let fetched: Vec<_> = replicas.iter().map(Stream::fetch_tiered).collect();
    fetched.iter().try_for_each(Clone::clone)?;
    Ok(replicas)
}

/// Waits until every stream has committed another entry and converged, and checks all replicas.
pub(crate) async fn inspect(world: &World) -> Result<(), String> {
    let before: BTreeMap<_, _> =
        world.oracles.iter().map(|(which, oracle)| (*which, oracle.last_index())).collect();
    let streams = eventually(|| {
        has_formed(world, Site::East)?;
        let is_restored = world.restore.is_acknowledged()
            || !world.replicas(Site::East, StreamKind::Restored.name()).is_empty();
        let streams = before.iter().filter(|(which, _)| **which != StreamKind::Restored || is_restored);
        let mut all = Vec::new();
        for (which, before) in streams {
            all.push(advanced(world, *which, *before).map(|replicas| (*which, replicas)));
        }
        all.into_iter().collect::<Result<Vec<_>, _>>()
    });
    for (which, replicas) in streams.await? {
        let state = |stream: &Stream| stream.replica.read(|machine, _| rows(machine));
        for stream in &replicas {
            if state(stream) != state(&replicas[0]) {
                return Err(format!("{stream} holds another state than {}", replicas[0]));
            }
            inspect_replica(world, which, stream).map_err(|problem| format!("{stream}: {problem}"))?;
        }
    }
    Ok(())
}

fn advanced(world: &World, which: StreamKind, before: u64) -> Result<Vec<Stream>, String> {
    let (replicas, oracle) = (converged(world, Site::East, which.name())?, &world.oracles[&which]);
    let (last, replica) = (oracle.last_index(), &replicas[0].replica);
    if oracle.follows(replica.group_id()) && (last == before || replica.group().applied_next() <= last) {
        replicas.iter().filter(|stream| stream.leads()).for_each(Stream::tick);
        return Err(format!("{} commits nothing", which.name()));
    }
    if replica.read(|machine, _| machine.is_sweeping() || machine.is_shrinking()) {
        return Err(format!("{} does not end its removals", which.name()));
    }
    Ok(replicas)
}

fn inspect_replica(world: &World, which: StreamKind, stream: &Stream) -> Result<(), String> {
    if !which.is_copy() {
        let (model, own) = (world.oracles[&which].model(), stream.replica.read(|machine, _| totals(machine)));
        if own != model.totals() {
            return Err(format!("it has {own:?}, and must have {:?}", model.totals()));
        }
        inspect_messages(stream, model.live())?;
    }
    match which {
        StreamKind::Mirror | StreamKind::Sourced => copies::inspect(world, which, stream),
        StreamKind::Restored => restores::inspect(world, stream),
        StreamKind::Counters => counters::inspect(world, stream),
        StreamKind::Batches => {
            atomic_batches::inspect(stream).and_then(|()| fast_batches::inspect(world, stream))
        }
        StreamKind::Origin | StreamKind::Dead | StreamKind::Schedules | StreamKind::Served => Ok(()),
    }
}

fn inspect_messages(stream: &Stream, live: &BTreeMap<u64, Message>) -> Result<(), String> {
    for (seq, message) in live {
        let record = stream.replica.read(|_, view| view.record(Seq(*seq)));
        let record = record.map_err(|error| format!("message {seq} does not read: {error}"))?;
        let record = record.ok_or_else(|| format!("message {seq} is not there: {message:?}"))?;
        if !message.is_stored_as(&record) {
            return Err(format!("message {seq} reads as {record:?}, and must be {message:?}"));
        }
    }
    let scanned = stream.messages()?;
    if !scanned.keys().map(|seq| &seq.0).eq(live.keys()) {
        return Err(format!("a scan visits {} live messages of {}", scanned.len(), live.len()));
    }
    Ok(())
}

/// Adds the state of every Raft group to the trace.
pub(crate) fn describe_groups(world: &World) {
    for process in world.hosts.iter().filter_map(|host| host.process()) {
        let _runtime = process.executor.handle.enter();
        let meta = process.jetstream.nodes.meta().group().map(|group| ("meta".to_owned(), group.clone()));
        let streams = process
            .jetstream
            .host
            .replicas()
            .all()
            .into_iter()
            .map(|replica| (replica.assignment().config.name.clone(), replica.group().clone()));
        for (name, group) in meta.into_iter().chain(streams) {
            world.trace.note(format_args!(
                "{name} on {}: {:?} {:?}",
                process.host,
                *group.leadership().borrow(),
                group.status()
            ));
        }
    }
}
