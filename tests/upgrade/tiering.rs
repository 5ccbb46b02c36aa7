//! A tiered stream during and after a rolling upgrade.

use anyhow::{Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, lead, read_all};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::release;
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::{Value, json};

use crate::replace;

const MESSAGES_PER_ROUND: u64 = 40;

#[tokio::test(flavor = "multi_thread")]
async fn old_and_new_leaders_share_a_tier_and_the_upgraded_cluster_owns_it() -> Result<()> {
    let (old, new, store) = (release::program()?, Program::subject()?, ObjectStore::directory()?);
    let extra = format!("levee {{ tiering {{ {} }} }}", store.settings());
    let mut cluster =
        Cluster::with(Setup { nodes: 3, program: Some(old), extra, ..Setup::default() }).await?;
    let config = json!({ "name": "S", "num_replicas": 3, "metadata": { "levee.local_retention": "256" } });
    api_ok(&cluster.any_client().await?, "STREAM.CREATE.S", &config).await?;

    let mut count = 0;
    for index in 0..3 {
        // First the old server leads, and then the new one in its place.
        for is_upgraded in [false, true] {
            if is_upgraded {
                replace(&mut cluster, index, &new).await?;
            }
            let client = cluster.client(index).await?;
            lead(&client, "S", cluster.node(index).name()).await?;
            fill(&client, "S", MESSAGES_PER_ROUND).await?;
            is_tiered_beyond(&client, count).await?;
            count += MESSAGES_PER_ROUND;
            ensure!(read_all(&client, "S").await?.iter().map(|message| message.seq).eq(1..=count));
        }
    }

    api_ok(&cluster.any_client().await?, "STREAM.PURGE.S", &json!({})).await?;
    wait_until("the objects of both releases are deleted", PATIENCE, async || {
        let objects = store.objects()?;
        ensure!(objects.is_empty(), "{objects:?}");
        Ok(Some(()))
    })
    .await
}

async fn is_tiered_beyond(client: &Client, seq: u64) -> Result<()> {
    wait_until("new messages are tiered", PATIENCE, async || {
        let tier = api_ok(client, "STREAM.INFO.S", &Value::Null).await?["tier"].take();
        ensure!(tier["last_seq"].as_u64() > Some(seq), "{tier}");
        Ok(Some(()))
    })
    .await
}
