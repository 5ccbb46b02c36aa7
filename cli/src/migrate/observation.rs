//! The state of a stream on the source at one moment, and since when clients have left it alone.

use levee_protocol::api::{ConsumerInfo, StreamInfo};
use tokio::time::Instant;

use super::consumers::is_copied;
use super::side::{Side, is_transient};
use super::source::Activity;

#[derive(Clone)]
pub(super) struct Observation {
    pub(super) info: StreamInfo,
    /// The consumers from just before `info`, so none is ahead of the stream. Messages are copied even if they cannot be listed.
    pub(super) consumers: Result<Vec<ConsumerInfo>, String>,
    pub(super) activity: Activity,
}

impl Observation {
    /// `None` if the stream does not exist.
    pub(super) async fn take(
        source: &Side,
        stream: &str,
        before: Option<&Self>,
    ) -> anyhow::Result<Option<Self>> {
        let at = Instant::now();
        let Some(mut info) = source.stream_info(stream).await? else { return Ok(None) };
        let mut consumers = Ok(Vec::new());
        if info.state.consumer_count > 0 {
            consumers = match source.consumers(stream).await {
                Err(error) if is_transient(&error) => Err(format!("{error:#}")),
                listed => Ok(listed?),
            };
            let Some(later) = source.stream_info(stream).await? else { return Ok(None) };
            info = later;
        }
        let mut now = Self { info, consumers, activity: Activity::new(at) };
        if let Some(before) = before {
            now.activity = before.activity.next(at, now.change_since(before));
        }
        Ok(Some(now))
    }

    pub(super) fn durable_consumers(&self) -> impl Iterator<Item = &ConsumerInfo> {
        self.consumers.iter().flatten().filter(|consumer| is_copied(consumer))
    }

    fn change_since(&self, before: &Self) -> Option<String> {
        let (info, config) = (&self.info, &self.info.config);
        if info.created != before.info.created || *config != before.info.config {
            return Some("its configuration has changed".to_owned());
        }
        if info.state.last_seq != before.info.state.last_seq {
            return Some("it is receiving new messages".to_owned());
        }
        if info.stable_seq.or(before.info.stable_seq).is_some() {
            return Some("a transaction is open".to_owned());
        }
        let names =
            |seen: &Self| seen.durable_consumers().map(|consumer| consumer.name.clone()).collect::<Vec<_>>();
        if names(self) != names(before) {
            return Some("consumers were created or deleted".to_owned());
        }
        let position = |consumer: &ConsumerInfo| {
            (consumer.delivered.consumer_seq, consumer.ack_floor.consumer_seq, consumer.num_ack_pending)
        };
        for (now, then) in self.durable_consumers().zip(before.durable_consumers()) {
            if position(now) != position(then) || now.config != then.config {
                return Some(format!("consumer {} is in use", now.name));
            }
        }
        // Expiry goes on without clients.
        let expires = !config.max_age.is_zero() || config.allow_msg_ttl;
        (!expires && info.state.messages != before.info.state.messages)
            .then(|| "messages were removed".to_owned())
    }
}
