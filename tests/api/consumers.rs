//! Consumers: life cycle and the counts in consumer info.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::RequestErrorKind;
use async_nats::jetstream::consumer::{DeliverPolicy, pull};
use async_nats::jetstream::stream::Config;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api, api_ok, interest_spread};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::features::Bare;
use crate::fixture::{Ground, sequence, take};

pub(crate) async fn consumers_are_created_listed_changed_and_deleted(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "CON".into(), ..Default::default() }).await?;
    let both = BTreeSet::from(["first".to_owned(), "second".to_owned()]);
    for name in &both {
        let config = pull::Config { durable_name: Some(name.clone()), ..Default::default() };
        let consumer = home.pull(config).await?;
        assert_eq!(&consumer.cached_info().name, name);
    }

    // In any order: the client library yields each page in reverse.
    let names: BTreeSet<String> = home.stream.consumer_names().try_collect().await?;
    assert_eq!(names, both);
    let listed: BTreeSet<String> = home.stream.consumers().map_ok(|info| info.name).try_collect().await?;
    assert_eq!(listed, both);
    assert_eq!(home.stream.get_info().await?.state.consumer_count, 2);

    let changed = pull::Config { durable_name: Some("first".into()), max_deliver: 9, ..Default::default() };
    home.stream.update_consumer(changed).await?;
    assert_eq!(home.stream.consumer_info("first").await?.config.max_deliver, 9);

    assert!(home.stream.delete_consumer("first").await?.success);
    let gone = api(&home.client, &format!("CONSUMER.INFO.{}.first", home.name), &Value::Null).await?;
    assert_eq!(gone["error"]["err_code"], 10014, "{gone}");
    Ok(())
}

pub(crate) async fn a_consumer_of_another_kind_under_the_same_name_is_refused(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "KIND".into(), ..Default::default() }).await?;
    home.pull(pull::Config { durable_name: Some("one".into()), ..Default::default() }).await?;

    let request = json!({
        "stream_name": home.name,
        "config": { "durable_name": "one", "ack_policy": "explicit", "deliver_subject": "elsewhere" }
    });
    let refused = api(&home.client, &format!("CONSUMER.CREATE.{}.one", home.name), &request).await?;

    assert_eq!(refused["error"]["err_code"], 10012, "{refused}");
    Ok(())
}

pub(crate) async fn an_unused_ephemeral_consumer_is_deleted(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "BRIEF".into(), ..Default::default() }).await?;
    let config = pull::Config { inactive_threshold: Duration::from_millis(300), ..Default::default() };
    let consumer = home.pull(config).await?;
    let endpoint = format!("CONSUMER.INFO.{}.{}", home.name, consumer.cached_info().name);

    wait_until("the consumer is removed", PATIENCE, async || {
        let info = api(&home.client, &endpoint, &Value::Null).await?;
        Ok((info["error"]["err_code"] == 10014).then_some(()))
    })
    .await
}

pub(crate) async fn a_quiesced_ephemeral_consumer_is_deleted_only_when_unused(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "RESTS".into(), ..Default::default() }).await?;
    home.publish_many("a", 2).await?;
    let config = pull::Config { inactive_threshold: Duration::from_secs(6), ..Default::default() };
    let mut consumer = home.pull(config).await?;
    let mut used = Instant::now();
    let endpoint = format!("CONSUMER.INFO.{}.{}", home.name, consumer.cached_info().name);

    // Long enough for a Levee consumer to quiesce, but the first sleep alone is below the inactive threshold.
    for seq in 1..=2 {
        tokio::time::sleep(Duration::from_millis(2800)).await;
        used = Instant::now();
        let batch = take(&consumer, 1).await?;
        let info = batch.first().context("a message comes")?.info().map_err(anyhow::Error::msg)?;
        assert_eq!(info.stream_sequence, seq);
        batch[0].double_ack().await.map_err(anyhow::Error::msg)?;
    }
    assert_eq!(consumer.info().await?.num_pending, 0, "what was used lives on");

    wait_until("the consumer is removed", PATIENCE, async || {
        let info = api(&home.client, &endpoint, &Value::Null).await?;
        Ok((info["error"]["err_code"] == 10014).then_some(()))
    })
    .await?;
    anyhow::ensure!(used.elapsed() > Duration::from_secs(5), "it is left alone first: {:?}", used.elapsed());
    Ok(())
}

pub(crate) async fn num_pending_is_exact_with_filters_deletes_and_deliveries(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "PENDING".into(), ..Default::default() }).await?;
    home.publish_many("a", 5).await?;
    home.publish_many("b", 3).await?;
    let config = pull::Config {
        durable_name: Some("counts".into()),
        filter_subject: home.subject("a"),
        ..Default::default()
    };
    let mut consumer = home.pull(config).await?;
    assert_eq!(consumer.cached_info().num_pending, 5);

    let batch = take(&consumer, 2).await?;
    assert_eq!(batch.len(), 2);
    let pending: Vec<u64> = batch.iter().filter_map(|message| Some(message.info().ok()?.pending)).collect();
    assert_eq!(pending, [4, 3], "each delivery tells what is left");
    home.stream.delete_message(4).await?;
    home.publish("a", "6").await?;
    home.publish("b", "4").await?;

    wait_until("the consumer counts", PATIENCE, async || {
        let info = consumer.info().await?;
        anyhow::ensure!((info.num_pending, info.num_ack_pending) == (3, 2), "{info:?}");
        Ok(Some(()))
    })
    .await
}

pub(crate) async fn many_wildcard_filters_are_counted_over_a_long_stream(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "WILD".into(), ..Default::default() }).await?;
    // More messages than one scan budget, each on a subject of its own.
    for number in 0..40_000 {
        let last = format!("{}.k{}", number / 10, number % 10);
        if number % 1000 == 999 {
            home.publish(&last, "x").await?;
        } else {
            home.client.publish(home.subject(&last), "x".into()).await?;
        }
    }
    let config = pull::Config {
        deliver_policy: DeliverPolicy::ByStartSequence { start_sequence: 1001 },
        filter_subjects: (0..6).map(|kind| home.subject(&format!("*.k{kind}"))).collect(),
        ..Default::default()
    };

    let consumer = home.pull(config).await?;

    assert_eq!(consumer.cached_info().num_pending, 3900 * 6);
    assert_eq!(sequence(take(&consumer, 1).await?.first().context("a message")?)?, 1001);
    Ok(())
}

pub(crate) async fn a_pull_consumer_without_acks_inherits_max_ack_pending(ground: &Ground) -> Result<()> {
    let stream = Bare::new(ground, "INHERIT", json!({})).await?;
    let create = async |name: &str| -> Result<Value> {
        let config = json!({"durable_name": name, "ack_policy": "none"});
        let request = json!({"stream_name": stream.name, "action": "create", "config": config});
        let endpoint = format!("CONSUMER.CREATE.{}.{name}", stream.name);
        Ok(api_ok(&stream.client, &endpoint, &request).await?["config"]["max_ack_pending"].clone())
    };
    assert_eq!(create("older").await?, Value::Null);
    let mut config = stream.api("STREAM.INFO", &json!({})).await?["config"].clone();
    config["consumer_limits"] = json!({"max_ack_pending": 7});
    api_ok(&stream.client, &format!("STREAM.UPDATE.{}", stream.name), &config).await?;

    assert_eq!(create("newer").await?, 7);

    assert_eq!(create("newer").await?, 7, "creating it again changes nothing");
    if ground.cluster.program().is_levee() {
        assert_eq!(create("older").await?, Value::Null, "nor for one that was stored without the limit");
    }
    Ok(())
}

pub(crate) async fn a_name_with_a_unicode_space_is_accepted_or_refused_as_invalid(
    ground: &Ground,
) -> Result<()> {
    let stream = Bare::new(ground, "NAMES", json!({})).await?;
    for space in ['\u{a0}', '\u{3000}'] {
        let name = ground.name(&format!("a{space}b"));
        let consumer = json!({"stream_name": stream.name, "config": {"durable_name": name}});
        for (endpoint, request) in [
            (format!("STREAM.CREATE.{name}"), json!({"name": name})),
            (format!("CONSUMER.CREATE.{}.{name}", stream.name), consumer),
        ] {
            let response = api(&stream.client, &endpoint, &request).await?;

            let reason = response["error"]["description"].as_str();
            assert!(reason.is_none_or(|reason| reason.contains("space")), "{response}");
        }
    }
    Ok(())
}

pub(crate) async fn only_a_subscription_to_the_deliver_subject_starts_a_push_consumer(
    ground: &Ground,
) -> Result<()> {
    let home = ground.stream(Config { name: "WATCHED".into(), ..Default::default() }).await?;
    home.publish("a", "job").await?;
    let (client, out) = (&home.client, ground.name("out"));
    let _watcher = client.subscribe(format!("{out}.>")).await?;
    let _member = client.queue_subscribe(format!("{out}.*"), "group".into()).await?;
    interest_spread(&[vec![client.clone()], ground.cluster.clients().await?].concat()).await?;

    for (name, group) in [("plain", ""), ("grouped", "group")] {
        let (subject, consumer) = (format!("{out}.{name}"), format!("{}.{name}", home.name));
        let config = json!({ "durable_name": name, "deliver_subject": subject, "deliver_group": group });
        let request = json!({ "stream_name": home.name, "config": config });
        api_ok(client, &format!("CONSUMER.CREATE.{consumer}"), &request).await?;

        let info = api_ok(client, &format!("CONSUMER.INFO.{consumer}"), &Value::Null).await?;
        assert_eq!((&info["push_bound"], &info["num_pending"]), (&Value::Null, &json!(1)), "{info}");
        // A group's message may go to its wildcard member.
        let _worker = match group {
            "" => client.subscribe(subject).await?,
            group => client.queue_subscribe(subject, group.into()).await?,
        };
        wait_until("the consumer delivers", PATIENCE, async || {
            let info = api_ok(client, &format!("CONSUMER.INFO.{consumer}"), &Value::Null).await?;
            Ok((info["push_bound"] == true && info["num_pending"] == 0).then_some(()))
        })
        .await?;
    }
    Ok(())
}

pub(crate) async fn a_message_that_matches_two_filters_is_delivered_and_sourced_once(
    ground: &Ground,
) -> Result<()> {
    let home = ground.stream(Config { name: "PARTLY".into(), ..Default::default() }).await?;
    let filters = vec![home.subject("eu.*"), home.subject("*.paid")];
    for last in ["eu.new", "eu.paid", "us.new", "us.paid"] {
        home.publish(last, "").await?;
    }

    let config = pull::Config { filter_subjects: filters.clone(), ..Default::default() };
    let consumer = home.pull(pull::Config { durable_name: Some("both".into()), ..config }).await?;
    let transforms: Vec<Value> = filters.iter().map(|src| json!({ "src": src, "dest": "" })).collect();
    let sources = json!({ "sources": [{ "name": home.name, "subject_transforms": transforms }] });
    let sourcing = Bare::new(ground, "SOURCING", sources).await?;

    assert_eq!(consumer.cached_info().num_pending, 3);
    let mut messages = consumer.messages().await?;
    for expected in [1, 2, 4] {
        let message = timeout(PATIENCE, messages.next()).await?.context("a message")??;
        assert_eq!(sequence(&message)?, expected);
    }
    let state = wait_until("the last message is sourced", PATIENCE, async || {
        let state = sourcing.api("STREAM.INFO", &json!({ "subjects_filter": ">" })).await?["state"].take();
        Ok((state["subjects"][home.subject("us.paid")] == 1).then_some(state))
    })
    .await?;
    assert_eq!(state["messages"], 3);
    let config =
        json!({ "durable_name": "subset", "filter_subjects": [home.subject("eu.*"), home.subject("eu.>")] });
    let request = json!({ "stream_name": home.name, "config": config });
    let refused = api(&home.client, &format!("CONSUMER.CREATE.{}.subset", home.name), &request).await?;
    assert_eq!(refused["error"]["err_code"], 10138);
    Ok(())
}

pub(crate) async fn a_pull_after_the_response_to_a_delete_has_no_responders(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "GONE".into(), ..Default::default() }).await?;
    if !home.prompt {
        return Ok(());
    }

    for _ in 0..10 {
        home.pull(pull::Config { durable_name: Some("C".into()), ..Default::default() }).await?;
        api_ok(&home.client, &format!("CONSUMER.DELETE.{}.C", home.name), &Value::Null).await?;

        let response =
            home.client.request(format!("$JS.API.CONSUMER.MSG.NEXT.{}.C", home.name), "1".into()).await;
        assert_eq!(response.map_err(|error| error.kind()).err(), Some(RequestErrorKind::NoResponders));
    }
    Ok(())
}
