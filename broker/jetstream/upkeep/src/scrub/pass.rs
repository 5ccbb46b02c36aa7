//! One pass: the database's files first, then each group in turn, whose data is verified and then compared with the other
//! replicas.

use std::time::Duration;

use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;
use levee_replica::stream::StreamHost;
use levee_runtime::blocking::run_blocking;
use levee_runtime::metric_names::{SCRUB_BYTES, SCRUB_CORRUPT_FILES};
use levee_storage::{Error, VerifyPosition};
use metrics::counter;
use tokio::time::Instant;

use super::progress::{Part, Progress};
use super::{STEP_BYTES, compare, control, objects, reporter};
use crate::scrub::Scrubber;

/// How often the position is saved. Each save is an fsync.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long a pass waits for the first attempt to repair a group, so that it can be compared afterwards.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A group to check, and the estimates of that work.
struct Planned {
    group: GroupId,
    verify_bytes: u64,
    compare_bytes: u64,
}

pub(super) async fn run(scrubber: &Scrubber, progress: &Progress, resume_at: Option<GroupId>) {
    // Until then the meta state may lack streams, and the replicas are not open. Without a quorum the pass goes ahead.
    let _ =
        tokio::time::timeout(REPAIR_TIMEOUT, scrubber.host.nodes.meta().caught_up().wait_for(|is| *is)).await;
    scrubber.problems.forget_resolved();
    let plan = plan(&scrubber.host, progress, resume_at.unwrap_or(GroupId::META));
    let total: u64 = plan.iter().map(|planned| planned.verify_bytes + planned.compare_bytes).sum();
    progress.update(|report| report.work_total = total);
    if progress.only.is_none()
        && resume_at.is_none()
        && let Err(error) = verify_files(scrubber, progress).await
    {
        progress.skip(format!("the database's files were not verified: {error}"));
    }
    let mut saved_at = Instant::now();
    for planned in plan {
        if progress.only.is_none() && saved_at.elapsed() >= SAVE_INTERVAL {
            scrubber.schedule.reached(scrubber.host.server.storage(), planned.group);
            saved_at = Instant::now();
        }
        check_group(scrubber, progress, &planned).await;
    }
    reporter::refresh(scrubber);
}

/// The meta group and the streams that are assigned to this server, in the order of their groups.
fn plan(host: &StreamHost, progress: &Progress, from: GroupId) -> Vec<Planned> {
    let (only, scope) = (progress.only, progress.report().scope);
    let is_selected = |group: GroupId| group >= from && only.is_none_or(|only| only == group);
    let mut plan: Vec<Planned> = host.nodes.meta().read(|machine| {
        let held = machine.all_streams().filter(|stream| {
            (is_selected(stream.group) || (only.is_some() && control::is_in_scope(stream, &scope)))
                && (stream.replicas.contains(&host.nodes.node()) || host.replica(stream.group).is_some())
        });
        let planned = |stream: &StreamAssignment| {
            let bytes = host.replica(stream.group).map_or(0, |replica| replica.bytes());
            let compare_bytes = if compare::is_coordinator(&host.server, stream) { bytes } else { 0 };
            Planned { group: stream.group, verify_bytes: bytes, compare_bytes }
        };
        held.map(planned).collect()
    });
    if is_selected(GroupId::META) {
        plan.push(Planned { group: GroupId::META, verify_bytes: 0, compare_bytes: 0 });
    }
    plan.sort_by_key(|planned| planned.group);
    plan
}

async fn verify_files(scrubber: &Scrubber, progress: &Progress) -> Result<(), Error> {
    let mut files = scrubber.host.server.storage().scrub_files();
    let mut part = None;
    loop {
        let step = run_blocking(|| files.step(STEP_BYTES))?;
        let current = part.get_or_insert_with(|| {
            progress.update(|report| report.work_total += step.bytes_total);
            progress.part(step.bytes_total)
        });
        for file in step.repaired {
            counter!(SCRUB_CORRUPT_FILES).increment(1);
            scrubber.problems.record_file(file);
        }
        account(scrubber, progress, current, step.bytes).await;
        if step.is_done {
            part.into_iter().for_each(Part::finish);
            return Ok(());
        }
    }
}

async fn check_group(scrubber: &Scrubber, progress: &Progress, planned: &Planned) {
    let group = planned.group;
    let assignment = || scrubber.host.nodes.meta().read(|machine| machine.stream_of_group(group).cloned());
    let mut part = progress.part(planned.verify_bytes);
    match verify_group(scrubber, progress, &mut part, group).await {
        Ok(()) => progress.update(|report| report.replicas_verified += u64::from(group != GroupId::META)),
        Err(Error::Lost(_)) => scrubber.problems.record_loss(group),
        Err(error) => match assignment() {
            Some(stream) => progress.skip(format!("{} was not verified: {error}", name(&stream))),
            None if group == GroupId::META => {
                progress.skip(format!("the meta group was not verified: {error}"))
            }
            // The stream was deleted.
            None => {}
        },
    }
    part.finish();
    let mut part = progress.part(planned.compare_bytes);
    if let Some(stream) = assignment() {
        compare::run(scrubber, progress, &mut part, &stream).await;
    }
    part.finish();
    if let Some(replica) = scrubber.host.replica(group) {
        objects::run(scrubber, scrubber.host.tier_ownership(), progress, &replica).await;
    }
}

/// Storage records what it finds, which starts the repair.
async fn verify_group(
    scrubber: &Scrubber,
    progress: &Progress,
    part: &mut Part<'_>,
    group: GroupId,
) -> Result<(), Error> {
    let storage = scrubber.host.server.storage();
    if run_blocking(|| scrubber.host.server.groups().is_lost(group)).unwrap_or(false) {
        return Err(Error::Lost(group));
    }
    let mut next = Some(VerifyPosition::default());
    while let Some(from) = next {
        let step = run_blocking(|| storage.verify(group, from, STEP_BYTES))?;
        account(scrubber, progress, part, step.bytes).await;
        next = step.next;
    }
    let began = Instant::now();
    while reporter::is_first_repair_pending(storage, group) && began.elapsed() < REPAIR_TIMEOUT {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
    }
    if storage.is_corrupt(group) {
        scrubber.problems.record_findings(group);
    }
    Ok(())
}

async fn account(scrubber: &Scrubber, progress: &Progress, part: &mut Part<'_>, bytes: u64) {
    part.advance(bytes);
    progress.update(|report| report.bytes_verified += bytes);
    counter!(SCRUB_BYTES).increment(bytes);
    scrubber.pace(bytes).await;
}

/// A stream as reports and log lines name it.
pub(super) fn name(stream: &StreamAssignment) -> String {
    format!("stream '{} > {}'", stream.account, stream.config.name)
}
