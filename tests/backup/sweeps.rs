//! A backup that begins during a large removal has the state before it or after it.

use anyhow::Result;
use bytes::Bytes;
use levee_tests::client::api_ok;
use serde_json::{Value, json};

use crate::fixture::{create, publish, single, stream};

const MESSAGES: u64 = 500_000;

#[tokio::test]
async fn a_backup_has_a_deleted_consumer_with_all_its_messages_or_neither() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "interest" })).await?;
    for (name, filter) in [("abandoned", "S.>"), ("billing", "S.paid")] {
        let config = json!({ "durable_name": name, "ack_policy": "explicit", "filter_subject": filter });
        let request = json!({ "stream_name": "S", "config": config });
        api_ok(&client, &format!("CONSUMER.CREATE.S.{name}"), &request).await?;
    }
    for round in 0..MESSAGES / 5000 {
        for _ in 1..5000 {
            client.publish("S.seen", Bytes::new()).await?;
        }
        publish(&client, "S.seen", &round.to_string(), "x").await?;
    }

    client.publish_with_reply("$JS.API.CONSUMER.DELETE.S.abandoned", "unread", Bytes::new()).await?;
    backups.create().await?;

    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok("restore").await?;
    let state = stream(&client, "INFO", "S", Value::Null).await?["state"].take();
    let found = (state["messages"].as_u64(), state["consumer_count"].as_u64());
    assert!(matches!(found, (Some(0), Some(1)) | (Some(MESSAGES), Some(2))), "{state}");
    Ok(())
}

#[tokio::test]
async fn a_backup_ends_while_two_clients_purge_in_turn_and_has_each_purge_whole() -> Result<()> {
    const SUBJECTS: u64 = 400;
    const EACH: u64 = 2000;
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    for round in 0..EACH {
        for subject in 1..SUBJECTS {
            client.publish(format!("S.{subject}"), Bytes::new()).await?;
        }
        publish(&client, "S.0", &round.to_string(), "").await?;
    }
    // Each purge takes another quarter of its subject, whose messages are spread over a long range.
    let purge = async |first: u64| -> Result<()> {
        for rounds in (1..=3).map(|part| part * EACH / 4) {
            for subject in (first..SUBJECTS).step_by(2) {
                let request = json!({ "filter": format!("S.{subject}"), "seq": rounds * SUBJECTS + 1 });
                stream(&client, "PURGE", "S", request).await?;
            }
        }
        std::future::pending().await
    };

    tokio::select! {
        purged = async { tokio::try_join!(purge(0), purge(1)) } => drop(purged?),
        created = backups.create() => drop(created?),
    }

    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok("restore").await?;
    let info = stream(&client, "INFO", "S", json!({ "subjects_filter": ">" })).await?;
    let counts: Vec<u64> = (0..SUBJECTS)
        .filter_map(|subject| info["state"]["subjects"][format!("S.{subject}")].as_u64())
        .collect();
    assert_eq!(counts.len() as u64, SUBJECTS, "{info}");
    assert!(counts.iter().all(|count| count % (EACH / 4) == 0) && counts[0] < EACH, "{counts:?}");
    Ok(())
}
