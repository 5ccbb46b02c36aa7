//! Streams whose account has left the configuration, and the two remedies that the commands print.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};

use crate::check::expect;
use crate::command::{Finished, PROBLEMS, create_stream, levee};
use crate::package::shell;

const ACCOUNTS: &str = "accounts { BILLING { users [{user: a, password: a}], jetstream: enabled }, \
                        OPS { users [{user: ops, password: pw}] } }\nsystem_account: OPS\nno_auth_user: a";

/// A server with the stream INVOICES, and the operator's context in `ops.json`.
async fn with_invoices(extra: &str) -> Result<Cluster> {
    let cluster =
        Cluster::with(Setup { extra: format!("{extra}\nlevee {{\n}}"), ..Setup::default() }).await?;
    create_stream(&cluster.client(0).await?, "INVOICES", 1).await?;
    let context = json!({"url": cluster.node(0).url(), "user": "ops", "password": "pw"});
    std::fs::write(cluster.dir().join("ops.json"), context.to_string())?;
    Ok(cluster)
}

async fn reload(cluster: &Cluster, old: &str, new: &str) -> Result<Finished> {
    cluster.reword(0, &[(old, new)])?;
    levee(cluster.dir(), &["reload", &cluster.node(0).pid().context("it runs")?.to_string()]).await
}

/// The start is refused, and works with the line that it prints, which is returned.
async fn restart_without(cluster: &mut Cluster, account: &str, old: &str, new: &str) -> Result<String> {
    cluster.stop(0).await?;
    cluster.reword(0, &[(old, new)])?;
    cluster.start(0)?;
    ensure!(!cluster.ended(0).await?.success());
    let line = format!("removed_accounts: [\"{account}\"]");
    ensure!(cluster.node(0).log().contains(&line), "{}", cluster.node(0).log());

    cluster.reword(0, &[("levee {", &format!("levee {{\n{line}\n"))])?;
    cluster.start(0)?;
    cluster.ready().await?;
    Ok(line)
}

async fn as_operator(cluster: &Cluster, arguments: &[&str]) -> Result<Finished> {
    levee(cluster.dir(), &[arguments, &["--context", "ops.json"]].concat()).await
}

#[tokio::test]
async fn a_reload_takes_an_account_away_only_once_it_has_no_streams() -> Result<()> {
    let cluster = with_invoices(ACCOUNTS).await?;

    reload(&cluster, ", jetstream: enabled", ", jetstream: disabled")
        .await?
        .refused("its stream INVOICES")?;
    cluster.reword(0, &[(", jetstream: disabled", ", jetstream: enabled")])?;
    reload(&cluster, "BILLING {", "FINANCE {").await?.refused("nats server account purge BILLING")?;

    api_ok(&cluster.client(0).await?, "STREAM.DELETE.INVOICES", &Value::Null).await?;
    assert_eq!(reload(&cluster, "FINANCE {", "SALES {").await?.stdout, "Reloaded.\n");
    Ok(())
}

#[tokio::test]
async fn check_finds_an_account_that_the_file_lacks_while_the_server_runs() -> Result<()> {
    let cluster = with_invoices(ACCOUNTS).await?;
    let check =
        async |code: i32| levee(cluster.dir(), &["check", "-c", "n1.conf", "--json"]).await?.json(code);
    check(0).await?;

    cluster.reword(0, &[("BILLING {", "FINANCE {")])?;
    let (report, line) = (check(PROBLEMS).await?, "removed_accounts: [\"BILLING\"]");
    expect(&report, "accounts", "failed", "its stream INVOICES")?;
    expect(&report, "accounts", "failed", line)?;

    cluster.reword(0, &[("levee {", &format!("levee {{\n{line}\n"))])?;
    check(0).await.map(drop)
}

#[tokio::test]
async fn a_renamed_account_is_reported_everywhere_until_its_name_returns() -> Result<()> {
    let mut cluster = with_invoices(ACCOUNTS).await?;
    std::fs::write(cluster.dir().join("key"), "0123456789abcdef".repeat(4))?;

    let line = restart_without(&mut cluster, "BILLING", "BILLING {", "FINANCE {").await?;
    let reloaded = reload(&cluster, "FINANCE {", "FINANCE {").await?;
    let status = as_operator(&cluster, &["status"]).await?;
    let backup = as_operator(&cluster, &["backup", "create", "--to", "backups", "--key-file", "key"]).await?;
    cluster.node(0).logs("the problem", PATIENCE, "problem account_missing").await?;

    assert_eq!([reloaded.code, status.code, backup.code], [0, PROBLEMS, PROBLEMS]);
    for text in [&reloaded.stderr, &status.stdout, &backup.stdout, &cluster.node(0).log()] {
        let parts =
            ["its stream INVOICES", "add the account under this name", "nats server account purge BILLING"];
        ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
    ensure!(status.stdout.ends_with("1 stream down.\n"), "{status:?}");

    let disabled = reload(
        &cluster,
        "FINANCE { users [{user: a, password: a}], jetstream: enabled",
        "BILLING { users [{user: a, password: a}] ",
    )
    .await?;
    ensure!(disabled.stderr.contains("account BILLING has no JetStream"), "{disabled:?}");

    reload(&cluster, "password: a}] ", "password: a}], jetstream: enabled")
        .await?
        .refused("is in levee.removed_accounts")?;
    let restored = reload(&cluster, &line, "").await?;
    ensure!(restored.code == 0 && restored.stderr.is_empty(), "{restored:?}");
    let info = api_ok(&cluster.client(0).await?, "STREAM.INFO.INVOICES", &Value::Null).await?;
    assert_eq!(info["state"]["messages"], 1);
    wait_until("the stream works", PATIENCE, async || {
        let status = as_operator(&cluster, &["status"]).await?;
        Ok((status.code == 0 && status.stdout.ends_with("1 stream working.\n")).then_some(()))
    })
    .await
}

#[tokio::test]
async fn the_printed_command_deletes_the_streams_from_before_the_accounts() -> Result<()> {
    let Some(nats) = tools::nats_cli() else { return skip::missing("the purge", "it needs `nats`") };
    let mut cluster = with_invoices("ping_max: 2").await?;
    restart_without(&mut cluster, "$G", "ping_max: 2", ACCOUNTS).await?;

    let status = as_operator(&cluster, &["status"]).await?.stdout;
    ensure!(status.contains("remove the accounts again"), "{status}");
    let printed = status.lines().find_map(|line| line.strip_prefix("  nats ")).context(status.clone())?;
    shell(cluster.dir(), &format!("XDG_CONFIG_HOME=. '{}' {printed} --force", nats.display())).await?;

    wait_until("the stream is gone", PATIENCE, async || {
        let status = as_operator(&cluster, &["status"]).await?;
        Ok((status.code == 0 && status.stdout.ends_with("no streams.\n")).then_some(()))
    })
    .await
}
