//! A partition that is restored into an existing stream takes the present settings of the consumers that span it. The first
//! partition defines them for all, so an old filter would make the others skip messages, and an interest stream remove them.

use std::collections::BTreeMap;

use levee_protocol::api::{ConsumerConfig, NamesRequest, SpanState, call, code};
use levee_protocol::feed::ConsumerState;
use serde_json::{Value, json};

use crate::Error;
use crate::cluster::Api;

/// The configurations of a stream's spanning consumers, by name.
#[derive(Clone, Default)]
pub(super) struct Spanning(BTreeMap<String, ConsumerConfig>);

impl Spanning {
    /// Reads them from the first of these partitions that has any. Fails if some exist and none responds.
    pub(super) async fn of_any(api: &Api, partitions: &[String]) -> Result<Self, Error> {
        let (mut failure, mut has_response) = (None, false);
        for partition in partitions {
            match Self::of(api, partition).await {
                Ok(found) if found.0.is_empty() => has_response = true,
                Ok(found) => return Ok(found),
                Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => {}
                Err(error) if error.ends_command() => return Err(error),
                Err(error) => {
                    failure = Some(format!("the consumers of {partition} cannot be listed: {error}"))
                }
            }
        }
        match failure {
            Some(why) if !has_response => Err(Error::Refused(why)),
            _ => Ok(Self::default()),
        }
    }

    async fn of(api: &Api, partition: &str) -> Result<Self, Error> {
        let (mut found, mut offset) = (Self::default(), 0);
        loop {
            let request = NamesRequest { offset: offset as i64, ..NamesRequest::default() };
            // Without retries, because another partition can answer for one without a leader.
            let page = api.call_once(&call::consumer_list(partition, &request)).await?;
            let configs = page.consumers.into_iter().filter_map(|info| Some((info.name, info.config?)));
            found.0.extend(configs.filter(|(_, config)| config.span().is_some()));
            offset += page.limit.max(1);
            if offset >= page.total {
                return Ok(found);
            }
        }
    }

    /// Gives a consumer of the backup its present configuration, if it has one. It keeps its position.
    pub(super) fn apply(&self, consumer: &mut ConsumerState) {
        let Some(present) = self.0.get(&consumer.name) else { return };
        // The server reports a damaged document.
        let Ok(Value::Object(mut document)) = serde_json::from_slice::<Value>(&consumer.document) else {
            return;
        };
        let saved: Option<ConsumerConfig> =
            document.remove("config").and_then(|config| serde_json::from_value(config).ok());
        document.insert("config".to_owned(), json!(present.for_part(SpanState::Active, saved.as_ref())));
        consumer.document = Value::Object(document).to_string().into();
    }
}
