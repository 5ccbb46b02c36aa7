//! Options that protected data, and are still missing after a request dropped them.

use std::collections::BTreeMap;

use levee_protocol::api::kept_options::{Metadata, keeps, options_of};
use levee_reports::problemz::{Affected, Problem, kinds};
use levee_runtime::clock;

use crate::JetStream;
use crate::options::{Dropped, Owner};

/// A cause is cut off at 500 characters, and half a command would set a wrong value.
const CAUSE_CHARS_MAX: usize = 450;

pub(super) fn add(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let mut causes = BTreeMap::<Affected, Vec<String>>::new();
    for mut dropped in jetstream.dropped_options.recent(clock::monotonic()) {
        let Some((stream, options)) = current(jetstream, &dropped.owner) else { continue };
        dropped.options.retain(|key, _| !options.contains_key(key));
        // Kept options show that an operator has decided on them since.
        if !keeps(&options) && !dropped.protections().is_empty() {
            causes.entry(stream).or_default().push(cause(&dropped));
        }
    }
    // A stream has one problem of each kind.
    found.extend(causes.into_iter().map(|(stream, causes)| match causes.len() {
        1 => kinds::OPTION_DROPPED.of(stream, &causes[0]),
        count => kinds::OPTION_DROPPED.of(stream, format!("{} (the first of {count} cases)", causes[0])),
    }));
}

/// `None` if the owner is deleted, or now has its options from another site.
fn current(jetstream: &JetStream, owner: &Owner) -> Option<(Affected, Metadata)> {
    let (stream, options) = jetstream.nodes.meta().read(|meta| {
        let stream =
            meta.stream_of_group(owner.group).filter(|stream| stream.config.standby_of().is_none())?;
        let affected = Affected::stream(stream.account.as_str(), stream.config.whole_name());
        Some((affected, options_of(&stream.config.metadata)))
    })?;
    let Some((name, created)) = &owner.consumer else { return Some((stream, options)) };
    let options = jetstream.host.replica(owner.group)?.read(|machine, _| {
        let ledger = machine.consumer(name).filter(|ledger| ledger.created() == *created)?;
        Some(options_of(&ledger.config().metadata))
    })?;
    Some((stream, options))
}

fn cause(dropped: &Dropped) -> String {
    let of =
        dropped.owner.consumer.as_ref().map(|(name, _)| format!(" of consumer {name}")).unwrap_or_default();
    let what = format!("an update by {} dropped {}{of}", dropped.client, dropped.protections().join(", "));
    let cause = format!("{what}; to undo that, run `{}`", dropped.command());
    if cause.chars().count() <= CAUSE_CHARS_MAX {
        cause
    } else {
        format!("{what}; the log has the command that undoes that")
    }
}
