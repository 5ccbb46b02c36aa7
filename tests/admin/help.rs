//! The help texts, and the context that commands use.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use serde_json::json;

use crate::command::{all_commands, create_stream, levee, select_context};
use crate::package::in_repository;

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

const REFERENCE_START: &str = "# All commands and flags

This page is generated from `levee COMMAND --help`. [The `levee` command](cli.md) explains what the commands have in common. The flags for
the connection to a server are listed once, [at the end](#connection-flags).
";

/// With `LEVEE_WRITE_MANUAL=1`, this writes the page.
#[tokio::test]
async fn the_reference_of_commands_is_their_help() -> Result<()> {
    let (dir, path) = (Dir::new("reference")?, in_repository("deploy/docs/commands.md"));
    let commands = all_commands(dir.path()).await?.into_iter();
    let commands = BTreeMap::from_iter(commands.map(|(command, help)| (command, without_values(&help))));
    let connection =
        commands.get("status").and_then(|help| connection_flags(help)).context("no connection flags")?;
    let mut page = REFERENCE_START.to_owned();
    for (command, help) in &commands {
        let help = help.replace(connection, "Connection:\n  See the end of this page.\n");
        page += &format!("\n## {}\n\n```\n{}\n```\n", format!("levee {command}").trim_end(), help.trim_end());
    }
    page += &format!("\n## Connection flags\n\n```\n{connection}```\n");

    if std::env::var_os("LEVEE_WRITE_MANUAL").is_some() {
        std::fs::write(&path, &page)?;
    }
    ensure!(
        std::fs::read_to_string(&path)? == page,
        "run this test with LEVEE_WRITE_MANUAL=1 to update {}",
        path.display()
    );
    Ok(())
}

/// A help text shows what the variables are set to.
fn without_values(help: &str) -> String {
    let line = |line: &str| match line.split_once('=') {
        Some((variable, _)) if variable.trim_start().starts_with("[env: ") => format!("{variable}]\n"),
        _ => format!("{line}\n"),
    };
    help.lines().map(line).collect()
}

/// The section of a help text, which ends before the next line without an indent.
fn connection_flags(help: &str) -> Option<&str> {
    let section = &help[help.find("\nConnection:\n")? + 1..];
    let (end, _) = section.match_indices("\n\n").find(|(at, _)| !section[at + 2..].starts_with(' '))?;
    Some(&section[..=end])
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
