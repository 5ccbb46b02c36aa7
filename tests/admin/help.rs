//! The help texts, and the context that commands use.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use serde_json::json;

use crate::command::{all_commands, create_stream, levee, select_context};

#[tokio::test]
async fn every_command_has_an_example_and_fits_a_terminal() -> Result<()> {
    let dir = Dir::new("help")?;
    for (command, long) in all_commands(dir.path()).await? {
        let words: Vec<&str> = command.split_whitespace().collect();
        let short = levee(dir.path(), &[&words[..], &["-h"]].concat()).await?.stdout;

        for help in [&short, &long] {
            ensure!(help.contains(&format!("\n  levee {}", words.join(" "))), "no example: {help}");
            ensure!(help.lines().all(|line| line.chars().count() <= 80), "too wide: {help}");
        }
        if let Some((own, connection)) = long.split_once("\nConnection:\n") {
            ensure!(!own.contains("--creds") && connection.contains("--creds"), "{long}");
            ensure!(short.contains("--server") && !short.contains("--creds"), "{short}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_version_is_a_command_and_a_flag() -> Result<()> {
    let dir = Dir::new("version")?;

    let (command, flag) = (levee(dir.path(), &["version"]).await?, levee(dir.path(), &["--version"]).await?);

    ensure!(command.code == 0 && command.stdout.contains(env!("CARGO_PKG_VERSION")), "{command:?}");
    ensure!(command.stdout == flag.stdout, "{flag:?}");
    Ok(())
}

#[tokio::test]
async fn upgrade_and_redrive_use_the_selected_context() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    create_stream(&cluster.client(0).await?, "DEAD", 1).await?;
    select_context(cluster.dir(), &json!({"url": cluster.node(0).url()}))?;

    let status = levee(cluster.dir(), &["upgrade", "status", "--json"]).await?.json(0)?;
    let redrive = levee(cluster.dir(), &["redrive", "DEAD", "--dry-run"]).await?;

    ensure!(redrive.stdout.starts_with("0 would be redriven"), "{redrive:?}");
    ensure!(status["servers"][0]["name"] == "n1", "{status:#}");
    Ok(())
}
