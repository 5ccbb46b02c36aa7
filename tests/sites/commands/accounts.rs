//! `--all-accounts`.

use anyhow::Result;
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Plan, Site, Sites};
use serde_json::{Value, json};

use super::{create, site, stored};

const AS_SYSTEM: &str = "--all-accounts --user SYS --password SYS";

/// `<account> <stream> <field>` for each stream.
async fn rows(at: &Site, command: &str, field: &str) -> Result<Vec<String>> {
    let report = site(at, &format!("{command} {AS_SYSTEM} --json")).await?.json()?;
    let line =
        |row: &Value| ["account", "stream", field].map(|key| row[key].as_str().unwrap_or("?")).join(" ");
    Ok(report["streams"].as_array().into_iter().flatten().map(line).collect())
}

/// A and B are listed in the link, and PRIVATE is not.
async fn sites() -> Result<Sites> {
    let mut plan = Plan::new(1, 1).with_accounts(&["A", "B", "PRIVATE"]);
    plan.site("east").remote("west").accounts = vec!["A", "B", "SYS"];
    plan.site("west").remote("east").accounts = vec!["A", "B", "SYS"];
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    for account in ["A", "B", "PRIVATE"] {
        create(&sites.east.client_of(account).await?, "S", 1).await?;
    }
    Ok(sites)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_system_user_runs_each_command_in_all_accounts_that_the_link_lists() -> Result<()> {
    let sites = sites().await?;
    let (east, west, done) = (&sites.east, &sites.west, ["A S done", "B S done"]);

    assert_eq!(rows(west, "protect --from east --yes", "result").await?, done);
    assert_eq!(rows(west, "status", "role").await?, ["A S standby", "B S standby"]);
    assert_eq!(rows(west, "drill --from east", "result").await?, ["A S ready", "B S ready"]);
    assert_eq!(rows(west, "switchover --from east --yes", "result").await?, done);
    assert_eq!(stored(&west.client_of("B").await?, "S", 1).await?["seq"], 1);
    assert_eq!(rows(east, "promote --from west --yes", "result").await?, done);
    assert_eq!(rows(west, "rejoin --from east --yes", "result").await?, done);

    let text = site(west, &format!("drill --from east {AS_SYSTEM}")).await?.stdout;
    assert!(text.starts_with("ACCOUNT") && text.contains("not replicated: PRIVATE"), "{text}");
    let private = api_ok(&west.client_of("PRIVATE").await?, "STREAM.NAMES", &Value::Null).await?;
    assert_eq!(private["total"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_system_account_reaches_others_and_only_for_the_site_commands() -> Result<()> {
    let sites = sites().await?;
    let (system, ordinary) = (sites.east.client_of("SYS").await?, sites.east.client_of("A").await?);
    let status = json!({ "request": "LEVEE.SITE.STATUS" });
    assert_eq!(api_ok(&system, "LEVEE.SITE.ACCOUNT.B", &status).await?["total"], 1);

    let refusal = site(&sites.east, "status --all-accounts").await?.failure()?;
    let rule = json!({ "request": "LEVEE.SITE.PROTECT", "body": { "from": "west" } });
    let refused = api(&ordinary, "LEVEE.SITE.ACCOUNT.B", &rule).await?;

    assert!(refusal.contains("system account"), "{refusal}");
    assert_eq!(refused["error"]["err_code"], 60003, "{refused}");
    assert_eq!(api_ok(&system, "LEVEE.SITE.ACCOUNT.B", &status).await?["protects"], json!([]));
    for (account, request) in [
        ("B", json!({ "request": "STREAM.MSG.GET.S", "body": { "seq": 1 } })),
        ("B", json!({ "request": "STREAM.DELETE.S" })),
        ("B", json!({ "request": "STREAM.CREATE.T", "body": { "name": "T" } })),
        ("B", json!({ "request": "LEVEE.SITE.ACCOUNT.A", "body": status })),
        ("PRIVATE", json!({ "site": "west", "request": "LEVEE.SITE.STATUS" })),
    ] {
        let response = api(&system, &format!("LEVEE.SITE.ACCOUNT.{account}"), &request).await?;
        assert!(
            [60026, 60034].map(Value::from).contains(&response["error"]["err_code"]),
            "{request}: {response}"
        );
    }
    let across = system.request("$JS.west.API.LEVEE.SITE.ACCOUNT.PRIVATE", status.to_string().into()).await?;
    assert_eq!(serde_json::from_slice::<Value>(&across.payload)?["error"]["err_code"], 60026);
    Ok(())
}
