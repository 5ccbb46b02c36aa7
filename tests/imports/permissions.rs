//! A publisher of another account changes only the subjects that its imports and its permissions cover.

use anyhow::{Context as _, Result};
use levee_tests::raw::Raw;
use serde_json::{Value, json};

use crate::fixture::{client, create_stream, raw, start};

const ACCOUNTS: &str = r#"accounts {
  A {
    users [{ user: a, password: a }], jetstream: enabled
    exports [{ service: "k.*" }, { service: "$JS.API.CONSUMER.CREATE.>" }]
  }
  B {
    users [{ user: b, password: b }, { user: clerk, password: clerk, permissions { publish { deny: "a.k.root" } } }]
    imports [
      { service { account: A, subject: "k.*" }, to: "a.k.*" }
      { service { account: A, subject: "$JS.API.CONSUMER.CREATE.>" }, to: "a.create.>" }
    ]
  }
}
no_auth_user: a"#;

/// The response to the rollup of a subject.
async fn roll_up(client: &mut Raw, subject: &str) -> Result<Value> {
    let response = client.request(subject, "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n", "").await?;
    serde_json::from_str(&response.payload).with_context(|| format!("{response:?}"))
}

#[tokio::test]
async fn a_rollup_with_a_wildcard_must_lie_within_the_import_and_the_permissions() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let config = json!({ "name": "K", "subjects": ["k.>"], "allow_rollup_hdrs": true });
    create_stream(&client(&cluster, 0, "a").await?, config).await?;
    let mut a = raw(&cluster, 0, "a", "").await?;
    let (mut b, mut clerk) = (raw(&cluster, 0, "b", "").await?, raw(&cluster, 0, "clerk", "").await?);
    for subject in ["k.root", "k.private.key"] {
        a.request_json(subject, "").await?;
    }

    assert_eq!(roll_up(&mut b, "a.k.>").await?["error"]["err_code"], 10111);
    assert_eq!(roll_up(&mut clerk, "a.k.*").await?["error"]["err_code"], 10111);
    assert_eq!(roll_up(&mut b, "a.k.*").await?["seq"], 3);

    let info = a.request_json("$JS.API.STREAM.INFO.K", r#"{"subjects_filter":">"}"#).await?;
    assert_eq!(info["state"]["subjects"], json!({ "k.*": 1, "k.private.key": 1 }));
    Ok(())
}

#[tokio::test]
async fn a_rollup_of_the_stream_needs_all_of_its_subjects() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let config = json!({ "name": "K", "subjects": ["k.*", "private"], "allow_rollup_hdrs": true });
    create_stream(&client(&cluster, 0, "a").await?, config).await?;
    let roll_up = async |user, subject| {
        let mut client = raw(&cluster, 0, user, "").await?;
        let response = client.request(subject, "NATS/1.0\r\nNats-Rollup: All\r\n\r\n", "").await?;
        anyhow::Ok(serde_json::from_str::<Value>(&response.payload)?["error"]["err_code"].as_u64())
    };
    let mut a = raw(&cluster, 0, "a", "").await?;
    a.request_json("k.root", "").await?;

    assert_eq!(roll_up("b", "a.k.own").await?, Some(10111));
    let narrowed = json!({ "name": "K", "subjects": ["k.*"], "allow_rollup_hdrs": true });
    a.request_json("$JS.API.STREAM.UPDATE.K", &narrowed.to_string()).await?;
    assert_eq!(roll_up("clerk", "a.k.own").await?, Some(10111));
    assert_eq!(a.request_json("$JS.API.STREAM.INFO.K", "").await?["state"]["first_seq"], 1);
    assert_eq!(roll_up("b", "a.k.own").await?, None);
    assert_eq!(a.request_json("$JS.API.STREAM.INFO.K", "").await?["state"]["first_seq"], 2);
    Ok(())
}

#[tokio::test]
async fn a_dead_letter_subject_must_lie_within_the_import_and_the_permissions() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let a = client(&cluster, 0, "a").await?;
    create_stream(&a, json!({ "name": "K", "subjects": ["k.>"] })).await?;
    create_stream(&a, json!({ "name": "JOBS", "subjects": ["jobs"] })).await?;

    for (user, subject, is_allowed) in [
        ("b", "k.private.key", false),
        ("clerk", "k.root", false),
        ("b", "k.root", true),
        ("clerk", "k.root", true),
    ] {
        let metadata = json!({ "levee.dead_letter": subject });
        let config =
            json!({ "durable_name": "C", "ack_policy": "explicit", "max_deliver": 1, "metadata": metadata });
        let request = json!({ "stream_name": "JOBS", "config": config }).to_string();
        let response = raw(&cluster, 0, user, "").await?.request_json("a.create.JOBS.C", &request).await?;

        let error = response["error"]["description"].as_str();
        assert_eq!(
            error.map(|text| text.contains("may not publish")),
            (!is_allowed).then_some(true),
            "{user}: {response}"
        );
    }
    Ok(())
}
