//! Users of the configuration that authenticate with an NKey.

use anyhow::Result;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::PATIENCE;
use nkeys::KeyPair;
use serde_json::json;

use crate::login::{closing_errors, errors_of, login, refused, signature};

async fn server_with(users: &str) -> Result<Cluster> {
    let extra = format!(
        "accounts {{ A {{ jetstream: enabled, users: [{{ user: guest, password: guest }}, {users}] }} }}\nno_auth_user: guest"
    );
    Cluster::with(Setup { extra, ..Setup::default() }).await
}

#[tokio::test]
async fn an_nkey_user_gets_its_permissions_until_a_reload_removes_it() -> Result<()> {
    let (key, kept) = (KeyPair::new_user(), KeyPair::new_user());
    let users = format!(
        "{{ nkey: {}, permissions: {{ publish: ok }} }}, {{ nkey: {} }}",
        key.public_key(),
        kept.public_key()
    );
    let cluster = server_with(&users).await?;
    let mut client = login(cluster.node(0), json!({ "nkey": key.public_key() }), Some(&key)).await?;
    let mut other = login(cluster.node(0), json!({ "nkey": kept.public_key() }), Some(&kept)).await?;

    let errors = errors_of(&mut client, "PUB ok 0\r\n\r\nPUB no 0\r\n\r\n").await?;
    assert_eq!(errors, ["Permissions Violation for Publish to \"no\""]);

    let replacement = KeyPair::new_user().public_key();
    cluster.reload(0, &[(&key.public_key(), &replacement)], "Reloaded server configuration").await?;
    closing_errors(&mut client).await?;
    assert!(errors_of(&mut other, "PUB no 0\r\n\r\n").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn wrong_missing_and_replayed_signatures_are_refused_and_logged() -> Result<()> {
    let (key, stranger) = (KeyPair::new_user(), KeyPair::new_user());
    let public = key.public_key();
    let cluster = server_with(&format!("{{ nkey: {public} }}")).await?;
    let node = cluster.node(0);
    let mut first = Raw::connect(node.address()).await?;
    let recorded = json!({ "nkey": public, "sig": signature(&first, &key)? });
    first.hello(&recorded).await?;

    refused(login(node, recorded, None).await)?;
    refused(login(node, json!({ "nkey": public }), Some(&stranger)).await)?;
    refused(login(node, json!({ "nkey": public }), None).await)?;
    refused(login(node, json!({ "nkey": stranger.public_key() }), Some(&stranger)).await)?;
    refused(login(node, json!({ "user": public }), None).await)?;

    node.logs("the refusal", PATIENCE, &format!("authentication error - Nkey \"{public}\"")).await
}
