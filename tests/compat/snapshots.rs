//! Stream backups move between the two servers through the `nats` CLI.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use futures::StreamExt as _;
use levee_tests::archive::{api, backup, restore, seen};
use levee_tests::base64::decoded;
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};

use crate::pair::{Differences, Pair, normalized};

/// Streams that each use a special feature.
fn streams() -> Vec<Value> {
    vec![
        json!({"name": "PLAIN", "subjects": ["plain.>"]}),
        json!({"name": "MEM", "subjects": ["mem.>"], "storage": "memory", "max_msgs_per_subject": 3}),
        json!({"name": "KV", "subjects": ["kv.>"], "max_msgs_per_subject": 1, "allow_rollup_hdrs": true, "deny_delete": true}),
        json!({"name": "TTL", "subjects": ["ttl.>"], "allow_msg_ttl": true, "compression": "s2"}),
        json!({"name": "WORK", "subjects": ["work.>"], "retention": "workqueue"}),
        json!({"name": "LATE", "subjects": ["late.>"], "first_seq": 1000}),
        json!({"name": "EMPTY", "subjects": ["empty.>"], "first_seq": 77}),
    ]
}

async fn fill(client: &Client, config: &Value) -> Result<()> {
    let name = config["name"].as_str().context("a name")?;
    let created = api(client, &format!("STREAM.CREATE.{name}"), config).await?;
    ensure!(created.get("error").is_none(), "{created}");
    if name == "EMPTY" {
        return Ok(());
    }
    let prefix = name.to_lowercase();
    for number in 1..=50_u32 {
        let mut headers = async_nats::HeaderMap::new();
        if number % 5 == 0 {
            headers.insert("Nats-Msg-Id", number.to_string().as_str());
            headers.insert("X-Odd", "a: b");
        }
        if name == "TTL" && number % 7 == 0 {
            headers.insert("Nats-TTL", "1h");
        }
        let body = format!("{number} ").repeat(number as usize * 9);
        let subject = format!("{prefix}.{}", number % 11);
        client.request_with_headers(subject, headers, body.into()).await?;
    }
    if name != "KV" {
        for seq in [5, 6, 30] {
            let seq = if name == "LATE" { seq + 999 } else { seq };
            api(client, &format!("STREAM.MSG.DELETE.{name}"), &json!({ "seq": seq })).await?;
        }
    }
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "ack_wait": 900_000_000_000_u64, "max_deliver": 5});
    let request = json!({"stream_name": name, "config": config});
    let created = api(client, &format!("CONSUMER.CREATE.{name}.c"), &request).await?;
    ensure!(created.get("error").is_none(), "{created}");
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await?;
    let next = format!("$JS.API.CONSUMER.MSG.NEXT.{name}.c");
    client.publish_with_reply(next, inbox, r#"{"batch":6}"#.into()).await?;
    for number in 0..6 {
        let message = messages.next().await.context("a message")?;
        let reply = message.reply.context("a reply subject")?;
        match number {
            0 | 1 | 4 => drop(client.request(reply, "+ACK".into()).await?),
            _ => {}
        }
    }
    Ok(())
}

/// Backs up all streams of one server, restores them on the other, and compares their observable contents.
async fn carried(test: &str, from: &Cluster, to: &Cluster, found: &mut Differences) -> Result<()> {
    let Some(cli) = tools::nats_cli() else {
        return skip::missing(test, "there is no nats command line");
    };
    let (source, target) = (from.client(0).await?, to.client(0).await?);
    let run = async |url: String, arguments: &[&str]| {
        tools::output(tokio::process::Command::new(&cli).args(["--server", &url]).args(arguments)).await
    };
    for config in streams() {
        fill(&source, &config).await?;
        let name = config["name"].as_str().context("a name")?;
        if config["storage"] == "memory" {
            // The CLI does not even send the request for a memory stream.
            let saved = backup(&source, name, &json!({})).await?;
            let request = json!({"config": saved.config, "state": saved.state});
            let answer = restore(&target, &request, &saved.archive, 100_000).await?;
            ensure!(answer.get("error").is_none(), "{answer}");
        } else {
            let dir = from.dir().join(format!("backup-{name}"));
            let dir = dir.to_str().context("a path")?;
            run(from.node(0).url(), &["stream", "backup", name, dir, "--no-progress"]).await?;
            ensure!(Path::new(dir).join("stream.arc.s2").exists(), "there is no archive of {name}");
            run(to.node(0).url(), &["stream", "restore", dir, "--no-progress"]).await?;
        }
        found.compare(name, &seen(&source, name).await?, &seen(&target, name).await?);
        let info =
            |client: Client| async move { api(&client, &format!("STREAM.INFO.{name}"), &json!({})).await };
        let (one, other) = (info(source.clone()).await?, info(target.clone()).await?);
        found.compare(name, &normalized(&one["config"]), &normalized(&other["config"]));
    }
    Ok(())
}

#[tokio::test]
async fn archives_of_nats_server_are_restored() -> Result<()> {
    let test = "archives_of_nats_server_are_restored";
    let Some(pair) = Pair::start(test, "").await? else { return Ok(()) };
    let mut found = Differences::default();
    carried(test, &pair.reference, &pair.subject, &mut found).await?;
    found.demand_none()
}

#[tokio::test]
async fn nats_server_restores_our_archives() -> Result<()> {
    let test = "nats_server_restores_our_archives";
    let Some(pair) = Pair::start(test, "").await? else { return Ok(()) };
    let mut found = Differences::default();
    carried(test, &pair.subject, &pair.reference, &mut found).await?;
    found.demand_none()
}

/// Backs up an origin, its mirror and a stream that sources it on one server, and restores all three on the
/// other. Returns the bodies in the mirror and the sourcing stream once the origin has two more messages.
async fn copies_carried(from: &Cluster, to: &Cluster) -> Result<[Vec<String>; 2]> {
    let (source, target) = (from.client(0).await?, to.client(0).await?);
    let has = async |client: &Client, name: &str, body: &str| {
        wait_until(&format!("{name} has {body:?} last"), PATIENCE, async || {
            let seen = seen(client, name).await?;
            let messages = seen["messages"].as_array().context("messages")?;
            let bodies: Vec<String> =
                messages.iter().map(|message| decoded(&message["data"])).collect::<Result<_>>()?;
            Ok(bodies.last().is_some_and(|last| last == body).then_some(bodies))
        })
        .await
    };
    for config in [
        json!({"name": "O", "subjects": ["o"]}),
        json!({"name": "M", "mirror": {"name": "O"}}),
        json!({"name": "S", "sources": [{"name": "O", "subject_transforms": [{"src": "o", "dest": "s"}]}]}),
    ] {
        let name = config["name"].as_str().context("a name")?;
        let created = api(&source, &format!("STREAM.CREATE.{name}"), &config).await?;
        ensure!(created.get("error").is_none(), "{created}");
    }
    for number in 1..=5_u32 {
        source.request("o", number.to_string().into()).await?;
    }
    for name in ["O", "M", "S"] {
        has(&source, name, "5").await?;
        let saved = backup(&source, name, &json!({})).await?;
        let request = json!({"config": saved.config, "state": saved.state});
        let answer = restore(&target, &request, &saved.archive, 100_000).await?;
        ensure!(answer["state"]["messages"] == 5, "{answer}");
    }
    for body in ["six", "seven"] {
        target.request("o", body.into()).await?;
    }
    Ok([has(&target, "M", "seven").await?, has(&target, "S", "seven").await?])
}

#[tokio::test]
async fn mirrors_and_sourcing_streams_resume_after_a_restore_from_the_other_server() -> Result<()> {
    let test = "mirrors_and_sourcing_streams_resume_after_a_restore_from_the_other_server";
    let Some(pair) = Pair::start(test, "").await? else { return Ok(()) };
    let once = ["1", "2", "3", "4", "5", "six", "seven"];

    let [mirror, gathered] = copies_carried(&pair.reference, &pair.subject).await?;
    assert_eq!((mirror, gathered), (once.map(String::from).into(), once.map(String::from).into()));
    for server in [&pair.reference, &pair.subject] {
        let client = server.client(0).await?;
        for name in ["M", "S", "O"] {
            api(&client, &format!("STREAM.DELETE.{name}"), &json!({})).await?;
        }
    }

    let [mirror, gathered] = copies_carried(&pair.subject, &pair.reference).await?;
    assert_eq!(mirror, once);
    // nats-server treats a restored origin as a different stream, and sources it from the beginning.
    assert_eq!(gathered, [&once[..5], &once].concat());
    Ok(())
}

#[tokio::test]
async fn invalid_requests_are_refused_alike() -> Result<()> {
    let test = "invalid_requests_are_refused_alike";
    let Some(pair) = Pair::start(test, "").await? else { return Ok(()) };
    let mut found = Differences::default();
    let mut answers = [Vec::new(), Vec::new()];
    for (server, answers) in [&pair.reference, &pair.subject].into_iter().zip(&mut answers) {
        let client = server.client(0).await?;
        fill(&client, &json!({"name": "A", "subjects": ["a.>"]})).await?;
        let state = json!({"messages": 0, "bytes": 0, "first_seq": 0, "first_ts": "0001-01-01T00:00:00Z",
            "last_seq": 0, "last_ts": "0001-01-01T00:00:00Z", "consumer_count": 0});
        let config = |fields: Value| {
            let mut config = json!({"name": "B", "subjects": ["b"]});
            config.as_object_mut().expect("an object").extend(fields.as_object().expect("one").clone());
            json!({"config": config, "state": state})
        };
        // Not compared: nats-server restores more replicas than there are nodes; Levee refuses, as it does on
        // create.
        for (call, body) in [
            ("STREAM.SNAPSHOT.A", json!({})),
            ("STREAM.SNAPSHOT.NONE", json!({"deliver_subject": "x"})),
            ("STREAM.SNAPSHOT.A", json!({"deliver_subject": "x.*"})),
            ("STREAM.SNAPSHOT.A", json!({"no_consumers": true})),
            ("STREAM.SNAPSHOT.A", json!({"deliver_subject": "x", "unknown": 1})),
            ("STREAM.RESTORE.A", config(json!({"name": "A"}))),
            ("STREAM.RESTORE.B", json!({})),
            ("STREAM.RESTORE.B", config(json!({"name": "C"}))),
            ("STREAM.RESTORE.B", config(json!({"subjects": ["b..c"]}))),
            ("STREAM.RESTORE.B", config(json!({"retention": "never"}))),
            ("STREAM.RESTORE.B", config(json!({"max_age": 5}))),
        ] {
            answers.push((format!("{call} {body}"), normalized(&api(&client, call, &body).await?)));
        }
        // Restores of a truncated archive and of garbage, each declaring the state of the real stream.
        let saved = backup(&client, "A", &json!({})).await?;
        for (what, archive) in
            [("cut", &saved.archive[..saved.archive.len() - 10]), ("garbage", &[b'x'; 99][..])]
        {
            let request = json!({"config": {"name": "D", "subjects": ["d"]}, "state": saved.state});
            let answer = restore(&client, &request, archive, 500).await?;
            answers.push((what.to_owned(), answer["error"]["err_code"].clone()));
            let _ = api(&client, "STREAM.DELETE.D", &json!({})).await?;
        }
    }
    let [reference, subject] = answers;
    for ((step, one), (_, other)) in reference.iter().zip(&subject) {
        found.compare(step, one, other);
    }
    found.demand_none()
}
