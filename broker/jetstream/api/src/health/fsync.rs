//! Streams that acknowledge publishes before the sync: what they may have lost, and where the operator has forbidden that.

use levee_broker_core::meta::MetaMachine;
use levee_broker_core::stream::PossibleLoss;
use levee_config::levee::FsyncPolicy;
use levee_protocol::api::fsync::{self, ALWAYS, BACKGROUND, KEY};
use levee_protocol::command::meta::StreamAssignment;
use levee_replica::stream::LeaderHandle;
use levee_reports::problemz::{Affected, Problem, kinds};

use crate::JetStream;

/// The stream's possible losses of the last day. They are replicated state, so they outlast restarts and leader changes.
pub(super) fn possible_loss(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let now = jetstream.server.clock().now();
    let losses = led.replica.read(|machine, _| machine.recent_losses(now));
    let described: Vec<String> = losses.iter().map(describe).collect();
    (!described.is_empty()).then(|| {
        let cause = format!(
            "acknowledged messages may have been lost before they were synced: {}",
            described.join("; and ")
        );
        kinds::MESSAGES_POSSIBLY_LOST.of(stream.clone(), cause)
    })
}

/// It speaks of acks, because a message that was in flight was sent before the time of the last certain one.
fn describe(loss: &PossibleLoss) -> String {
    let PossibleLoss { at, last_certain, last_certain_at, skipped_to } = loss;
    let time = match last_certain.0 {
        0 => format!("before {at}"),
        _ => format!("between {last_certain_at} and {at}"),
    };
    format!("those with the sequences {} to {skipped_to}, acknowledged {time}", last_certain.next())
}

/// The streams that had the option before a server started with the prohibition.
pub(super) fn add_forbidden(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let policy = jetstream.server.fsync_policy();
    jetstream.nodes.meta().read(|meta| {
        found.extend(forbidden(meta, &policy).map(|stream| {
            let affected = Affected::stream(stream.account.as_str(), stream.config.whole_name());
            let cause =
                format!("it has {KEY}={BACKGROUND} in spite of `levee.require_fsync`; {}", remedy(stream));
            kinds::SETTING_INEFFECTIVE.of(affected, cause)
        }));
    });
}

impl JetStream {
    /// Refuses a reload that forbids the option in an account whose streams have it.
    pub fn check_fsync_policy(&self, new: &FsyncPolicy) -> Result<(), String> {
        let old = self.server.fsync_policy();
        self.nodes.meta().read(|meta| {
            let added = forbidden(meta, new).find(|stream| !old.requires_sync(&stream.account));
            added.map_or(Ok(()), |stream| {
                Err(format!(
                    "levee.require_fsync: stream {} of account {} has {KEY}={BACKGROUND}; first {}",
                    stream.config.whole_name(),
                    stream.account,
                    remedy(stream)
                ))
            })
        })
    }
}

fn forbidden<'a>(
    meta: &'a MetaMachine,
    policy: &'a FsyncPolicy,
) -> impl Iterator<Item = &'a StreamAssignment> {
    meta.all_streams()
        .filter(|stream| policy.requires_sync(&stream.account) && fsync::is_background(&stream.config))
}

fn remedy(stream: &StreamAssignment) -> String {
    format!("run `levee option set {} fsync={ALWAYS}`", stream.config.whole_name())
}
