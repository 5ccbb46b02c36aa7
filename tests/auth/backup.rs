//! `levee backup` in operator mode, where an account's name is a public key.

use anyhow::{Result, ensure};
use levee_tests::program::Program;
use levee_tests::tools;
use nkeys::KeyPair;
use serde_json::json;
use tokio::process::Command;

use crate::issuer::{MEMORY, Operator, User};
use crate::resolver::api;

#[tokio::test]
async fn a_restore_takes_and_shows_the_name_in_an_accounts_jwt() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let tiers = json!({ "R1": { "disk_storage": 1_000_000, "streams": -1, "consumer": -1 } });
    let claims = json!({ "name": "shop", "nats": { "limits": { "tiered_limits": tiers } } });
    let cluster = operator.start(1, MEMORY, &[operator.account(&account, &claims)]).await?;
    let mut client = User::new(&account, &json!({})).login_eventually(cluster.node(0)).await?;
    let creds = cluster.dir().join("system.creds");
    // Smaller than the stream, so that the restore has to find the user's limit.
    std::fs::write(&creds, User::new(&operator.system, &json!({ "nats": { "payload": 5000 } })).creds()?)?;
    let backup = async |words: &str| -> Result<String> {
        let mut levee = Command::new(Program::subject()?.path());
        levee.arg("backup").args(words.split(' ')).env_clear();
        levee.env("NATS_URL", cluster.node(0).url()).env("NATS_CREDS", &creds);
        levee.env("LEVEE_BACKUP_URL", cluster.dir().join("backups")).env("LEVEE_BACKUP_KEY", "k".repeat(32));
        tools::output(&mut levee).await
    };
    api(&mut client, "$JS.API.STREAM.CREATE.S", &json!({ "name": "S" })).await?;
    api(&mut client, "S", &json!("x".repeat(10_000))).await?;
    backup("create").await?;
    api(&mut client, "S", &json!("later")).await?;

    let printed = backup("restore --account shop --overwrite --yes").await?;

    ensure!(printed.contains("shop") && !printed.contains(&account.public_key()), "{printed}");
    assert!(api(&mut client, "S", &json!("new")).await?["seq"].as_u64() > Some(levee_tests::client::GAP_MIN));
    Ok(())
}
