//! `levee status`.

use anyhow::{Result, ensure};
use levee_tests::client::leader;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::command::{INVALID, PROBLEMS, create_stream, levee, select_context};

#[tokio::test]
async fn streams_that_a_dead_server_affects_are_listed_first() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let (client, dir) = (cluster.client(0).await?, cluster.dir().to_owned());
    let urls: Vec<String> = cluster.nodes().iter().map(|node| node.url()).collect();
    select_context(&dir, &json!({"url": urls.join(",")}))?;
    for (name, replicas) in [("ONE", 1), ("A_THREE", 3)] {
        create_stream(&client, name, replicas).await?;
    }
    let status = async |code| levee(&dir, &["status", "--json"]).await?.json(code);
    let column = |status: &Value, list: &str, key: &str| -> Value {
        status[list].as_array().into_iter().flatten().map(|row| row[key].clone()).collect()
    };

    let healthy = wait_until("all is healthy", PATIENCE, async || status(0).await.map(Some)).await?;
    ensure!(column(&healthy, "servers", "name") == json!(["n1", "n2", "n3"]), "{healthy:#}");
    ensure!(column(&healthy, "streams", "messages") == json!([1, 1]), "{healthy:#}");
    ensure!(
        healthy["meta_leader"].is_string() && healthy["servers"][0]["version"] == env!("CARGO_PKG_VERSION")
    );
    ensure!(column(&healthy, "streams", "condition") == json!(["working", "working"]), "{healthy:#}");
    let victim = leader(&client, "ONE").await?;
    ensure!(healthy["streams"][1]["leader"] == victim, "{healthy:#}");

    let dead = cluster.index_of(&victim)?;
    cluster.kill(dead)?;
    wait_until("the status shows the failure", PATIENCE, async || {
        let status = status(PROBLEMS).await?;
        let expected = json!([["all replicas are offline"], [format!("{victim} is offline")]]);
        ensure!(column(&status, "streams", "problems") == expected, "{status:#}");
        ensure!(column(&status, "streams", "condition") == json!(["down", "at risk"]), "{status:#}");
        ensure!(status["stream_conditions"] == json!({"working": 0, "at_risk": 1, "down": 1}), "{status:#}");
        ensure!(
            status["streams"][0]["name"] == "ONE" && status["servers"][dead]["online"] == false,
            "{status:#}"
        );
        Ok(Some(()))
    })
    .await?;
    let text = levee(&dir, &["status"]).await?.stdout;
    ensure!(text.starts_with("SEVERITY") && text.contains("runbooks.md#leveeserverdown\n"), "{text}");
    let mut streams = text.lines().skip_while(|line| !line.starts_with("ACCOUNT"));
    ensure!(streams.nth(1).is_some_and(|line| line.contains("ONE")), "{text}");
    ensure!(text.contains("is UNHEALTHY") && text.contains("2 of 3 servers online"), "{text}");
    ensure!(text.ends_with("1 stream at risk, 1 down.\n"), "{text}");

    cluster.kill(cluster.other_than(dead)?)?;
    wait_until("the status shows the lost quorum", PATIENCE, async || {
        let status = status(PROBLEMS).await?;
        ensure!(status["problems"] == json!(["the cluster has no meta leader"]), "{status:#}");
        ensure!(column(&status, "streams", "leader") == json!([null, null]), "{status:#}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn internal_streams_are_listed_last() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let client = cluster.client(0).await?;
    for name in ["$INTERNAL", "ORDERS"] {
        create_stream(&client, name, 1).await?;
    }

    let status = levee(cluster.dir(), &["status", "--json", "-s", &cluster.node(0).url()]).await?.json(0)?;

    ensure!(
        status["streams"][0]["name"] == "ORDERS" && status["streams"][1]["name"] == "$INTERNAL",
        "{status:#}"
    );
    Ok(())
}

#[tokio::test]
async fn a_user_with_permissions_is_refused_and_not_shown_an_unhealthy_server() -> Result<()> {
    let extra =
        "authorization { users [{user: a, password: a, permissions { publish: '>' }}] }\nno_auth_user: a";
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;

    let status = levee(cluster.dir(), &["status", "-s", &cluster.node(0).url()]).await?;

    status.refused("or a user without permissions").map(drop)
}

#[tokio::test]
async fn with_accounts_the_system_account_is_needed_and_may_use_an_nkey() -> Result<()> {
    let key = nkeys::KeyPair::new_user();
    let extra = format!(
        "accounts {{ A {{ users [{{user: a, password: a}}], jetstream: enabled }}, S {{ users [{{nkey: {}}}] }} }}\n\
         system_account: S\nno_auth_user: a",
        key.public_key()
    );
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let (dir, url) = (cluster.dir(), cluster.node(0).url());
    create_stream(&cluster.client(0).await?, "ORDERS", 1).await?;
    std::fs::write(dir.join("user.nk"), key.seed()?)?;

    levee(dir, &["status", "-s", &url]).await?.refused("connect as a user of the system account")?;
    levee(dir, &["status", "-s", &url, "--nkey", "missing.nk"]).await?.ended(INVALID, "read missing.nk")?;
    let by_flag = levee(dir, &["status", "--json", "-s", &url, "--nkey", "user.nk"]).await?.json(0)?;
    select_context(dir, &json!({"url": url, "nkey": dir.join("user.nk")}))?;
    let by_context = levee(dir, &["status", "--json"]).await?.json(0)?;

    ensure!(
        by_flag["streams"][0]["account"] == "A" && by_flag["streams"][0]["leader"] == "n1",
        "{by_flag:#}"
    );
    ensure!(by_context["streams"] == by_flag["streams"], "{by_context:#}");
    Ok(())
}
