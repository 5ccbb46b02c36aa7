//! The NATS clients: a work queue with dead letters and a source, and a stream that republishes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{HeaderMap, Request};
use futures::future::join_all;
use levee_tests::client::{api_ok, pull};
use levee_tests::sites::{ATTEMPT_TIMEOUT, Route};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::ledger::Seen;
use super::{Application, PAUSE};

const BATCH: usize = 16;
const PULL_TIME: Duration = Duration::from_millis(50);

pub(super) async fn create(route: &Route) -> Result<()> {
    let client = route.client(route.active());
    for mut config in [
        json!({ "name": "JOBS", "subjects": ["jobs"], "retention": "workqueue" }),
        json!({ "name": "DEAD", "subjects": ["failed"] }),
        json!({ "name": "ARCHIVE", "sources": [{ "name": "JOBS" }] }),
        json!({ "name": "AUDIT", "subjects": ["audit"] }),
        json!({ "name": "ORDERS", "subjects": ["orders"], "republish": { "src": "orders", "dest": "audit" } }),
    ] {
        config["num_replicas"] = 3.into();
        let name = config["name"].as_str().context("a name")?;
        api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
    }
    let config = json!({
        "durable_name": "worker", "ack_policy": "explicit", "ack_wait": 2_000_000_000_u64,
        "metadata": { "levee.dead_letter": "failed" }
    });
    api_ok(client, "CONSUMER.CREATE.JOBS.worker", &json!({ "stream_name": "JOBS", "config": config }))
        .await?;
    // The queue keeps jobs for the source only once the source has its consumer.
    wait_until("ARCHIVE reads JOBS", PATIENCE, async || {
        Ok((queue_state(route).await?["consumer_count"] == 2).then_some(()))
    })
    .await
}

pub(super) async fn publish_jobs(application: &Application) -> Result<()> {
    publish(application, "jobs", Seen::JobAcknowledged).await
}

pub(super) async fn publish_orders(application: &Application) -> Result<()> {
    publish(application, "orders", Seen::OrderAcknowledged).await
}

async fn publish(application: &Application, subject: &str, seen: Seen) -> Result<()> {
    for number in (1_u64..).take_while(|_| !application.is_stopped.get()) {
        let id = format!("{subject}-{number}");
        application.route.publish(subject, &id, HeaderMap::new()).await?;
        application.ledger.record(seen, &id);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Whether the worker terminates a job.
pub(super) fn is_poison(job: &str) -> bool {
    job.ends_with(['0', '3', '6'])
}

/// Does jobs for ever.
pub(super) async fn work(Application { route, ledger, .. }: &Application) -> Result<()> {
    let mut confirmed = BTreeSet::new();
    loop {
        let pull = async |side| Ok((side, pull(route.client(side), "JOBS.worker", BATCH, PULL_TIME).await?));
        let (side, messages) = route.retry("the worker pulls jobs", pull).await?;
        let mut acks = Vec::new();
        for message in messages {
            let job = String::from_utf8(message.payload.into())?;
            if confirmed.contains(&job) {
                ledger.redelivered.borrow_mut().push(job.clone());
            }
            let verdict = if is_poison(&job) { "+TERM" } else { "+ACK" };
            if !is_poison(&job) {
                ledger.record(Seen::JobDone, &job);
            }
            let request = Request::new().payload(verdict.into()).timeout(Some(ATTEMPT_TIMEOUT));
            let ack = route.client(side).send_request(message.reply.context("an ack subject")?, request);
            // A job whose ack fails is delivered again.
            acks.push(async move { ack.await.is_ok_and(|reply| reply.payload.is_empty()).then_some(job) });
        }
        confirmed.extend(join_all(acks).await.into_iter().flatten());
    }
}

pub(super) async fn wait_until_the_queue_is_empty(route: &Route) -> Result<()> {
    wait_until("JOBS is empty", PATIENCE, async || {
        let state = queue_state(route).await?;
        ensure!(state["messages"] == 0, "{state}");
        Ok(Some(()))
    })
    .await
}

async fn queue_state(route: &Route) -> Result<Value> {
    Ok(api_ok(route.client(route.active()), "STREAM.INFO.JOBS", &Value::Null).await?["state"].take())
}
