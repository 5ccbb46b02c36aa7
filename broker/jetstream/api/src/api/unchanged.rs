//! Answers a create or an update that changes nothing without a write (broker/design/streams.md).
//!
//! Such a request is a linearizable read. The rule runs on the applied state once to see whether a quorum round is worth it, and
//! again after that round and the writes in flight, which it must not overtake. In every other case the command is proposed,
//! also if the round fails, so errors are those of the log. What a proposed command changes goes to the audit log,
//! as does one whose outcome is unknown, because its retry would find nothing left to change.

use levee_broker_core::consumer::CreateRequest;
use levee_broker_core::meta::MetaReply;
use levee_broker_core::stream::{ConsumerCreated, Reply};
use levee_protocol::api::StreamConfig;
use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::ids::ConsumerName;
use levee_raft::ProposeError;
use levee_replica::stream::LeaderHandle;

use crate::api::audit::declarations;
use crate::api::context::Context;
use crate::api::{read_queue, sourcing};

/// The reply to a create or an update of a stream.
pub(super) async fn decide_stream(
    cx: &Context<'_>,
    command: &MetaCommand,
) -> Result<MetaReply, ProposeError> {
    let meta = cx.jetstream.nodes.meta();
    let unchanged = || meta.read(|machine| machine.reply_if_unchanged(command));
    let may_change = unchanged().is_none();
    if !may_change
        && let Some(group) = meta.group()
        && group.read_barrier().await.is_ok()
        && group.earlier_proposals_applied().await
        && let Some(reply) = unchanged()
    {
        return Ok(reply);
    }
    let config = || meta.read(|machine| machine.whole_config(cx.account, cx.request.stream).cloned());
    let old = config();
    let reply = meta.propose(command).await.inspect_err(|failure| match command {
        _ if !may_change || !failure.may_be_committed() => {}
        MetaCommand::CreateStream { config, .. } => {
            declarations::stream(cx, old.as_ref(), config, Some(failure))
        }
        MetaCommand::UpdateStream { config, .. } => {
            let Some(old) = &old else { return };
            let num_replicas = if config.num_replicas == 0 { old.num_replicas } else { config.num_replicas };
            let new = StreamConfig { num_replicas, ..(**config).clone() };
            declarations::stream(cx, Some(old), &new, Some(failure));
        }
        _ => {}
    })?;
    match &reply {
        MetaReply::Created(stream) => declarations::stream(cx, None, &stream.config, None),
        MetaReply::Updated { .. } | MetaReply::Partitions(_) => {
            if let Some(new) = config() {
                declarations::stream(cx, old.as_ref(), &new, None);
            }
        }
        _ => {}
    }
    Ok(reply)
}

/// The reply to a create or an update of a consumer.
pub(super) async fn decide_consumer(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    command: &StreamCommand,
) -> Result<Reply, ProposeError> {
    let may_change = reply_if_unchanged(led, command).is_none();
    if !may_change
        && read_queue::barrier_for_write(cx.jetstream, led).await
        && let Some(reply) = reply_if_unchanged(led, command)
    {
        return Ok(reply);
    }
    let durable = || {
        led.replica.read(|machine, _| {
            machine.consumer(name).map(|ledger| ledger.config()).filter(|config| config.is_durable()).cloned()
        })
    };
    let old = durable();
    let reply = led.replica.commit(command).await.inspect_err(|failure| {
        if let StreamCommand::CreateConsumer { config, .. } = command
            && config.is_durable()
            && may_change
            && failure.may_be_committed()
        {
            declarations::consumer(cx, name, old.as_ref(), config, Some(failure));
        }
    })?;
    if let (Reply::Consumer(consumer), Some(new)) = (&reply, durable())
        // Of concurrent creates, only one has created it.
        && (consumer.created || old.is_some())
    {
        declarations::consumer(cx, name, old.as_ref().filter(|_| !consumer.created), &new, None);
    }
    Ok(reply)
}

fn reply_if_unchanged(led: &LeaderHandle, command: &StreamCommand) -> Option<Reply> {
    let &StreamCommand::CreateConsumer { now, ref name, ref config, action, default_max } = command else {
        return None;
    };
    if sourcing::is_restarted(config) {
        return None;
    }
    led.replica.read(|machine, _| {
        // Further rules apply to a stream that is being restored, a standby and a fenced stream.
        if machine.consumer(name).is_none() || machine.is_restoring() || machine.role_error().is_some() {
            return None;
        }
        match machine.would_change_consumer(CreateRequest {
            name,
            config,
            action,
            default_max,
            log_index: 0,
            now,
        }) {
            Ok(true) => None,
            Ok(false) => {
                Some(Reply::Consumer(Box::new(ConsumerCreated { name: name.clone(), created: false })))
            }
            Err(error) => Some(Reply::Rejected(error)),
        }
    })
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::ApiError;
    use levee_protocol::api::endpoints::Endpoint;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::{AccountName, ConsumerName};
    use levee_storage::kind::INLINE;
    use serde_json::json;

    use crate::api::tests::{ask, leading};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_consumer_that_is_declared_again_adds_no_entry_until_it_changes() {
        let jetstream = leading().await;
        let group = jetstream.server.directory().group(&AccountName::global(), "S").unwrap();
        let replica = jetstream.host.replica(group).unwrap();
        let declare = async |action: &str, description: &str| {
            let config = json!({ "durable_name": "C", "ack_policy": "explicit", "description": description });
            let body = json!({ "stream_name": "S", "action": action, "config": config }).to_string();
            let before = replica.applied_next();
            let outcome = ask(&jetstream, Endpoint::ConsumerCreate, &body).await.map(drop);
            (outcome, replica.applied_next() != before)
        };

        assert_eq!(declare("create", "first").await, (Ok(()), true));
        for action in ["", "create", "update"] {
            assert_eq!(declare(action, "first").await, (Ok(()), false), "{action}");
        }
        assert_eq!(declare("create", "second").await, (Err(ApiError::consumer_already_exists()), false));
        assert_eq!(declare("update", "second").await, (Ok(()), true));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_declaration_does_not_overtake_a_deletion_in_flight() {
        let jetstream = leading().await;
        let group = jetstream.server.directory().group(&AccountName::global(), "S").unwrap();
        let (replica, name) = (jetstream.host.replica(group).unwrap(), ConsumerName::parse("C").unwrap());
        let body = json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit" } });
        ask(&jetstream, Endpoint::ConsumerCreate, &body.to_string()).await.unwrap();

        for _ in 0..50 {
            let now = jetstream.server.clock().now();
            let delete = StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: None };
            let deleted = replica.group().propose(INLINE, delete.encode().into_bytes());
            ask(&jetstream, Endpoint::ConsumerCreate, &body.to_string()).await.unwrap();
            deleted.await.unwrap();

            assert!(replica.read(|machine, _| machine.consumer(&name).is_some()));
        }
    }
}
