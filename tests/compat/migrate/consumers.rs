//! Consumers with pending messages, in a cluster that does not report which those are.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, Request};
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::command::{Terminal, migrate};
use super::{create, create_consumer, fill, publish, take};
use crate::pair::Pair;

const REPEATS: &str = "consumer billing resumes at its ack floor and repeats up to 3 acknowledged messages";

/// Creates a stream with 21 messages, whose subjects end with their sequence modulo 7.
async fn create_filled(source: &Client, stream: &str, retention: &str) -> Result<()> {
    let subjects = [format!("{stream}.>")];
    create(source, json!({"name": stream, "subjects": subjects, "num_replicas": 3, "retention": retention}))
        .await?;
    for seq in 1..=21 {
        publish(source, &format!("{stream}.{}", seq % 7), &seq.to_string()).await?;
    }
    Ok(())
}

/// Creates a consumer, which takes a message for each character and acknowledges those with a `+`.
async fn work(source: &Client, stream: &str, name: &str, config: Value, acks: &str) -> Result<()> {
    create_consumer(source, stream, name, config).await?;
    for ack in acks.chars() {
        take(source, stream, name, ack == '+').await?;
    }
    wait_until("the deliveries are replicated", PATIENCE, async || {
        let info = api_ok(source, &format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null).await?;
        Ok((info["delivered"]["consumer_seq"] == acks.len()).then_some(()))
    })
    .await
}

/// Acknowledges all that a consumer has left, and returns the sequences in order.
async fn remaining(target: &Client, stream: &str, name: &str) -> Result<Vec<u64>> {
    let info = api_ok(target, &format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null).await?;
    let count: u64 = ["num_pending", "num_ack_pending"].iter().filter_map(|field| info[field].as_u64()).sum();
    let mut seqs = Vec::new();
    for _ in 0..count {
        seqs.push(take(target, stream, name, true).await?);
    }
    seqs.sort_unstable();
    Ok(seqs)
}

#[tokio::test]
async fn consumers_get_neither_finished_messages_nor_those_before_their_start() -> Result<()> {
    let Some(pair) = Pair::of("consumers_get_neither_finished_messages", 3).await? else { return Ok(()) };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create_filled(&source, "S", "limits").await?;
    create_filled(&source, "QUEUE", "workqueue").await?;
    let of_two = |policy: &str| json!({"deliver_policy": policy, "filter_subjects": ["S.1", "S.3"]});
    let cases = [
        ("S", "plain", json!({}), "-+++++++++++++++++++", vec![1, 21, 22]),
        ("S", "filtered", of_two("all"), "+-+++", vec![3, 17, 22]),
        ("S", "unacked", of_two("all"), "+++--", vec![10, 15, 17, 22]),
        ("S", "last", json!({"deliver_policy": "last"}), "-", vec![21, 22]),
        ("S", "last_filtered", of_two("last"), "-", vec![17, 22]),
        ("S", "last_unused", of_two("last"), "", vec![17, 22]),
        ("S", "last_of_each", of_two("last_per_subject"), "-", vec![15, 17, 22]),
        ("QUEUE", "worker", json!({"filter_subject": "QUEUE.1"}), "-+-", vec![1, 15]),
    ];
    for (stream, name, config, acks, _) in &cases {
        work(&source, stream, name, config.clone(), acks).await?;
    }
    fill(&source, "S", 1).await?;

    let report = migrate(&pair.reference, &pair.subject, &["--cutover", "--yes", "--idle", "500ms"]).await?;

    assert_eq!(report.succeeded()?["warnings"], json!([]));
    for (stream, name, _, _, expected) in cases {
        assert_eq!(remaining(&target, stream, name).await?, expected, "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn a_backlog_in_lanes_is_neither_skipped_nor_repeated() -> Result<()> {
    let (old, new) = (Cluster::one().await?, Cluster::one().await?);
    let (source, target) = (old.client(0).await?, new.client(0).await?);
    create(&source, json!({"name": "S", "subjects": ["S.>"]})).await?;
    for (id, subject) in ["S.big", "S.big", "S.big", "S.small"].into_iter().enumerate() {
        publish(&source, subject, &id.to_string()).await?;
    }
    let config =
        |fair: &str| json!({"filter_subjects": ["S.big", "S.small"], "metadata": {"levee.fair": fair}});
    work(&source, "S", "worker", config("token:2"), "++").await?;
    // Now neither the options nor the pending count show the backlog.
    create_consumer(&source, "S", "worker", config("none")).await?;
    fill(&source, "S", 7).await?;

    migrate(&old, &new, &["--cutover", "--yes", "--idle", "500ms"]).await?.succeeded()?;

    assert_eq!(remaining(&target, "S", "worker").await?, [2, 3]);
    Ok(())
}

#[tokio::test]
async fn a_job_that_was_pending_at_a_filter_change_is_delivered_or_named() -> Result<()> {
    let Some(pair) = Pair::of("a_job_that_was_pending_at_a_filter_change", 3).await? else { return Ok(()) };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create_filled(&source, "S", "limits").await?;
    let moved = [("unacked", "-", "S.3"), ("as_many", "-", "S.1"), ("acked", "+-+", "S.3")];
    for (name, acks, filter) in moved {
        work(&source, "S", name, json!({"filter_subject": "S.2"}), acks).await?;
        create_consumer(&source, "S", name, json!({"filter_subject": filter})).await?;
    }
    // Three deliveries for the messages 1 to 3, of which the first is not the pending one.
    create_consumer(&source, "S", "widened", json!({"filter_subjects": ["S.2", "S.3"]})).await?;
    let pull = Request::new().inbox(source.new_inbox()).payload("1".into());
    let job = source.send_request("$JS.API.CONSUMER.MSG.NEXT.S.widened", pull).await?;
    source.request(job.reply.context("a job")?, "-NAK".into()).await?;
    for (seq, ack) in [(2, false), (3, true)] {
        assert_eq!(take(&source, "S", "widened", ack).await?, seq);
    }
    create_consumer(&source, "S", "widened", json!({})).await?;

    for flags in [&["--dry-run"][..], &["--cutover", "--yes", "--idle", "500ms"]] {
        let warnings =
            migrate(&pair.reference, &pair.subject, flags).await?.succeeded()?["warnings"].to_string();
        for (name, ..) in moved {
            assert!(warnings.contains(&format!("consumer {name} skips any pending")), "{name}: {warnings}");
        }
    }
    assert!(remaining(&target, "S", "widened").await?.contains(&2));
    Ok(())
}

#[tokio::test]
async fn repeats_are_counted_in_the_plan_and_need_consent_at_a_terminal() -> Result<()> {
    let Some(pair) = Pair::of("repeats_are_counted_in_the_plan", 3).await? else { return Ok(()) };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    let streams = ["ASKED", "TYPED", "SCRIPTED"];
    for stream in streams {
        create_filled(&source, stream, "limits").await?;
        work(&source, stream, "billing", json!({}), "+-++-+").await?;
    }
    let run = async |flags: &[&str]| migrate(&pair.reference, &pair.subject, flags).await?.succeeded();
    let count_warnings = |report: Value| report["warnings"].to_string().matches(REPEATS).count();

    assert_eq!(count_warnings(run(&["--dry-run"]).await?), streams.len());

    for (answer, outcome) in [("n", "no stream was cut over"), ("y", "Cut over.")] {
        ensure!(publish(&target, "ASKED.1", "early").await.is_err());
        let mut terminal =
            Terminal::start(&pair.reference, &pair.subject, "--stream ASKED --idle 0s --cutover")?;
        terminal.answer("[y/N]", "y").await?;
        terminal.shows(REPEATS).await?;
        terminal.answer("[y/N]", answer).await?;
        terminal.shows(outcome).await?;
    }

    let mut terminal = Terminal::start(&pair.reference, &pair.subject, "--stream TYPED --idle 0s")?;
    terminal.answer("type `cutover`", "cutover").await?;
    terminal.shows(REPEATS).await?;
    terminal.answer("type `cutover` again", "cutover").await?;
    terminal.shows("Cut over.").await?;

    assert_eq!(count_warnings(run(&["--cutover", "--yes", "--idle", "0s"]).await?), 1);
    for stream in streams {
        assert_eq!(remaining(&target, stream, "billing").await?, Vec::from_iter(2..=21), "{stream}");
    }
    Ok(())
}
