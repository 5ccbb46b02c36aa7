//! Key-value buckets and object stores that are restored under another name.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, kv, object_store};
use levee_tests::client::api_ok;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use crate::fixture::{single, stream};

#[tokio::test]
async fn the_copy_of_a_full_bucket_has_all_its_keys_and_consumers_under_a_longer_name() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let js = jetstream::new(client.clone());
    let bucket = js.create_key_value(kv::Config { bucket: "a".into(), ..Default::default() }).await?;
    for key in ["one", "two.three"] {
        bucket.put(key, "old".into()).await?;
    }
    let mut info = stream(&client, "INFO", "KV_a", Value::Null).await?;
    info["config"]["max_bytes"] = info["state"]["bytes"].take();
    stream(&client, "UPDATE", "KV_a", info["config"].take()).await?;
    let config = json!({ "durable_name": "c", "filter_subject": "$KV.a.two.>" });
    api_ok(&client, "CONSUMER.CREATE.KV_a.c", &json!({ "stream_name": "KV_a", "config": config })).await?;
    backups.create().await?;

    backups.ok("restore --stream KV_a --as KV_yesterday").await?;

    let copy = js.get_key_value("yesterday").await?;
    for key in ["one", "two.three"] {
        assert_eq!(copy.get(key).await?.context(key)?, "old");
    }
    assert_eq!(api_ok(&client, "CONSUMER.INFO.KV_yesterday.c", &Value::Null).await?["num_pending"], 1);
    copy.put("one", "n".into()).await?;
    assert_eq!(bucket.get("one").await?.context("no value")?, "old");
    let report = backups.ok("restore --stream KV_a --as PLAIN").await?;
    ensure!(report["notices"].to_string().contains("does not begin with KV_"), "{report}");
    Ok(())
}

#[tokio::test]
async fn the_copy_of_an_object_store_serves_its_objects_and_links_without_the_original() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let (js, object) = (jetstream::new(client), vec![7_u8; 300 << 10]);
    let store =
        js.create_object_store(object_store::Config { bucket: "a".into(), ..Default::default() }).await?;
    let info = store.put("file", &mut &object[..]).await?;
    store.add_link("link", &info).await?;
    backups.create().await?;
    js.delete_object_store("a").await?;

    backups.ok("restore --stream OBJ_a --as OBJ_yesterday").await?;

    let copy = js.get_object_store("yesterday").await?;
    for name in ["file", "link"] {
        let mut read = Vec::new();
        copy.get(name).await?.read_to_end(&mut read).await?;
        assert!(read == object, "{name}");
    }
    Ok(())
}
