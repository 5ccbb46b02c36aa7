//! East changes between two copies of a store from before feature level 5, which has no terms to show that.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::release::Release;
use levee_tests::sites::{Site, Sites, contents};
use levee_tests::upgrade;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// Two upgraded sites that are not finalized. East has the message `a` in `O`, and a copy of its store. West has a standby.
async fn unfinalized() -> Result<Sites> {
    let mut sites = crate::sites::start(&Release::FOURTH.program()?, 1).await?;
    api(&sites.east, "STREAM.CREATE.O", json!({ "name": "O", "subjects": ["O.>"] })).await?;
    publish(&sites.east, &["a"]).await?;
    sites.east.copy_store().await?;
    sites.west.kill()?;
    sites.west.restart().await?;
    sites.wait_for_link().await?;
    run(&sites.west, "site protect --from east --all --yes").await?;
    has(&sites.west, "O", &["a"]).await?;
    Ok(sites)
}

async fn api(site: &Site, endpoint: &str, request: Value) -> Result<Value> {
    api_ok(&site.client().await?, endpoint, &request).await
}

async fn run(site: &Site, words: &str) -> Result<String> {
    site.levee(&words.split(' ').collect::<Vec<_>>()).await?.success()
}

/// Runs `levee backup`. The directory follows the last word.
async fn backup(site: &Site, words: &str) -> Result<String> {
    let [key, url] = ["key", "backups"].map(|name| site.cluster.dir().join(name).display().to_string());
    std::fs::write(&key, "the key of this test, which is long enough")?;
    let words =
        ["backup"].into_iter().chain(words.split(' ')).chain([url.as_str(), "--key-file", key.as_str()]);
    site.levee(&words.collect::<Vec<_>>()).await?.success()
}

/// Each token ends a message's subject, and is its payload.
async fn publish(site: &Site, tokens: &[&'static str]) -> Result<()> {
    let client = site.client().await?;
    wait_until("O has a leader", PATIENCE, async || contents(&client, "O").await.map(Some)).await?;
    let js = async_nats::jetstream::new(client);
    for &token in tokens {
        js.publish(format!("O.{token}"), token.into()).await?.await?;
    }
    Ok(())
}

async fn purge(site: &Site, token: &str) -> Result<()> {
    api(site, "STREAM.PURGE.O", json!({ "filter": format!("O.{token}") })).await.map(drop)
}

/// Waits until a stream ends with these messages.
async fn has(site: &Site, stream: &str, tokens: &[&str]) -> Result<()> {
    let client = site.client().await?;
    let expected: Vec<String> = tokens.iter().map(|token| (*token).to_owned()).collect();
    wait_until(&format!("{stream} ends with {tokens:?}"), PATIENCE, async || {
        let messages = contents(&client, stream).await?;
        let found: Vec<String> =
            messages.iter().map(|one| String::from_utf8_lossy(&one.payload).into_owned()).collect();
        ensure!(found.ends_with(&expected), "{found:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_the_messages_whose_sequences_were_reused_and_purged() -> Result<()> {
    let mut sites = unfinalized().await?;
    publish(&sites.east, &["lost"]).await?;
    has(&sites.west, "O", &["lost"]).await?;
    sites.west.kill()?;
    sites.east.swap_stores().await?;
    publish(&sites.east, &["new", "new"]).await?;
    purge(&sites.east, "new").await?;

    sites.west.restart().await?;

    sites.west.logs("has diverged").await?;
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    has(&sites.west, "O_DIVERGED_1", &["lost"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_and_a_restart_during_an_outage_stop_no_standby() -> Result<()> {
    let mut sites = unfinalized().await?;
    sites.west.kill()?;
    purge(&sites.east, "a").await?;
    sites.east.kill()?;
    sites.east.restart().await?;
    publish(&sites.east, &["b"]).await?;

    sites.west.restart().await?;

    has(&sites.west, "O", &["b"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_older_disk_keeps_its_messages_when_it_rejoins() -> Result<()> {
    for (is_finalized, is_restored) in [(false, false), (true, false), (true, true)] {
        let mut sites = unfinalized().await?;
        upgrade::finalize(&sites.west.url()?, Release::FOURTH).await?;
        if is_finalized {
            upgrade::finalize(&sites.east.url()?, Release::FOURTH).await?;
        }
        publish(&sites.east, &["lost", "lost"]).await?;
        has(&sites.west, "O", &["lost", "lost"]).await?;
        sites.west.kill()?;
        sites.east.swap_stores().await?;
        publish(&sites.east, &["new"]).await?;
        sites.east.kill()?;
        sites.west.restart().await?;
        run(&sites.west, "site promote --from east --all --yes").await?;
        purge(&sites.west, "lost").await?;
        if is_restored {
            backup(&sites.west, "create --to").await?;
            backup(&sites.west, "restore --overwrite --yes --from").await?;
        }
        sites.east.restart().await?;
        sites.wait_for_link().await?;

        run(&sites.east, "site rejoin --from west --all --yes").await?;

        let kept = has(&sites.east, "O_DIVERGED_1", &["new"]).await;
        kept.with_context(|| format!("finalized: {is_finalized}, restored: {is_restored}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_former_disk_keeps_its_messages_when_it_rejoins() -> Result<()> {
    let mut sites = unfinalized().await?;
    sites.west.kill()?;
    publish(&sites.east, &["lost"]).await?;
    sites.east.swap_stores().await?;
    publish(&sites.east, &["new"]).await?;
    sites.west.restart().await?;
    has(&sites.west, "O", &["new"]).await?;
    sites.east.kill()?;
    run(&sites.west, "site promote --from east --all --yes").await?;
    purge(&sites.west, "new").await?;
    sites.east.swap_stores().await?;
    sites.wait_for_link().await?;

    let report = run(&sites.east, "site rejoin --from west --all --yes").await?;

    ensure!(report.contains("1 message diverged after sequence 1; west may have had"), "{report}");
    has(&sites.east, "O_DIVERGED_1", &["lost"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_counts_the_messages_whose_sequences_its_backup_has_purged() -> Result<()> {
    let mut sites = unfinalized().await?;
    sites.west.kill()?;
    publish(&sites.east, &["lost"]).await?;
    purge(&sites.east, "lost").await?;
    backup(&sites.east, "create --to").await?;
    sites.east.swap_stores().await?;
    publish(&sites.east, &["new"]).await?;
    purge(&sites.east, "a").await?;

    let plan = backup(&sites.east, "restore --overwrite --dry-run --from").await?;

    ensure!(plan.contains("1 live message") && plan.contains("some of its sequences"), "{plan}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_diverges_when_a_successor_removes_messages_from_before_the_upgrade() -> Result<()> {
    let mut sites = unfinalized().await?;
    for site in [&sites.west, &sites.east] {
        upgrade::finalize(&site.url()?, Release::FOURTH).await?;
    }
    sites.east.kill()?;
    run(&sites.west, "site promote --from east --all --yes").await?;
    purge(&sites.west, "a").await?;
    sites.east.restart().await?;
    sites.wait_for_link().await?;

    let report = run(&sites.east, "site rejoin --from west --all --yes").await?;

    ensure!(report.contains("nothing diverged"), "{report}");
    Ok(())
}
