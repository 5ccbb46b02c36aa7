//! Proxies that respond in place of the object store, and stores that refuse some requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api;
use levee_tests::tier::{ObjectStore, Request, object_lock, s3_error};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{LOCAL_BYTES, Tiered};
use crate::manifest::run;

type Outage = fn(&Request<'_>) -> (u16, String);

/// Each makes an intact object look missing or corrupt.
const OUTAGES: [Outage; 3] = [
    |_| (404, "404 page not found".to_owned()),
    |_| (200, "<html>Back soon</html>".to_owned()),
    // Another, empty bucket.
    |request| match request.method {
        "LIST" => (200, "<ListBucketResult></ListBucketResult>".to_owned()),
        _ => s3_error(404, "NoSuchKey", "There is no such key"),
    },
];

#[tokio::test]
async fn no_outage_is_taken_for_a_loss() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::imitation()?, 1).await?;
    let (stream, store) = (tiered.stream("S"), &tiered.store);
    stream.fill_briefly().await?;
    let name = tiered.settled_objects(stream).await?.pop().context("no object")?;
    // The server has seen the object missing, so `levee skip` has a reason to ask the store.
    let good = store.read(&name)?;
    store.delete(&name)?;
    let (code, output) = run(&tiered.cluster, 0, &["scrub"]).await?;
    ensure!(code == 3, "{output}");
    store.write(&name, &good)?;

    for outage in OUTAGES {
        store.intercept(move |request| Some(outage(request)))?;

        let failure = failed_get(&tiered).await?;
        let (code, output) = run(&tiered.cluster, 0, &["skip", "S", "--yes"]).await?;

        ensure!(failure.contains("which is unavailable"), "{failure}");
        ensure!(code == 1 && output.contains("may still exist"), "{output}");
    }
    store.intercept(|_| None)?;
    stream.check_replay(1..=50).await
}

#[tokio::test]
async fn only_the_clusters_own_store_confirms_an_upload() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::imitation()?, 1).await?;
    let (stream, store) = (tiered.stream("S"), &tiered.store);
    let is_upload = |request: &Request<'_>| request.method == "PUT" && !request.name.contains("/claims/");
    let has_claim = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&has_claim);
    store.intercept(move |request| {
        seen.fetch_or(request.method == "GET" && request.exists, Ordering::Relaxed);
        None
    })?;
    wait_until("the server has read its claim", PATIENCE, async || {
        Ok(has_claim.load(Ordering::Relaxed).then_some(()))
    })
    .await?;

    // Another bucket takes its place before the first upload.
    store.intercept(|request| (request.method == "LIST").then(|| OUTAGES[2](request)))?;
    stream.create(1).await?;
    stream.publish(1..=50).await?;
    stream.update("metadata", json!({ "levee.local_retention": LOCAL_BYTES.to_string() })).await?;
    stream.reports("not the one that this server used before").await?;
    ensure!(stream.tier().await?["objects"].as_u64().unwrap_or(0) == 0);

    // The store has the object, but does not show that it is the right one. The periodic check accepts that.
    store.intercept(|request| {
        (request.method == "GET" && request.name.contains("/claims/")).then(|| OUTAGES[2](request))
    })?;
    stream.reports("does not return the servers' claims").await?;

    // Only the upload goes elsewhere, or gets the page of a proxy.
    for (body, report) in
        [("", "which it has just accepted"), ("<html>Back soon</html>", "not from an S3 server")]
    {
        store.intercept(move |request| is_upload(request).then(|| (200, body.to_owned())))?;
        stream.reports(report).await?;
    }
    store.intercept(|_| None)?;
    stream.uploaded().await?;
    stream.check_replay(1..=50).await
}

#[tokio::test]
async fn a_restricted_bucket_works_and_its_refusals_are_reported_while_they_last() -> Result<()> {
    let store = ObjectStore::imitation()?;
    store.intercept(object_lock)?;
    let tiered = Tiered::start(store, 1).await?;
    let (stream, store) = (tiered.stream("S"), &tiered.store);
    stream.fill_briefly().await?;

    store.intercept(|request| {
        let is_archived = request.method == "GET" && !request.name.contains("/claims/");
        is_archived.then(|| s3_error(403, "InvalidObjectState", "The object is archived"))
    })?;
    failed_get(&tiered).await?;
    stream.reports("InvalidObjectState: The object is archived").await?;
    wait_until("the refused read is a problem", PATIENCE, async || {
        let listed = tiered.cluster.node(0).monitoring("/problemz").await?;
        let is_reported = |problem: &Value| problem["kind"] == "tier_unreachable" && problem["stream"] == "S";
        ensure!(listed["problems"].as_array().into_iter().flatten().any(is_reported), "{listed}");
        Ok(Some(()))
    })
    .await?;
    store.intercept(object_lock)?;
    wait_until("the report ends without a reader", PATIENCE, async || {
        Ok(stream.tier().await?["error"].is_null().then_some(()))
    })
    .await?;

    let counts = Arc::new([0; 3].map(AtomicU64::new));
    let counted = Arc::clone(&counts);
    store.intercept(move |request| {
        let [claims, rewrites, deletions] = &*counted;
        let is_claim = request.method == "PUT" && request.name.contains("/claims/");
        let count = if request.exists { rewrites } else { claims };
        count.fetch_add(u64::from(is_claim), Ordering::Relaxed);
        deletions.fetch_add(u64::from(request.method == "DELETE"), Ordering::Relaxed);
        (request.method == "DELETE").then(|| s3_error(403, "AccessDenied", "Access Denied"))
    })?;
    stream.publish(51..=100).await?;
    stream.reports("can not delete objects").await?;
    let [claims, rewrites, deletions] = &*counts;
    let claimed = claims.load(Ordering::Relaxed);
    stream.publish(101..=150).await?;
    stream.uploaded().await?;
    let refused = deletions.load(Ordering::Relaxed);
    wait_until(
        "the server has checked the store again, and shown that it is running",
        PATIENCE,
        async || {
            let has_checked = deletions.load(Ordering::Relaxed) > refused + 2;
            Ok((has_checked && rewrites.load(Ordering::Relaxed) > 0).then_some(()))
        },
    )
    .await?;
    ensure!(claims.load(Ordering::Relaxed) == claimed, "claims pile up");
    let listed = tiered.cluster.node(0).monitoring("/problemz").await?.to_string();
    ensure!(!listed.contains("cannot use the object store"), "{listed}");
    let checked = crate::settings::check(&store.settings(), &[]).await?;
    ensure!(checked.starts_with("\"warning\"") && checked.contains("AccessDenied"), "{checked}");
    stream.check_replay(1..=150).await
}

/// Why a get of the first message fails.
async fn failed_get(tiered: &Tiered) -> Result<String> {
    let response = api(&tiered.client, "STREAM.MSG.GET.S", &json!({ "seq": 1 })).await?;
    Ok(response["error"]["description"].as_str().context("the get has succeeded")?.to_owned())
}
