//! A standby returns after more writes than its lease records.

use anyhow::Result;
use levee_tests::sites::Sites;
use levee_tests::tools;

use super::{has, purge};
use crate::names::{protected, run};
use crate::stream::{Stream, says};

/// Publishes until a lease that is not renewed is full.
async fn outlast_lease(origin: &Stream, first: u64) -> Result<()> {
    for number in first..first + 1010 {
        origin.fill("a", [number]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_standby_is_verified_after_more_writes_than_its_lease_records() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    outlast_lease(&east, 1000).await?;
    west.equals(&east).await?;
    sites.west.kill()?;
    outlast_lease(&east, 2000).await?;
    purge(&east, "a").await?;
    east.fill("b", [300]).await?;
    sites.east.copy_store().await?;

    sites.west.restart().await?;

    has(&west, &[300]).await?;

    // The copy has the standby's term, but its lease ends before the message that it has now.
    sites.west.kill()?;
    sites.east.swap_stores().await?;
    east.info().await?;
    purge(&east, "b").await?;
    sites.west.restart().await?;

    west.info_until("it stops", |info| says(&info["mirror"]["error"], "no record of sending")).await?;
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    east.fill("c", [301]).await?;
    has(&west, &[301]).await?;
    has(&Stream::named(&west.client, "O_DIVERGED_1"), &[300]).await
}

#[tokio::test]
async fn a_standby_catches_up_while_a_stalled_disk_delays_the_renewal_of_its_lease() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let library = tools::faults_library(sites.east.cluster.dir()).await?;
    let flag = sites.east.cluster.dir().join("slow").display().to_string();
    sites.east.kill()?;
    sites.east.cluster.start_with(0, &[("LD_PRELOAD", &library), ("SLOW_DISK_FLAG", &flag)])?;
    sites.east.cluster.ready().await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    outlast_lease(&east, 3).await?;

    std::fs::write(flag, "600000")?;
    sites.west.restart().await?;

    has(&west, &Vec::from_iter(1..=1012)).await
}
