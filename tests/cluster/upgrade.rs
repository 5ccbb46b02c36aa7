//! `levee upgrade` on a cluster of this build. `tests/upgrade` has the procedure with the latest release.

use anyhow::{Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::upgrade::LATEST_LEVEL;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, upgrade};
use serde_json::json;

fn is_claimed(test: &str) -> Result<bool> {
    let is_levee = Program::subject()?.is_levee();
    if !is_levee {
        skip::not_claimed(test, "feature levels are Levee's");
    }
    Ok(is_levee)
}

#[tokio::test]
async fn a_new_cluster_is_at_the_newest_level_and_says_when_a_restart_is_safe() -> Result<()> {
    if !is_claimed("a_new_cluster_is_at_the_newest_level")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let (client, url) = (cluster.client(0).await?, cluster.node(0).url());
    for (name, replicas) in [("ONE", 1), ("THREE", 3)] {
        let config = json!({ "name": name, "num_replicas": replicas });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
    }

    upgrade::wait_until_restart_is_safe(&url).await?;
    let status = upgrade::status(&url).await?;
    ensure!(status["level"] == LATEST_LEVEL && status["latest_level"] == LATEST_LEVEL, "{status}");
    let servers = status["servers"].as_array().into_iter().flatten();
    let unreplicated: Vec<u64> =
        servers.filter_map(|server| server["unreplicated_streams"].as_u64()).collect();
    ensure!(unreplicated.len() == 3 && unreplicated.iter().sum::<u64>() == 1, "{status}");
    ensure!(
        upgrade::run(&url, &["finalize"])
            .await?
            .contains(&format!("already at feature level {LATEST_LEVEL}"))
    );

    cluster.kill(2)?;
    wait_until("the status names the offline server", PATIENCE, async || {
        let printed = upgrade::run(&url, &["status"]).await?;
        Ok(printed.contains("Restart the next server: not yet\n  server n3 is offline").then_some(()))
    })
    .await?;
    ensure!(upgrade::run(&url, &["status", "--wait", "1s"]).await.is_err(), "scripts stop here");

    cluster.start(2)?;
    upgrade::wait_until_restart_is_safe(&cluster.node(2).url()).await
}

#[tokio::test]
async fn with_accounts_only_the_system_account_manages_upgrades() -> Result<()> {
    if !is_claimed("with_accounts_only_the_system_account_manages_upgrades")? {
        return Ok(());
    }
    let extra = "accounts {
      A { users [{ user: a, password: a }], jetstream: enabled }
      S { users [{ user: s, password: s }] }
    }
    system_account: S
    no_auth_user: a";
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;
    let url = cluster.node(0).url();

    let printed = upgrade::run(&url, &["status", "--user", "s", "--password", "s"]).await?;
    let refused = upgrade::run(&url, &["finalize"]).await;

    ensure!(printed.contains(&format!("Feature level: {LATEST_LEVEL}")), "{printed}");
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("system account")), "{refused:?}");
    Ok(())
}
