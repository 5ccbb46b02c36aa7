//! The JetStream API imported under its own subjects, and what crosses an import besides plain requests.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, interest_spread};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::raw::{Message, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{client, create_stream, raw, store};

/// Only `A` and `OWN` have JetStream.
const ACCOUNTS: &str = r#"accounts {
  A {
    users [{ user: a, password: a }], jetstream: enabled
    exports [{ service: "$JS.API.>", response_type: stream }, { service: jobs }, { stream: "out.>" }]
    imports [{ service { account: ALL, subject: "served.>" } }]
  }
  ALL {
    users [{ user: all, password: all }]
    exports [{ service: "served.>" }]
    imports [
      { service { account: A, subject: "$JS.API.>" } }, { service { account: A, subject: jobs } }
      { stream { account: A, subject: "out.>" }, prefix: a }
    ]
  }
  INFO { users [{ user: info, password: info }], imports [{ service { account: A, subject: "$JS.API.INFO" } }] }
  PULL {
    users [{ user: pull, password: pull }]
    imports [{ service { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.*.*" } }]
  }
  OWN {
    users [{ user: own, password: own }], jetstream: enabled
    imports [{ service { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.*.*" } }]
  }
}
no_auth_user: a"#;

/// A cluster with the domain `hub`, and a client of `A`, which has the stream `JOBS` with these messages.
async fn start(nodes: usize, single: Vec<String>, messages: usize) -> Result<(Cluster, Client)> {
    let (extra, jetstream) = (ACCOUNTS.to_owned(), "domain: hub".to_owned());
    let cluster = Cluster::with(Setup { nodes, single, extra, jetstream, ..Setup::steady() }).await?;
    let a = client(&cluster, 0, "a").await?;
    let stream = json!({ "name": "JOBS", "subjects": ["jobs"], "allow_batched": true });
    create_stream(&a, stream).await?;
    store(&a, "jobs", 0..messages, 1).await?;
    Ok((cluster, a))
}

/// A hub of one server, and a leaf that is linked to it as this user.
async fn with_leaf(user: &str, messages: usize) -> Result<(Cluster, Client, Cluster, Port)> {
    let port = Port::take()?;
    let address = format!("127.0.0.1:{}", port.number());
    let (hub, a) = start(1, vec![format!("leafnodes {{ listen: \"{address}\" }}")], messages).await?;
    let extra =
        format!("server_name: edge\nleafnodes {{ remotes [{{ url: \"nats://{user}:{user}@{address}\" }}] }}");
    let leaf = Cluster::with(Setup { extra, name: "edge", ..Setup::default() }).await?;
    interest_spread(&[client(&hub, 0, user).await?, leaf.client(0).await?]).await?;
    Ok((hub, a, leaf, port))
}

async fn create_consumer(a: &Client, name: &str, deliver_subject: &str) -> Result<()> {
    let config = json!({ "durable_name": name, "deliver_subject": deliver_subject });
    api_ok(a, &format!("CONSUMER.CREATE.JOBS.{name}"), &json!({ "stream_name": "JOBS", "config": config }))
        .await
        .map(drop)
}

/// The response to a request, which must be the only one.
async fn only_response(requester: &mut Raw, subject: &str) -> Result<Message> {
    requester.publish(subject, "inbox", "", "").await?;
    let mut responses = requester.messages(1, Duration::from_millis(30)).await?;
    ensure!(responses.len() == 1, "{subject}: {responses:?}");
    Ok(responses.remove(0))
}

#[tokio::test]
async fn an_imported_request_gets_the_exporters_response_alone() -> Result<()> {
    let (cluster, a) = start(1, Vec::new(), 6).await?;
    create_consumer(&a, "C", "").await?;

    for prefix in ["$JS.API", "$JS.hub.API"] {
        let (stream_info, pull) =
            (format!("{prefix}.STREAM.INFO.JOBS"), format!("{prefix}.CONSUMER.MSG.NEXT.JOBS.C"));
        let ask = async |user: &str, subject: &str| {
            only_response(&mut raw(&cluster, 0, user, "SUB inbox 1\r\n").await?, subject).await
        };

        ensure!(ask("all", &stream_info).await?.payload.contains(r#""messages":6"#));
        ensure!(ask("info", &format!("{prefix}.INFO")).await?.payload.contains(r#""streams":1"#));
        ensure!(ask("info", &stream_info).await?.status() == "503");
        ensure!(ask("pull", &stream_info).await?.payload.contains("10039"));
        ensure!(ask("own", &stream_info).await?.payload.contains("10059"));
        for user in ["all", "pull", "own"] {
            let message = ask(user, &pull).await?;
            ensure!(message.subject == "jobs", "{user}: {message:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_pulls_with_the_hubs_domain_through_an_import() -> Result<()> {
    let (_hub, a, leaf, _port) = with_leaf("pull", 1).await?;
    create_consumer(&a, "C", "").await?;

    let mut worker = Raw::connect(leaf.node(0).address()).await?;
    worker.hello(&json!({})).await?;
    worker.send(b"SUB inbox 1\r\n").await?;

    ensure!(only_response(&mut worker, "$JS.hub.API.CONSUMER.MSG.NEXT.JOBS.C").await?.payload == "0");
    Ok(())
}

#[tokio::test]
async fn wildcards_behind_imports_and_leaf_links_start_no_push_consumer() -> Result<()> {
    let (hub, a, leaf, _port) = with_leaf("all", 1).await?;
    let (near, far) = (client(&hub, 0, "all").await?, leaf.client(0).await?);
    let _watchers = (near.subscribe(">").await?, far.subscribe(">").await?);
    interest_spread(&[near.clone(), far.clone()]).await?;
    let cases = [(&near, "out.1", "a.out.1"), (&far, "out.2", "a.out.2"), (&far, "served.3", "served.3")];

    for (number, (client, deliver_subject, imported)) in cases.into_iter().enumerate() {
        let name = format!("C{number}");
        create_consumer(&a, &name, deliver_subject).await?;
        let info = async || api_ok(&a, &format!("CONSUMER.INFO.JOBS.{name}"), &Value::Null).await;
        let idle = info().await?;
        ensure!(idle["push_bound"].is_null() && idle["num_pending"] == 1, "{idle}");

        let _worker = client.subscribe(imported).await?;
        wait_until("the consumer delivers", PATIENCE, async || {
            Ok((info().await?["num_pending"] == 0).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_fast_batch_crosses_a_singleton_service_from_any_server() -> Result<()> {
    let (cluster, _a) = start(3, Vec::new(), 1).await?;

    for node in 0..3 {
        let mut publisher = raw(&cluster, node, "all", "SUB in.> 1\r\n").await?;
        let reply = |position: &str| format!("in.b{node}.2.fail.{position}.$FI");
        for position in ["1.0", "2.1", "3.2"] {
            publisher.publish("jobs", &reply(position), "", "x").await?;
        }

        let first = publisher.next_message(PATIENCE).await?;
        ensure!(first.subject == reply("1.0") && first.payload.contains(r#""type":"ack""#), "{first:?}");
        let mut last = first;
        while last.payload.contains(r#""type":"ack""#) {
            last = publisher.next_message(PATIENCE).await?;
        }
        ensure!(last.subject == reply("3.2") && last.payload.contains(r#""count":3"#), "{last:?}");
        publisher.publish("jobs", "in.malformed.$FI", "", "x").await?;
        ensure!(publisher.next_message(PATIENCE).await?.payload.contains("err_code"));
    }
    Ok(())
}
