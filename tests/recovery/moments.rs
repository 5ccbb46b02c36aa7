//! A node that crashes between any two steps of a write and restarts: nothing acknowledged is lost, and
//! nothing removed comes back.
//!
//! `LEVEE_CRASH_AT` names the failpoint (`storage/src/failpoints.rs`). Failpoints that a single node does not
//! reach under this load (snapshot import, log truncation, value relocation) are covered in `storage/tests`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use levee_tests::cluster::Setup;
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use rand::RngExt as _;

use crate::site::Site;

/// The failpoints, each with the maximum number of hits before the node crashes there.
const MOMENTS: [(&str, u32); 9] = [
    ("segment-begun", 1),
    ("values-appended", 200),
    ("append-synced", 2000),
    // The meta group votes first, and all streams may share the next write.
    ("vote-synced", 2),
    ("rows-written", 40),
    ("append-answered", 2000),
    ("applied", 2000),
    ("log-purged", 3),
    ("rows-written", 3),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_at_any_step_of_a_write_loses_nothing_and_revives_nothing() -> Result<()> {
    const NAME: &str = "a_node_that_dies_at_any_step_of_a_write_loses_nothing_and_revives_nothing";
    if !Program::subject()?.is_levee() {
        skip::not_claimed(NAME, "the steps are Levee's");
        return Ok(());
    }
    let mut site = Site::new(Setup::default(), Vec::new()).await?;
    site.create().await?;
    for (name, times_max) in MOMENTS {
        let moment = format!("{name}:{}", site.chance.random_range(1..=times_max));
        println!("---- {moment}");
        dies_at(&mut site, &moment).await.with_context(|| moment.clone())?;
    }
    Ok(())
}

async fn dies_at(site: &mut Site, moment: &str) -> Result<()> {
    site.cluster.stop(0).await?;
    site.cluster.start_with(0, &[("LEVEE_CRASH_AT", moment)])?;
    // Thousands of hits take a while on a slow disk.
    let limit = PATIENCE * 4;
    let over = async || {
        wait_until("the node kills itself", limit, async || Ok(site.cluster.is_over(0).then_some(()))).await
    };
    // The node may crash before it accepts clients.
    let work = tokio::select! {
        work = site.load() => Some(work?),
        ended = over() => { ended?; None }
    };
    over().await?;
    // Let the clients read the replies that the node already sent.
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(work);
    site.cluster.kill(0)?;
    site.cluster.start(0)?;
    site.cluster.ready().await?;
    site.check().await?;
    site.repeat().await?;
    site.settle().await
}
