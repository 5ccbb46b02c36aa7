//! An encrypted store and its tier hold nothing readable.

use anyhow::{Result, ensure};
use levee_tests::cluster::Setup;
use levee_tests::tier::{ObjectStore, files_below};
use regex::bytes::Regex;
use serde_json::json;

use crate::fixture::{COUNT, Tiered};

const KNOWN: [&str; 3] = ["known-payload", "known-header", "known-subject"];

#[tokio::test]
async fn no_payload_header_or_subject_is_found_in_an_encrypted_store_or_in_s3() -> Result<()> {
    let Some(store) = ObjectStore::s3("nothing_is_found_in_an_encrypted_store_or_in_s3")? else {
        return Ok(());
    };

    let found = search(store, "key: \"the key of this test, which is long enough\"", 3).await?;

    ensure!(found.stores.is_empty() && found.tier.is_empty(), "{:?} {:?}", found.stores, found.tier);
    Ok(())
}

/// This also shows that the search finds what is there.
#[tokio::test]
async fn without_a_key_the_store_is_readable_and_the_tier_is_not() -> Result<()> {
    let found = search(ObjectStore::directory()?, "", 1).await?;

    ensure!(
        KNOWN.iter().all(|text| found.stores.iter().any(|(found, _)| found == text)),
        "{:?}",
        found.stores
    );
    ensure!(found.tier.is_empty(), "{:?}", found.tier);
    Ok(())
}

/// The known texts that were found, each with a file or object.
struct Found {
    stores: Vec<(&'static str, String)>,
    tier: Vec<(&'static str, String)>,
}

/// Fills a tiered stream, crashes the servers, searches their files and the objects, and reads the stream back.
async fn search(store: ObjectStore, jetstream: &str, nodes: usize) -> Result<Found> {
    let setup = Setup { nodes, extra: store.config(), jetstream: jetstream.to_owned(), ..Setup::default() };
    let mut tiered = Tiered::with(setup, store).await?;
    tiered.filled("S").await?;
    // One such subject is uploaded, and one stays local.
    for name in ["known-subject-1", "known-subject-2"] {
        tiered.stream("S").uploaded().await?;
        tiered
            .client
            .request(format!("S.{name}"), vec![b'.'; if name.ends_with('1') { 1 << 17 } else { 1 }].into())
            .await?;
    }
    tiered.stream("S").api("MSG.GET", json!({ "seq": 1 })).await?;
    tiered.cluster.kill_all(|| {})?;

    let patterns = KNOWN.iter().map(|text| Ok((*text, Regex::new(text)?))).collect::<Result<Vec<_>>>()?;
    let texts_in = |name: String, bytes: Vec<u8>| -> Vec<_> {
        let matches = |pattern: &Regex| pattern.is_match(&bytes) || pattern.is_match(name.as_bytes());
        patterns
            .iter()
            .filter(|(_, pattern)| matches(pattern))
            .map(|(text, _)| (*text, name.clone()))
            .collect()
    };
    let mut found = Found { stores: Vec::new(), tier: Vec::new() };
    for node in tiered.cluster.nodes() {
        for name in files_below(node.store()).into_keys() {
            let bytes = std::fs::read(node.store().join(&name))?;
            found.stores.extend(texts_in(name, bytes));
        }
    }
    let objects = tiered.store.objects()?;
    ensure!(objects.len() >= 3, "{objects:?}");
    for name in objects.into_keys() {
        let bytes = tiered.store.read(&name)?;
        found.tier.extend(texts_in(name, bytes));
    }

    (0..nodes).try_for_each(|index| tiered.cluster.start(index))?;
    tiered.cluster.ready().await?;
    tiered.client = tiered.cluster.any_client().await?;
    levee_tests::client::leader(&tiered.client, "S").await?;
    tiered.stream("S").check_replay(1..=COUNT).await?;
    Ok(found)
}
