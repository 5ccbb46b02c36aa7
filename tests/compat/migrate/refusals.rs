//! Refusals and authentication of `levee migrate`.

use std::time::Duration;

use anyhow::Result;
use async_nats::ConnectOptions;
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use levee_tests::ports::Port;
use levee_tests::secured::Secured;
use levee_tests::{skip, tools};
use rcgen::CertificateParams;
use serde_json::{Value, json};

use super::command::{Ended, Follower, command, migrate};
use super::{BACKLOG, create, fill, info, publish};
use crate::pair::Pair;

/// The example key pair of the NATS documentation.
const SEED: &str = "SUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY";
const PUBLIC_KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

#[tokio::test]
async fn conflicts_and_bad_flags_are_refused_before_anything_changes() -> Result<()> {
    let Some(pair) = Pair::start("conflicts_and_bad_flags_are_refused_before_anything_changes", "").await?
    else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    let run = async |flags: &[&str]| migrate(&pair.reference, &pair.subject, flags).await;
    run(&["--once"]).await?.failed("the source has no streams")?;
    for name in ["FREE", "TAKEN", "SHARED"] {
        create(&source, json!({"name": name, "subjects": [format!("{}.>", name.to_lowercase())]})).await?;
        fill(&source, &name.to_lowercase(), 3).await?;
    }
    create(&target, json!({"name": "TAKEN", "subjects": ["taken.>", "shared.1"]})).await?;
    publish(&target, "taken.1", "own").await?;

    run(&["--cutover", "--yes"]).await?.failed("nothing was changed")?;
    run(&["--once", "--stream", "TAKEN"]).await?.failed("already has a stream with this name")?;
    run(&["--once", "--stream", "SHARED"]).await?.failed("overlaps with stream TAKEN")?;
    run(&["--once", "--stream", "ABSENT"]).await?.failed("the source has no stream ABSENT")?;
    run(&["--once", "--stream", "FREE", "--replicas", "3"]).await?.failed("needs 3 replicas")?;
    run(&["--cutover", "--stream", "FREE"]).await?.failed("pass --yes")?;
    let invalid = run(&["--once", "--from-context", "absent.json"]).await?;
    assert!(invalid.code == Some(2) && invalid.stderr.contains("absent.json does not exist"), "{invalid:?}");
    migrate(&pair.subject, &pair.subject, &["--once"])
        .await?
        .failed("already has a stream with this name")?;
    let (nats, levee, unused) = (pair.reference.node(0).url(), pair.subject.node(0).url(), Port::take()?);
    let swapped = ["--from", &levee, "--server", &nats, "--timeout", "2s"];
    Ended::of(&mut command(&swapped)?).await?.failed("the target must be a Levee cluster")?;
    let closed = format!("127.0.0.1:{}", unused.number());
    Ended::of(&mut command(&["--from", &closed, "--server", &levee])?)
        .await?
        .failed("the source: connect to")?;

    assert_eq!(api_ok(&target, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["TAKEN"]));
    assert_eq!(info(&target, "TAKEN").await?["state"]["messages"], 1);

    // A copy is not continued from another stream of the same name.
    run(&["--once", "--stream", "FREE"]).await?.succeeded()?;
    api_ok(&source, "STREAM.DELETE.FREE", &Value::Null).await?;
    create(&source, json!({"name": "FREE", "subjects": ["free.>"]})).await?;
    run(&["--once", "--stream", "FREE"]).await?.failed("unfinished copy of another stream")?;
    assert_eq!(info(&target, "FREE").await?["state"]["messages"], 3);
    Ok(())
}

#[tokio::test]
async fn a_source_that_is_still_written_is_not_cut_over() -> Result<()> {
    let Some(pair) = Pair::start("a_source_that_is_still_written_is_not_cut_over", "").await? else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create(&source, json!({"name": "BUSY", "subjects": ["busy.>"]})).await?;
    let load = async {
        for number in 0_u64.. {
            publish(&source, "busy.1", &number.to_string()).await?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(())
    };
    let attempts = async {
        let flags = ["--idle", "2s", "--wait", "0s"];
        let mut follower = Follower::start(&pair.reference, &pair.subject, &flags)?;
        follower.report("in_sync").await?;
        follower.request_cutover()?;
        follower.report("cutover_refused").await?;
        follower.kill().await?;
        let ended =
            migrate(&pair.reference, &pair.subject, &[&flags[..], &["--cutover", "--yes"]].concat()).await?;
        ended.failed("BUSY is still in use on the source: it is receiving new messages")
    };
    tokio::select! {
        ended = load => ended?,
        ended = attempts => ended?,
    }
    assert!(publish(&target, "busy.1", "early").await.is_err(), "the copy is still a standby");
    Ok(())
}

#[tokio::test]
async fn contexts_name_both_sides_and_the_source_may_need_tls_and_an_nkey() -> Result<()> {
    let Some(program) = tools::nats_server() else {
        return skip::missing(
            "contexts_name_both_sides_and_the_source_may_need_tls_and_an_nkey",
            "there is no nats-server",
        );
    };
    let users = format!("authorization {{ users: [{{ nkey: {PUBLIC_KEY} }}] }}");
    let secured = Secured::start(Some(program), "verify: true", &users).await?;
    let target = Cluster::one().await?;
    let (own, url) =
        (secured.certify("client", CertificateParams::default())?, secured.cluster.node(0).url());
    let source = ConnectOptions::with_nkey(SEED.to_owned())
        .add_root_certificates(secured.authority())
        .add_client_certificate(own.certificate.clone(), own.key.clone())
        .connect(&url)
        .await?;
    create(&source, json!({"name": "ORDERS", "subjects": ["orders.>"]})).await?;
    fill(&source, "orders", BACKLOG).await?;
    let (home, contexts) = (target.dir(), target.dir().join(".config/nats/context"));
    std::fs::create_dir_all(&contexts)?;
    std::fs::write(home.join("user.nk"), SEED)?;
    let old = json!({"url": url, "nkey": "~/user.nk", "ca": secured.authority(), "cert": own.certificate, "key": own.key});
    std::fs::write(contexts.join("old.json"), old.to_string())?;
    std::fs::write(contexts.join("new.json"), json!({"url": target.node(0).url()}).to_string())?;
    std::fs::write(home.join(".config/nats/context.txt"), "new\n")?;

    let ended = Ended::of(command(&["--once", "--from-context", "old"])?.env("HOME", home)).await?;

    assert_eq!(ended.succeeded()?["streams"][0]["verified"], BACKLOG);
    assert!(!ended.stderr.contains("message gets"), "the bulk reader did not connect: {}", ended.stderr);
    assert_eq!(info(&target.client(0).await?, "ORDERS").await?["state"]["messages"], BACKLOG);
    Ok(())
}
