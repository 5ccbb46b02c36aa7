//! A standby behind a slow link.

use anyhow::{Result, ensure};
use levee_tests::sites::{Plan, Sites};
use serde_json::json;

use crate::stream::Stream;

#[tokio::test]
async fn a_standby_stores_its_backlog_in_parts_that_fit_a_thin_link() -> Result<()> {
    // Half a minute of the link.
    const COUNT: u64 = 120;
    let mut plan = Plan::new(1, 1);
    plan.site("east").remote("west").extra = "max_bandwidth: 16KB".to_owned();
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({})).await?;
    for _ in 0..COUNT {
        east.publish("O.a", vec![0; 4000].into()).await?;
    }
    origin.info_until("it is filled", |info| info["state"]["messages"] == COUNT).await?;

    let standby = Stream::standby(&west, "east", "O", 1).await?;

    let info =
        standby.info_until("a part is stored", |info| info["state"]["messages"].as_u64() > Some(4)).await?;
    ensure!(info["state"]["messages"] != COUNT, "the whole backlog came as one update");
    Ok(())
}
