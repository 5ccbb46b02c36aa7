//! A compressed stream crosses a link compressed.

use anyhow::{Result, ensure};
use levee_tests::sites::{Plan, Sites};
use serde_json::json;

use crate::stream::{Stream, remote};

/// Together they exceed a feed's window, so the feed stalls unless both ends count its bytes alike.
const MESSAGES: u64 = 32;
const MESSAGE_BYTES: usize = 512 << 10;

#[tokio::test]
async fn a_standby_and_a_mirror_receive_compressed_blocks() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({ "metadata": { "levee.compression": "zstd" } })).await?;
    let standby = Stream::standby(&west, "east", "O", 1).await?;
    for number in 0..MESSAGES {
        east.request("O.a", format!("{number:08}").repeat(MESSAGE_BYTES / 8).into()).await?;
    }
    let mirror = json!({ "mirror": remote("east", "O", json!({})) });
    let mirror = Stream::create(&west, "M", mirror).await?;

    for copy in [&standby, &mirror] {
        copy.info_until("it has all messages", |info| info["state"]["messages"] == MESSAGES).await?;
        for seq in [1, MESSAGES] {
            let (copied, stored) = (
                copy.api("STREAM.MSG.GET", json!({ "seq": seq })),
                origin.api("STREAM.MSG.GET", json!({ "seq": seq })),
            );
            ensure!(
                copied.await?["message"]["data"] == stored.await?["message"]["data"],
                "message {seq} differs"
            );
        }
    }
    let crossed = sites.proxy().forwarded_bytes();
    ensure!(crossed < 2 << 20, "{crossed} bytes crossed the link");
    Ok(())
}
