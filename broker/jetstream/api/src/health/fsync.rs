//! Streams that acknowledge publishes before the sync: what they may have lost, and where the operator has forbidden that.

use levee_broker_core::meta::MetaMachine;
use levee_config::levee::FsyncPolicy;
use levee_protocol::api::fsync::{self, ALWAYS, BACKGROUND, KEY};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::time::Nanos;
use levee_replica::stream::LeaderHandle;
use levee_reports::problemz::{Affected, Problem, kinds};

use crate::JetStream;

/// Nothing can repair a loss, so its problem ends once an operator has had the time to see it.
const LOSS_SHOWN_FOR: Nanos = Nanos::from_secs(24 * 3600);

/// The stream's latest possible loss. It is replicated state, so it outlasts restarts and leader changes.
pub(super) fn possible_loss(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let now = jetstream.server.clock().now();
    let loss = led.replica.read(|machine, _| machine.possible_loss());
    let loss = loss.filter(|loss| now.since(loss.at) < LOSS_SHOWN_FOR)?;
    let certain = match loss.last_certain.0 {
        0 => "no message is certain".to_owned(),
        seq => format!("the last certain sequence is {seq}, stored at {}", loss.last_certain_at),
    };
    let cause = format!(
        "acknowledged messages may have been lost before they were synced: {certain}; the stream came back at {}, and continues \
         after sequence {}",
        loss.at, loss.skipped_to.0
    );
    Some(kinds::MESSAGES_POSSIBLY_LOST.of(stream.clone(), cause))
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
