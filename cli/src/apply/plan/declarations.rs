//! Lets the server try a dry run's requests, because only it knows its limits, tags, links and tier.

use levee_client::{Client, Error};
use levee_protocol::api::dry_run::{Declaration, DryRun};
use levee_protocol::api::{ConsumerConfig, StreamConfig, call};
use serde_json::{Value, json};

use super::survey::or_warn;
use crate::apply::jetstream::name_removals;
use crate::table::printable;

/// The requests that a real run would make.
#[derive(Default)]
pub(super) struct Declarations {
    /// The index of the target that is being planned.
    pub(super) target: usize,
    request: DryRun,
    causes: Vec<Cause>,
    frees_space: bool,
    changes_origins: bool,
}

struct Cause {
    target: usize,
    /// The server compares reservations and origins with the present streams, so an earlier change may avert its refusal.
    depends_on_earlier: bool,
}

impl Declarations {
    pub(super) fn add_stream(&mut self, request: &Value, old: Option<&StreamConfig>, new: &StreamConfig) {
        let depends_on_earlier = (self.frees_space && new.max_bytes > 0)
            || (self.changes_origins && (new.origins().next().is_some() || new.is_partitioned()));
        let mut config = request.clone();
        if let Some(old) = old {
            name_removals(&mut config, &json!(old));
            self.frees_space |= new.reserved_local_bytes() < old.reserved_local_bytes()
                || new.replica_count() < old.replica_count();
            self.changes_origins |= !old.origins().eq(new.origins()) || old.max_msg_size != new.max_msg_size;
        } else {
            // Only an update can seal a stream.
            config["sealed"] = false.into();
        }
        self.request.declare.push(Declaration { stream: new.name.clone(), is_consumer: false, config });
        self.causes.push(Cause { target: self.target, depends_on_earlier });
    }

    pub(super) fn add_consumer(&mut self, stream: &str, config: &ConsumerConfig) {
        self.request.declare.push(Declaration {
            stream: stream.to_owned(),
            is_consumer: true,
            config: json!(config),
        });
        self.causes.push(Cause { target: self.target, depends_on_earlier: false });
    }

    /// The index of the first target that the server would refuse, and why.
    pub(super) async fn refusal(&self, client: &Client) -> Option<(usize, anyhow::Error)> {
        if self.causes.is_empty() {
            return None;
        }
        let outcome = client.call(call::dry_run(&self.request)).await;
        let outcome =
            outcome.and_then(|outcome| Ok((outcome.accepted.ok_or(Error::NoResponders)?, outcome.refusal)));
        let (accepted, refusal) = or_warn(outcome, "the servers' limits, tags, links and tiering")?;
        let (cause, refusal) = (self.causes.get(accepted)?, refusal?);
        if cause.depends_on_earlier {
            let (stream, refusal) = (&self.request.declare[accepted].stream, printable(&refusal));
            eprintln!(
                "warning: the server's check ended at stream {stream}, which it refuses without the earlier changes: {refusal}"
            );
            return None;
        }
        Some((cause.target, anyhow::Error::msg(refusal)))
    }
}
