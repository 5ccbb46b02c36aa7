//! A store of each release serves its messages on a disk that is too full for any client's write. An older store must be raised
//! to the oldest served feature level there, which takes log entries.

use std::path::PathBuf;

use anyhow::Result;
use levee_tests::cluster::Cluster;
use levee_tests::disk::SmallDisk;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, skip, tools};
use tokio::process::Command;

use super::fourth::Aged;
use super::{first_reads, has_level, message_reads, replay, unpack_first};

const DISK_MIB: usize = 192;
/// A start takes some of it. What is left is below three eighths of the reserve, where small entries are refused too, and above
/// the quarter without which no leader is elected.
const FREE_BYTES: u64 = 100 << 20;

#[tokio::test]
async fn a_store_of_the_first_release_is_read() -> Result<()> {
    let test = "a_store_of_the_first_release_is_read_on_a_full_disk";
    let Some(mut cluster) = unpack_first(test).await? else { return Ok(()) };
    let Some(disks) = FullDisks::take_stores(test, &cluster).await? else { return Ok(()) };
    let reads = first_reads()?;

    cluster.start(0)?;
    cluster.answers(0).await?;

    // This stream's schedule fires after the start, which needs space.
    let mut stored = message_reads(&reads);
    stored.retain(|step| step["subject"] != "$JS.API.STREAM.MSG.GET.DUE");
    replay(&cluster, &stored).await?;
    disks.free(&cluster).await?;
    replay(&cluster, &reads).await
}

for_later_stores!(is_read);

async fn is_read(test: &str, mut aged: Aged) -> Result<()> {
    let Some(disks) = FullDisks::take_stores(test, &aged.old.sites.west.cluster).await? else {
        return Ok(());
    };

    aged.start().await?;

    let cluster = &aged.old.sites.west.cluster;
    replay(cluster, &message_reads(aged.old.steps("opened")?)).await?;
    disks.free(cluster).await?;
    aged.old.replay("opened").await
}

/// A disk for each server, and the file that fills it.
pub(super) struct FullDisks(Vec<(SmallDisk, PathBuf)>);

impl FullDisks {
    /// Moves the stores of stopped servers, and leaves links to them. `None` if the test is skipped.
    pub(super) async fn take_stores(test: &str, cluster: &Cluster) -> Result<Option<Self>> {
        let mut disks = Vec::new();
        for node in cluster.nodes() {
            let disk = match SmallDisk::mount(DISK_MIB) {
                Ok(disk) => disk,
                Err(error) => return skip::unprivileged(test, &format!("{error:#}")).map(|()| None),
            };
            let moved = disk.path().join("store");
            tools::output(Command::new("mv").arg(node.store()).arg(&moved)).await?;
            std::os::unix::fs::symlink(moved, node.store())?;
            let filler = disk.fill(FREE_BYTES)?;
            disks.push((disk, filler));
        }
        Ok(Some(Self(disks)))
    }

    /// Checks that the first server has raised its store although it found its disk full, and then makes room.
    pub(super) async fn free(&self, cluster: &Cluster) -> Result<()> {
        let node = cluster.node(0);
        has_level(node, release::LEVEL).await?;
        wait_until("the server finds its disk full", PATIENCE, async || {
            Ok((node.metric("levee_storage_disk_full").await? > 0.0).then_some(()))
        })
        .await?;
        for (disk, filler) in &self.0 {
            std::fs::remove_file(filler)?;
            // The reserve is larger than the disk.
            tools::output(Command::new("mount").args(["-o", "remount,size=1g"]).arg(disk.path())).await?;
        }
        Ok(())
    }
}
