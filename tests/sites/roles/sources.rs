//! Mirrors and sources whose origin, or which themselves, change their role.

use anyhow::Result;
use levee_tests::sites::{Message, Plan, Sites};
use serde_json::json;

use super::Pair;
use crate::stream::Stream;

fn payloads(messages: &[Message]) -> Vec<String> {
    messages.iter().map(|message| String::from_utf8_lossy(&message.payload).into_owned()).collect()
}

#[tokio::test]
async fn a_queue_keeps_what_its_readers_lack_whichever_is_promoted_first() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    for (name, retention, is_origin_first) in
        [("A", "workqueue", true), ("B", "workqueue", false), ("C", "interest", true)]
    {
        let queue = Pair::new(&sites, name, json!({ "retention": retention })).await?;
        queue.east.put_consumer("worker", json!({})).await?;
        let source =
            Stream::create(&east, &format!("{name}_SOURCE"), json!({ "sources": [{ "name": name }] }))
                .await?;
        let mirror =
            Stream::create(&east, &format!("{name}_MIRROR"), json!({ "mirror": { "name": name } })).await?;
        let readers = [Pair::protect(&sites, source).await?, Pair::protect(&sites, mirror).await?];
        queue
            .east
            .info_until("its readers are registered", |info| info["state"]["consumer_count"] == 3)
            .await?;
        queue.east.fill("a", [1]).await?;
        for reader in &readers {
            reader.east.holds(1).await?;
            reader.fence().await?;
        }
        queue.east.fill("a", [2]).await?;
        queue.east.consume("worker", 2).await?;
        queue.fence().await?;

        for reader in readers.iter().filter(|_| !is_origin_first) {
            reader.take_over().await?;
        }
        queue.take_over().await?;
        queue.west.fill("a", [3]).await?;
        assert_eq!(queue.west.consume("worker", 1).await?, [3]);
        for reader in readers.iter().filter(|_| is_origin_first) {
            reader.take_over().await?;
        }

        for reader in &readers {
            assert_eq!(payloads(&reader.west.holds(3).await?), ["1", "2", "3"], "{}", reader.west.name);
        }
        queue.west.holds(0).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_source_that_is_ahead_of_its_promoted_origin_gets_the_new_messages_and_a_mirror_stops() -> Result<()>
{
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let origin = Pair::new(&sites, "O", json!({})).await?;
    let sources = json!({ "sources": [{ "name": "O" }] });
    let (promoted, staying) = (
        Pair::new(&sites, "P", sources.clone()).await?,
        Stream::create(&origin.east.client, "S", sources).await?,
    );
    let mirror = Stream::create(&origin.east.client, "M", json!({ "mirror": { "name": "O" } })).await?;
    let mirror = Pair::protect(&sites, mirror).await?;
    let staying_mirror =
        Stream::create(&origin.east.client, "N", json!({ "mirror": { "name": "O" } })).await?;
    origin.east.fill("a", [1]).await?;
    origin.west.holds(1).await?;
    sites.proxy().cut();
    origin.east.fill("a", 2..=3).await?;
    promoted.east.holds(3).await?;
    staying.holds(3).await?;
    mirror.east.holds(3).await?;
    staying_mirror.holds(3).await?;

    origin.west.promote("east").await?;
    origin.west.fill("a", 4..=6).await?;
    sites.proxy().heal();
    promoted.west.holds(3).await?;
    promoted.west.promote("east").await?;
    mirror.west.holds(3).await?;
    mirror.west.promote("east").await?;
    origin.rejoin().await?;

    for reader in [&promoted.west, &staying] {
        assert_eq!(payloads(&reader.holds(6).await?), ["1", "2", "3", "4", "5", "6"], "{}", reader.name);
    }
    for mirror in [&mirror.west, &staying_mirror] {
        mirror
            .info_until("it stops", |info| info["mirror"]["error"].to_string().contains("after 1 again"))
            .await?;
    }
    Ok(())
}
