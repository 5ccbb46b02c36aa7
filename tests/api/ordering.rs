//! API requests take effect after the acks that the client sent before them, also acks without a reply
//! subject.

use anyhow::{Context as _, Result};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use levee_tests::client::{api, api_ok};
use levee_tests::skip;
use serde_json::{Value, json};

use crate::fixture::{Ground, Home, take};

/// A stream with a consumer `C`. `None` if the server under test makes no such promise.
async fn stream(ground: &Ground, retention: RetentionPolicy) -> Result<Option<(Home, PullConsumer)>> {
    if !ground.cluster.program().is_levee() {
        skip::not_claimed("requests after acks", "nats-server processes acks on a queue of their own");
        return Ok(None);
    }
    let config = Config { name: "ORDER".into(), retention, allow_direct: true, ..Config::default() };
    let home = ground.stream(config).await?;
    let config = pull::Config {
        durable_name: Some("C".into()),
        ack_policy: AckPolicy::Explicit,
        ..Default::default()
    };
    let consumer = home.pull(config).await?;
    Ok(Some((home, consumer)))
}

/// Publishes and fetches `count` messages, and acks them without waiting for confirmation.
async fn ack_new(home: &Home, consumer: &PullConsumer, count: usize) -> Result<()> {
    home.publish_many("a", count as u64).await?;
    for message in take(consumer, count).await? {
        home.client.publish(message.reply.clone().context("an ack subject")?, "".into()).await?;
    }
    Ok(())
}

pub(crate) async fn consumer_requests_see_earlier_acks(ground: &Ground) -> Result<()> {
    let Some((home, consumer)) = stream(ground, RetentionPolicy::Limits).await? else { return Ok(()) };
    let call =
        async |endpoint| api_ok(&home.client, &format!("{endpoint}.{}.C", home.name), &Value::Null).await;

    for round in 0..5 {
        ack_new(&home, &consumer, 2).await?;
        assert_eq!(call("CONSUMER.INFO").await?["ack_floor"]["stream_seq"], 4 * round + 2);
        ack_new(&home, &consumer, 2).await?;
        assert_eq!(call("CONSUMER.RESET").await?["reset_seq"], 4 * round + 5);
    }
    Ok(())
}

pub(crate) async fn requests_to_a_work_queue_see_earlier_acks(ground: &Ground) -> Result<()> {
    let Some((home, consumer)) = stream(ground, RetentionPolicy::WorkQueue).await? else { return Ok(()) };
    let call =
        async |endpoint, request| api(&home.client, &format!("{endpoint}.{}", home.name), &request).await;
    let last = || json!({ "last_by_subj": home.subject("a") });

    for _ in 0..3 {
        ack_new(&home, &consumer, 3).await?;
        assert_eq!(call("STREAM.INFO", Value::Null).await?["state"]["messages"], 0);

        ack_new(&home, &consumer, 3).await?;
        assert_eq!(call("STREAM.MSG.GET", last()).await?["error"]["code"], 404);

        ack_new(&home, &consumer, 3).await?;
        let direct =
            home.client.request(format!("$JS.API.DIRECT.GET.{}", home.name), last().to_string().into());
        assert_eq!(direct.await?.payload, "");

        ack_new(&home, &consumer, 3).await?;
        assert_eq!(call("STREAM.PURGE", Value::Null).await?["purged"], 0);

        ack_new(&home, &consumer, 3).await?;
        if ground.cluster.nodes().len() > 1 {
            // A list reaches the stream's leader by way of the meta leader, and may pass the acks. This request can not.
            api_ok(&home.client, &format!("CONSUMER.INFO.{}.C", home.name), &Value::Null).await?;
        }
        let list = api_ok(&home.client, "STREAM.LIST", &json!({ "subject": home.subject("a") })).await?;
        assert_eq!(list["streams"][0]["state"]["messages"], 0, "{list}");
    }

    ack_new(&home, &consumer, 3).await?;
    home.stream.delete_consumer("C").await?;
    assert_eq!(home.messages().await?, 0, "the next consumer would get them again");
    Ok(())
}
