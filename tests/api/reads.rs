//! Reads without a consumer.

use anyhow::{Context as _, Result};
use async_nats::jetstream::stream::Config;
use futures::StreamExt as _;
use levee_tests::client::api_ok;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use tokio::time::timeout;

use crate::fixture::{Ground, text};

pub(crate) async fn messages_are_read_by_sequence_and_by_subject(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "READ".into(), ..Default::default() }).await?;
    for (last, body) in [("a", "1"), ("b", "2"), ("a", "3"), ("b", "4")] {
        home.publish(last, body).await?;
    }

    let by_seq = home.stream.get_raw_message(3).await?;
    assert_eq!((by_seq.subject.to_string(), text(&by_seq.payload)), (home.subject("a"), "3".into()));
    let last = home.stream.get_last_raw_message_by_subject(&home.subject("*")).await?;
    assert_eq!((last.sequence, text(&last.payload)), (4, "4".into()));
    let next = home.stream.get_first_raw_message_by_subject(home.subject("b"), 3).await?;
    assert_eq!((next.sequence, text(&next.payload)), (4, "4".into()));
    let first = home.stream.get_next_raw_message_by_subject(home.subject("b")).await?;
    assert_eq!(first.sequence, 2);
    assert!(home.stream.get_raw_message(5).await.is_err());
    assert!(home.stream.get_last_raw_message_by_subject(&home.subject("none")).await.is_err());
    Ok(())
}

pub(crate) async fn direct_get_gives_the_same_as_the_leader(ground: &Ground) -> Result<()> {
    let config = Config { name: "DIRECT".into(), allow_direct: true, ..Default::default() };
    let home = ground.stream(config).await?;
    home.publish_many("a", 3).await?;
    home.publish("b", "4").await?;

    // Any replica may respond, and one may not have applied the last message yet.
    wait_until("the last message can be read from any replica", PATIENCE, async || {
        let message = home.stream.direct_get(4).await?;
        Ok((text(&message.payload) == "4").then_some(()))
    })
    .await?;

    for seq in 1..=3 {
        let leader = home.stream.get_raw_message(seq).await?;
        let direct = home.stream.direct_get(seq).await?;
        assert_eq!(
            (&direct.subject, direct.sequence, &direct.payload, direct.time),
            (&leader.subject, leader.sequence, &leader.payload, leader.time)
        );
    }
    assert_eq!(home.stream.direct_get_last_for_subject(home.subject("a")).await?.sequence, 3);
    assert_eq!(home.stream.direct_get_next_for_subject(home.subject("a"), Some(2)).await?.sequence, 2);
    assert_eq!(home.stream.direct_get_first_for_subject(home.subject("b")).await?.sequence, 4);
    assert!(home.stream.direct_get(9).await.is_err());
    Ok(())
}

pub(crate) async fn the_last_of_each_subject_is_read_as_of_an_earlier_sequence(
    ground: &Ground,
) -> Result<()> {
    let config = Config { name: "EARLIER".into(), allow_direct: true, ..Default::default() };
    let home = ground.stream(config).await?;
    for (last, body) in [("a", "1"), ("b", "2"), ("a", "3"), ("c", "4"), ("b", "5"), ("a", "6"), ("d", "7")] {
        home.publish(last, body).await?;
    }

    let inbox = home.client.new_inbox();
    let mut answers = home.client.subscribe(inbox.clone()).await?;
    let request = json!({ "multi_last": [home.subject(">")], "up_to_seq": 4 }).to_string();
    home.client
        .publish_with_reply(format!("$JS.API.DIRECT.GET.{}", home.name), inbox, request.into())
        .await?;
    let mut read = Vec::new();
    let end = loop {
        let answer = timeout(PATIENCE, answers.next()).await?.context("an answer")?;
        match answer.status {
            Some(status) => break status.as_u16(),
            None => read.push(text(&answer.payload)),
        }
    };

    assert_eq!((read, end), (vec!["2".to_owned(), "3".to_owned(), "4".to_owned()], 204));
    Ok(())
}

pub(crate) async fn up_to_time_excludes_a_message_of_exactly_that_time(ground: &Ground) -> Result<()> {
    let home =
        ground.stream(Config { name: "UNTIL".into(), allow_direct: true, ..Default::default() }).await?;
    home.publish_many("a", 2).await?;
    let second = api_ok(&home.client, &format!("STREAM.MSG.GET.{}", home.name), &json!({ "seq": 2 })).await?;

    let request = json!({ "multi_last": [home.subject("a")], "up_to_time": second["message"]["time"] });
    let subject = format!("$JS.API.DIRECT.GET.{}", home.name);
    let response = wait_until("direct gets are served", PATIENCE, async || {
        Ok(home.client.request(subject.clone(), request.to_string().into()).await.ok())
    })
    .await?;

    assert_eq!(text(&response.payload), "1");
    Ok(())
}
