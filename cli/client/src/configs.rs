//! The configurations of streams and consumers as plain JSON. A command that reads, edits and writes one must not drop the
//! fields of a newer Levee or of nats-server, as a typed configuration would.

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{Call, call};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::lists::Page;
use crate::{Client, Error};

/// The info of a stream or a consumer.
#[derive(Deserialize)]
struct Info {
    #[serde(default)]
    config: Value,
}

/// A page of streams or consumers.
#[derive(Deserialize)]
struct Infos {
    #[serde(default)]
    total: usize,
    #[serde(alias = "consumers")]
    streams: Option<Vec<Info>>,
    missing: Option<Vec<String>>,
}

impl Client {
    /// `None` if the stream does not exist.
    pub async fn stream_config(&self, stream: &str) -> Result<Option<Value>, Error> {
        self.config(call::stream_info(stream).untyped()).await
    }

    /// `None` if the stream or the consumer does not exist.
    pub async fn consumer_config(&self, stream: &str, consumer: &str) -> Result<Option<Value>, Error> {
        self.config(call::consumer_info(stream, consumer).untyped()).await
    }

    /// The configurations of all streams. Fails if one of them has no leader.
    pub async fn stream_configs(&self) -> Result<Vec<Value>, Error> {
        self.list(|page| call::stream_list(&page).untyped(), configs_of).await
    }

    /// The configurations of a stream's consumers; none if it does not exist. Fails if one of them has no leader.
    pub async fn consumer_configs(&self, stream: &str) -> Result<Vec<Value>, Error> {
        match self.list(|page| call::consumer_list(stream, &page).untyped(), configs_of).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Creates a stream.
    pub async fn create_stream(&self, stream: &str, config: &Value) -> Result<(), Error> {
        self.write(Endpoint::StreamCreate, &[stream], config).await
    }

    /// Replaces a stream's configuration.
    pub async fn update_stream(&self, stream: &str, config: &Value) -> Result<(), Error> {
        self.write(Endpoint::StreamUpdate, &[stream], config).await
    }

    /// Creates a consumer, or replaces its configuration.
    pub async fn put_consumer(&self, stream: &str, consumer: &str, config: &Value) -> Result<(), Error> {
        let request = json!({"stream_name": stream, "config": config});
        self.write(Endpoint::ConsumerCreate, &[stream, consumer], &request).await
    }

    async fn config(&self, info: Call<Value>) -> Result<Option<Value>, Error> {
        self.find(info).await?.map(|info| decode(info).map(|Info { config }| config)).transpose()
    }

    async fn write(&self, endpoint: Endpoint, names: &[&str], body: &Value) -> Result<(), Error> {
        self.call(call::command(endpoint.target(names), body.to_string().into_bytes())).await
    }
}

fn configs_of(page: Value) -> Result<Page<Value>, Error> {
    let Infos { total, streams, missing } = decode(page)?;
    let items = streams.into_iter().flatten().map(|info| info.config).collect();
    Ok(Page { total, items, missing: missing.unwrap_or_default() })
}

fn decode<T: DeserializeOwned>(response: Value) -> Result<T, Error> {
    serde_json::from_value(response).map_err(|error| Error::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_configuration_keeps_unknown_fields_and_their_order() {
        let config = r#"{"name":"S","new":{"z":null,"a":1},"max_age":0}"#;

        for member in ["streams", "consumers"] {
            let page = format!(r#"{{"total":1,"{member}":[{{"config":{config}}}],"missing":null}}"#);
            let Page { items, .. } = configs_of(serde_json::from_str(&page).unwrap()).unwrap();

            assert_eq!(items.iter().map(Value::to_string).collect::<Vec<_>>(), [config]);
        }
    }
}
