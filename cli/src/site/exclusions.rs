//! The streams that `protect --exclude` leaves out of the commands with `--all`.

use levee_failover::copies::is_same_stream;
use levee_failover::promote::follows;
use levee_failover::{LeftOut, LeftOutKind};
use levee_protocol::api::site::protection::Exclusions;
use levee_protocol::api::site::records::{RecordKind, UnreadableRecord};

use crate::site::api::Snapshot;
use crate::site::protect::has_rule;

/// The reason in such a stream's row.
pub(super) const DETAIL: &str = "it is excluded from protection";

/// The exclusions of a site's rule for the streams of `origin`.
pub(super) fn of_rule(standby: &Snapshot, origin: &str) -> Result<Exclusions, UnreadableRecord> {
    standby.protection.require_readable(&RecordKind::Exclusions, origin)?;
    Ok(standby.protection.excluded.get(origin).cloned().unwrap_or_default())
}

/// Those, or else the ones of the rule that a failover reverses.
pub(super) fn of_failover(here: &Snapshot, there: &Snapshot) -> Result<Exclusions, UnreadableRecord> {
    if has_rule(here, there.name()) { of_rule(here, there.name()) } else { of_rule(there, here.name()) }
}

/// Whether a stream is left out. One that has a copy in both sites fails over like any other.
pub(super) fn leaves_out(patterns: &Exclusions, here: &Snapshot, there: &Snapshot, name: &str) -> bool {
    // Copies of a partitioned stream may differ in their partitions.
    let mut local = here.streams.get(name).into_iter().chain(here.partitions(there.whole_name(name)));
    patterns.contains(name)
        && !local.any(|local| {
            follows(local, there.name())
                || !local.error.is_empty()
                || there.streams.get(&local.stream).is_some_and(|other| is_same_stream(local, other))
        })
}

/// The entry in a plan for a stream that is left out.
pub(super) fn skipped(name: &str) -> LeftOut {
    LeftOut { stream: name.to_owned(), kind: LeftOutKind::Skipped, detail: DETAIL.to_owned() }
}

/// Keeps what is wrong with such streams, such as a namesake here, from failing a command.
pub(super) fn excuse(patterns: &Exclusions, here: &Snapshot, there: &Snapshot, left_out: &mut [LeftOut]) {
    for one in left_out.iter_mut().filter(|one| leaves_out(patterns, here, there, &one.stream)) {
        *one = skipped(&one.stream);
    }
}

/// The end of a sentence about a rule.
pub(super) fn clause(patterns: &Exclusions) -> String {
    if patterns.0.is_empty() { String::new() } else { format!(", except {}", patterns.0.join(", ")) }
}
