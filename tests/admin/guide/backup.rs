//! Follows the pages on backups, and causes the losses that their tasks repair.

use anyhow::Result;

use super::operator::Operator;
use crate::machines::SERVERS;
use crate::manual::{self, split_before};

pub(super) const PAGE: &str = "operate/backup.md";
const UNDO: &str = "operate/undo.md";
const REFERENCE: &str = "reference/backups.md";
pub(super) const PAGES: [&str; 3] = [PAGE, UNDO, REFERENCE];
pub(super) const PLACE: (&str, &str) = ("/mnt/backups/levee", "$HOME/backups");
/// The time to which the manual goes back.
const BEFORE_THE_PURGE: &str = "2027-01-04T15:29:43Z";
/// The shell's variables name the operator, and would override the login of a context.
const NATS_AS_APP: &str = "env -u NATS_USER -u NATS_PASSWORD nats --context prod/app.json";

#[tokio::test]
async fn backups_repair_a_lost_cluster_a_mistake_and_damage() -> Result<()> {
    const TEST: &str = "guide::backup::backups_repair_a_lost_cluster_a_mistake_and_damage";
    let Some(mut operator) = Operator::start(TEST).await? else { return Ok(()) };
    operator.set_up().await?;
    operator.follow("operate/security.md", "Give a new application its own account", &[]).await?;
    publish(&operator, 399).await?;
    operator.follow(REFERENCE, "Archives of single streams", &[]).await?;

    let steps = manual::task(PAGE, "Back up", &[PLACE])?;
    let (first, prune) = split_before(&steps, "levee backup prune")?;
    operator.perform(first).await?;
    operator.run("levee backup create; levee backup create").await?;
    operator.perform(prune).await?;

    operator.lose_cluster(&SERVERS[..3]).await?;
    operator.follow(PAGE, "Restore a cluster", &[PLACE]).await?;

    for export in first.iter().filter(|step| step.command.starts_with("export ")) {
        operator.run(&export.command).await?;
    }
    undo_a_purge(&mut operator).await?;
    go_back_in_time(&mut operator).await?;
    survive_damage(&mut operator).await?;
    operator.has_followed(&PAGES)
}

async fn undo_a_purge(operator: &mut Operator) -> Result<()> {
    operator.run(&format!("{NATS_AS_APP} consumer add ORDERS billing --pull --defaults")).await?;
    operator.run("levee backup create").await?;
    operator.run(&format!("{NATS_AS_APP} stream purge ORDERS --keep 387 --force")).await?;

    operator.perform(&manual::task(UNDO, "Undo a purge", &[])?).await?;
    operator.run(&format!("{NATS_AS_APP} consumer rm ORDERS billing --force")).await.map(drop)
}

async fn go_back_in_time(operator: &mut Operator) -> Result<()> {
    operator.run("levee backup create").await?;
    publish(operator, 100).await?;
    let time = operator.run("date -u +%FT%T.%NZ").await?;
    operator.run(&format!("{NATS_AS_APP} stream purge ORDERS --keep 200 --force")).await?;
    publish(operator, 20).await?;

    operator
        .perform(&manual::task(UNDO, "Go back to a point in time", &[(BEFORE_THE_PURGE, time.trim())])?)
        .await?;
    operator.perform(&manual::task(UNDO, "Look at a copy instead", &[])?).await?;
    operator.run(&format!("{NATS_AS_APP} stream rm ORDERS_OLD --force")).await.map(drop)
}

/// The manual offers two remedies for the same damage, so each gets its own copy of the backups.
async fn survive_damage(operator: &mut Operator) -> Result<()> {
    let list = "find backups/parts -type f";
    operator.run(&format!("levee backup create; {list} >old-parts")).await?;
    publish(operator, 300).await?;
    // The largest new part has the new messages.
    let damage = format!("truncate --size -1 $(ls -S $({list} | grep -vFf old-parts) | head -1)");
    operator.run(&format!("levee backup create; {damage}; cp -r backups damaged")).await?;

    let steps = manual::task(PAGE, "If a backup is damaged", &[])?;
    let (back_up_again, restore) = split_before(&steps, "levee backup restore")?;
    operator.perform(back_up_again).await?;
    operator.run(&format!("{NATS_AS_APP} stream rm ORDERS --force; LEVEE_BACKUP_URL=$HOME/damaged")).await?;
    operator.perform(restore).await
}

/// With message ids, a change of leader fails no publish.
async fn publish(operator: &Operator, count: usize) -> Result<()> {
    let message = "orders.new 'order {{Random 20 20}}' -H 'Nats-Msg-Id:{{ID}}'";
    operator.run(&format!("{NATS_AS_APP} pub -J {message} --count {count}")).await.map(drop)
}
