//! The names, labels and values in `/metrics`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api_ok, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{
    HOUR, ODD_DESCRIPTION, ODD_NAME, ack, create_consumer, create_stream, create_stream_with, fetch, publish,
};
use crate::scrape::Scrape;

/// The labels of prometheus-nats-exporter 0.20. Each level has those of the levels before it too.
const SERVER: &[&str] = &["server_id", "server_name", "cluster", "domain", "meta_leader", "is_meta_leader"];
const ACCOUNT: &[&str] = &["account", "account_name", "account_id"];
const STREAM: &[&str] = &["stream_name", "stream_leader", "is_stream_leader", "stream_raft_group"];
const CONSUMER: &[&str] = &["consumer_name", "consumer_leader", "is_consumer_leader", "consumer_desc"];

/// The `/varz` fields that the exporter's dashboards query.
const STOCK_VARZ: &[&str] = &[
    "connections",
    "cpu",
    "in_bytes",
    "in_msgs",
    "mem",
    "out_bytes",
    "out_msgs",
    "slow_consumers",
    "subscriptions",
    "jetstream_config_max_memory",
    "jetstream_config_max_storage",
    "jetstream_stats_memory",
    "jetstream_stats_storage",
];

/// Three servers whose leaders stay where they are.
async fn three() -> Result<Cluster> {
    Cluster::with(Setup { nodes: 3, extra: "levee { balance_leaders: false }".into(), ..Setup::default() })
        .await
}

#[tokio::test]
async fn the_stock_dashboards_find_the_exporters_names_labels_and_values() -> Result<()> {
    let cluster = three().await?;
    let client = cluster.client(0).await?;
    create_stream(&client, "S", 3).await?;
    create_consumer(&client, "S", "C", json!({ "filter_subject": "S.a" })).await?;
    for subject in ["S.a", "S.b", "S.a", "S.a", "S.a", "S.a", "S.a"] {
        publish(&client, subject).await?;
    }
    ack(&client, &fetch(&client, "S", "C").await?).await?;
    fetch(&client, "S", "C").await?;
    fetch(&client, "S", "C").await?;
    let bytes =
        api_ok(&client, "STREAM.INFO.S", &Value::Null).await?["state"]["bytes"].as_f64().context("bytes")?;
    let leading = cluster.index_of(&leader(&client, "S").await?)?;
    let node = cluster.node(leading);

    let scrape = Scrape::until(node, "nats_consumer_num_ack_pending", &[], 2).await?;

    let server_id = node.monitoring("/varz").await?["server_id"].as_str().context("id")?.to_owned();
    for field in STOCK_VARZ {
        let name = format!("nats_varz_{field}");
        assert_eq!(scrape.label_values(&name, "server_id"), [server_id.as_str()], "{name}");
    }
    let (of_server, of_account) = (SERVER.to_vec(), [SERVER, ACCOUNT].concat());
    let (of_stream, of_consumer) =
        ([SERVER, ACCOUNT, STREAM].concat(), [SERVER, ACCOUNT, STREAM, CONSUMER].concat());
    let expected = [
        ("nats_server_total_streams", &of_server, 1.0),
        ("nats_server_total_consumers", &of_server, 1.0),
        ("nats_server_total_messages", &of_server, 7.0),
        ("nats_account_storage_used", &of_account, bytes),
        ("nats_stream_total_messages", &of_stream, 7.0),
        ("nats_stream_total_bytes", &of_stream, bytes),
        ("nats_stream_first_seq", &of_stream, 1.0),
        ("nats_stream_last_seq", &of_stream, 7.0),
        ("nats_stream_subject_count", &of_stream, 2.0),
        ("nats_stream_limit_bytes", &of_stream, -1.0),
        ("nats_consumer_num_pending", &of_consumer, 3.0),
        ("nats_consumer_delivered_consumer_seq", &of_consumer, 3.0),
        ("nats_consumer_delivered_stream_seq", &of_consumer, 4.0),
        ("nats_consumer_ack_floor_consumer_seq", &of_consumer, 1.0),
    ];
    for (name, labels, value) in expected {
        let sample = scrape.family(name).next().context(name)?;
        let has: BTreeSet<&str> = sample.labels.keys().map(String::as_str).collect();
        assert_eq!((has, sample.value), (labels.iter().copied().collect(), value), "{name}");
    }
    let here =
        [("server_id", server_id.as_str()), ("cluster", cluster.name()), ("stream_leader", node.name())];
    assert_eq!(scrape.sum("nats_consumer_num_pending", &here), Some(3.0));
    scrape.lint().await?;

    let follower = cluster.node(cluster.other_than(leading)?);
    let follows = [("is_stream_leader", "false"), ("stream_leader", node.name())];
    let scrape = Scrape::until(follower, "nats_stream_total_messages", &follows, 7).await?;
    assert_eq!(scrape.sum("nats_consumer_num_pending", &[]), None);
    scrape.lint().await
}

#[tokio::test]
async fn odd_names_stay_inside_their_labels() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    create_stream(&client, ODD_NAME, 1).await?;
    create_consumer(&client, ODD_NAME, ODD_NAME, json!({ "description": ODD_DESCRIPTION })).await?;
    create_consumer(&client, ODD_NAME, "long", json!({ "description": "é".repeat(1000) })).await?;
    create_stream_with(&client, &json!({ "name": "M", "mirror": { "name": ODD_NAME } })).await?;
    let source = |filter| json!({ "name": ODD_NAME, "filter_subject": format!("{ODD_NAME}.{filter}") });
    create_stream_with(&client, &json!({ "name": "T", "sources": [source("a"), source("b")] })).await?;
    publish(&client, &format!("{ODD_NAME}.a")).await?;

    let own = [("stream", ODD_NAME), ("consumer", ODD_NAME)];
    let scrape = Scrape::until(cluster.node(0), "levee_consumer_lag_messages", &own, 1).await?;

    let described = scrape.label_values("nats_consumer_num_pending", "consumer_desc");
    assert_eq!(described, [ODD_DESCRIPTION.to_owned(), "é".repeat(128)]);
    assert_eq!(scrape.label_values("nats_stream_mirror_lag", "mirror_name"), [ODD_NAME]);
    assert_eq!(scrape.label_values("nats_stream_source_lag", "source_name"), [ODD_NAME]);
    assert_eq!(scrape.sum("injected_total", &[]), None);
    scrape.lint().await
}

#[tokio::test]
async fn a_server_without_jetstream_says_so() -> Result<()> {
    let mut cluster =
        Cluster::with(Setup { started: 0, jetstream: "enabled: false".into(), ..Setup::default() }).await?;
    cluster.start(0)?;

    let scrape = Scrape::until(cluster.node(0), "levee_healthy", &[], 1).await?;

    assert_eq!(scrape.sum("nats_server_jetstream_disabled", &[]), Some(1.0));
    assert_eq!(scrape.sum("levee_meta_has_leader", &[]), None);
    scrape.lint().await
}

#[tokio::test]
async fn the_lag_in_seconds_is_the_age_of_the_oldest_unfinished_message() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let lag = async || {
        let scrape = Scrape::of(cluster.node(0)).await?;
        let seconds = scrape.sum("levee_consumer_lag_seconds", &[]).context("no lag in seconds")?;
        anyhow::Ok((scrape.sum("levee_consumer_lag_messages", &[]).context("no lag")?, seconds))
    };
    let aged = async |seconds: f64| {
        wait_until("the message has aged", PATIENCE, async || Ok((lag().await?.1 > seconds).then_some(())))
            .await
    };
    create_stream(&client, "S", 1).await?;
    create_consumer(&client, "S", "C", json!({ "filter_subject": "S.a" })).await?;
    publish(&client, "S.other").await?;
    assert_eq!(lag().await?, (0.0, 0.0));

    publish(&client, "S.a").await?;
    publish(&client, "S.other").await?;
    aged(1.0).await?;
    let second_published = Instant::now();
    publish(&client, "S.a").await?;
    let first = fetch(&client, "S", "C").await?;
    let (messages, seconds) = lag().await?;
    assert!(messages == 2.0 && seconds > 1.0, "an unacked message counts: {messages}, {seconds}");

    ack(&client, &first).await?;
    let (messages, seconds) = lag().await?;
    assert!(
        messages == 1.0 && seconds < second_published.elapsed().as_secs_f64() + 0.1,
        "{messages}, {seconds}"
    );

    aged(1.0).await?;
    let third_published = Instant::now();
    publish(&client, "S.a").await?;
    api_ok(&client, "STREAM.MSG.DELETE.S", &json!({ "seq": 4, "no_erase": true })).await?;
    let (messages, seconds) = lag().await?;
    assert!(
        messages == 1.0 && seconds < third_published.elapsed().as_secs_f64() + 0.1,
        "{messages}, {seconds}"
    );

    ack(&client, &fetch(&client, "S", "C").await?).await?;
    assert_eq!(lag().await?, (0.0, 0.0));
    Ok(())
}

#[tokio::test]
async fn the_caps_keep_the_oldest_streams_and_durable_consumers_and_reload() -> Result<()> {
    let caps = "max_streams: 2, max_consumers: 2";
    let cluster =
        Cluster::with(Setup { extra: format!("levee {{ metrics {{ {caps} }} }}"), ..Setup::default() })
            .await?;
    let (client, node) = (cluster.client(0).await?, cluster.node(0));
    for stream in ["C", "B", "A"] {
        create_stream(&client, stream, 1).await?;
        create_consumer(&client, stream, &format!("durable-{stream}"), Value::Null).await?;
    }
    create_consumer(&client, "C", "brief", json!({ "durable_name": "", "inactive_threshold": HOUR })).await?;

    let scrape = Scrape::until(node, "levee_metrics_omitted", &[("kind", "consumer")], 2).await?;
    assert_eq!(scrape.label_values("nats_stream_last_seq", "stream_name"), ["B", "C"]);
    assert_eq!(scrape.label_values("nats_consumer_num_pending", "consumer_name"), ["durable-B", "durable-C"]);
    assert_eq!(scrape.label_values("levee_consumer_lag_seconds", "consumer"), ["durable-B", "durable-C"]);
    assert_eq!(scrape.sum("levee_metrics_omitted", &[("kind", "stream")]), Some(1.0));
    assert_eq!(scrape.sum("nats_server_total_consumers", &[]), Some(4.0));

    api_ok(&client, "STREAM.DELETE.C", &Value::Null).await?;
    let scrape = Scrape::until(node, "levee_metrics_omitted", &[], 0).await?;
    assert_eq!(scrape.label_values("nats_stream_last_seq", "stream_name"), ["A", "B"]);

    cluster.reload(0, &[(caps, "max_streams: 0")], "levee.metrics.max_streams = 0").await?;
    let scrape = Scrape::until(node, "levee_metrics_omitted", &[], 4).await?;
    let names_stream = |label: &String| label.starts_with("stream");
    assert!(!scrape.samples.iter().any(|sample| sample.labels.keys().any(names_stream)));
    assert_eq!(scrape.sum("levee_stream_replicas", &[("role", "leader")]), Some(2.0));
    Ok(())
}

#[tokio::test]
async fn lost_servers_show_as_elections_lag_and_a_quorum_at_risk_and_then_lost() -> Result<()> {
    let mut cluster = three().await?;
    let client = cluster.any_client().await?;
    create_stream(&client, "S", 3).await?;
    replicas_current(&client, "S", 3).await?;
    let lost_name = leader(&client, "S").await?;
    let lost = cluster.index_of(&lost_name)?;
    Scrape::until(cluster.node(lost), "levee_stream_quorum_at_risk", &[], 0).await?;
    let witness = cluster.other_than(lost)?;
    let elections = Scrape::of(cluster.node(witness)).await?.sum("levee_raft_elections_total", &[]);

    cluster.kill(lost)?;
    let client = cluster.client(witness).await?;
    for _ in 0..5 {
        publish(&client, "S.a").await?;
    }

    let leading = cluster.index_of(&leader(&client, "S").await?)?;
    let scrape = Scrape::until(cluster.node(leading), "levee_streams_quorum_at_risk", &[], 1).await?;
    let of_lost = [("server", lost_name.as_str())];
    assert_eq!(scrape.sum("levee_stream_quorum_at_risk", &[("stream", "S")]), Some(1.0));
    assert!(scrape.sum("levee_stream_replica_lag_entries", &of_lost) >= Some(5.0));
    assert!(scrape.sum("levee_replica_lag_max_entries", &of_lost) >= Some(5.0));
    assert!(scrape.sum("levee_raft_commit_seconds_bucket", &[("le", "+Inf")]) >= Some(5.0));
    assert!(scrape.sum("levee_apply_lock_seconds_bucket", &[("le", "+Inf")]) >= Some(5.0));
    assert!(scrape.sum("levee_read_lock_seconds_bucket", &[("le", "+Inf")]) >= Some(1.0));
    assert!(scrape.sum("levee_storage_fsync_seconds_bucket", &[("le", "+Inf")]) >= Some(5.0));
    let scrape = Scrape::until(cluster.node(witness), "levee_member_connected", &of_lost, 0).await?;
    assert!(scrape.sum("levee_raft_elections_total", &[]) > elections);
    assert_eq!(scrape.sum("levee_streams_without_quorum", &[]), Some(0.0));

    cluster.kill(cluster.other_than(witness)?)?;

    let node = cluster.node(witness);
    Scrape::until(node, "levee_streams_without_quorum", &[], 1).await?;
    Scrape::until(node, "levee_stream_replicas", &[("role", "leaderless")], 1).await?;
    let scrape = Scrape::until(node, "levee_meta_has_leader", &[], 0).await?;
    assert_eq!(scrape.sum("levee_healthy", &[]), Some(0.0));
    Ok(())
}

#[tokio::test]
async fn scrapes_resume_no_quiesced_group() -> Result<()> {
    let cluster = three().await?;
    let client = cluster.client(0).await?;
    create_stream(&client, "S", 3).await?;
    // With a backlog, with an unacked message, and with only messages that do not match.
    for (name, filter) in [("behind", "S.*"), ("unacked", "S.a"), ("unmatched", "S.none")] {
        create_consumer(&client, "S", name, json!({ "filter_subject": filter })).await?;
    }
    for subject in ["S.b", "S.a", "S.b"] {
        publish(&client, subject).await?;
    }
    fetch(&client, "S", "unacked").await?;

    // A scrape that touched the stream would also keep it from quiescing.
    let mut resumes = Vec::new();
    for node in cluster.nodes() {
        let quiesced = wait_until("the stream quiesces", 2 * PATIENCE, async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let scrape = Scrape::of(node).await?;
            Ok((scrape.sum("levee_stream_replicas_quiesced", &[]) == Some(1.0)).then_some(scrape))
        });
        resumes.push(quiesced.await?.sum("levee_raft_resumes_total", &[]));
    }
    let mut lags = 0.0;
    for (node, resumes) in cluster.nodes().iter().zip(&resumes).cycle().take(30) {
        let scrape = Scrape::of(node).await?;
        assert_eq!(scrape.sum("levee_stream_replicas_quiesced", &[]), Some(1.0));
        assert_eq!(scrape.sum("levee_raft_resumes_total", &[]), *resumes);
        lags += scrape.sum("levee_consumer_lag_messages", &[]).unwrap_or_default();
    }
    assert_eq!(lags, 40.0, "each of the leader's ten scrapes reports the consumers");

    // The counter does notice a resume.
    publish(&client, "S.a").await?;
    wait_until("the publish resumes the replica", PATIENCE, async || {
        let now = Scrape::of(cluster.node(0)).await?.sum("levee_raft_resumes_total", &[]);
        ensure!(now > resumes[0], "{now:?} resumes");
        Ok(Some(()))
    })
    .await
}
