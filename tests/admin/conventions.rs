//! What all commands have in common: the exit statuses, `--json`, and the advice for a command that does not exist.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use serde_json::json;

use crate::command::{INVALID, PROBLEMS, all_commands, create_stream, levee, select_context};

/// The commands without `--json`. They run until they are stopped, write files, or only act.
const WITHOUT_REPORT: &[&str] = &[
    "certs",
    "completions",
    "config add-account",
    "config add-server",
    "config add-user",
    "config change-password",
    "config relink",
    "config remove-account",
    "config remove-server",
    "config remove-user",
    "config renew-certs",
    "connect",
    "dev kill",
    "dev start",
    "init",
    "man-pages",
    "reload",
    "serve",
    "tier adopt",
    "version",
];

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[tokio::test]
async fn every_command_that_reports_takes_json_also_before_its_name() -> Result<()> {
    let dir = Dir::new("conventions")?;
    for (command, help) in all_commands(dir.path()).await? {
        if help.contains("\nCommands") || WITHOUT_REPORT.contains(&command.as_str()) {
            continue;
        }
        // clap stops at the first wrong flag, so this runs no command.
        let parsed = levee(dir.path(), &words(&format!("--json {command} --no-such-flag"))).await?;

        parsed.ended(INVALID, "unexpected argument '--no-such-flag'")?;
    }
    Ok(())
}

#[tokio::test]
async fn the_exit_status_says_what_went_wrong() -> Result<()> {
    let (cluster, closed) = (Cluster::with(Setup::default()).await?, Port::take()?);
    let (dir, nobody) = (cluster.dir(), format!("-s 127.0.0.1:{}", closed.number()));
    create_stream(&cluster.client(0).await?, "S", 1).await?;
    select_context(dir, &json!({ "url": cluster.node(0).url() }))?;
    std::fs::write(dir.join("good.yaml"), "streams: {T: {}}")?;
    std::fs::write(dir.join("overlap.yaml"), "streams: {U: {subjects: [S]}}")?;
    std::fs::write(dir.join("bad.yaml"), "streams: {T: {max_age: soon}}")?;

    for (line, code, cause) in [
        ("status", 0, ""),
        ("apply -f good.yaml --dry-run", 0, ""),
        (&format!("status {nobody}"), 1, "refused"),
        (&format!("apply -f good.yaml --dry-run {nobody}"), 1, "refused"),
        ("apply -f overlap.yaml", 1, "overlap"),
        ("lanes S missing", 1, "consumer not found"),
        ("option set S partitions=2", 1, "pass --yes"),
        ("status --bogus", INVALID, "--bogus"),
        ("status --timeout 1,000h", INVALID, "expected a duration"),
        ("status -s nats://host:port", INVALID, "must be URLs"),
        ("status --context prod/ops.json", INVALID, "/prod/ops.json does not exist"),
        ("status --context ops.json", INVALID, "/ops.json does not exist"),
        ("status --context ops", INVALID, "unknown context \"ops\""),
        ("status --creds missing.creds", INVALID, "missing.creds"),
        ("migrate --once --from-context old.json", INVALID, "/old.json does not exist"),
        ("apply -f missing.yaml", INVALID, "missing.yaml"),
        ("apply -f bad.yaml --dry-run", INVALID, "expected a duration"),
        ("option set S compresion=zstd", INVALID, "did you mean compression?"),
        ("redrive S --filter a..b", INVALID, "no subject filter"),
        ("skip a.b", INVALID, "stream name"),
        ("redrive a.b", INVALID, "stream name"),
        ("lanes a.b c", INVALID, "stream name"),
        ("lanes S a.b", INVALID, "consumer name"),
        ("init --dir new n1=127.0.0.1", 0, ""),
        ("init --dir twice n1=127.0.0.1 n1=127.0.0.2", INVALID, "named twice"),
        ("config --dir new add-account a.b", INVALID, "account name"),
        ("config --dir new add-account APP", INVALID, "exists already"),
        ("config --dir new add-user app --account APP", INVALID, "exists already"),
        ("config --dir new add-user ann --account B", INVALID, "there is no account"),
        ("config --dir new change-password ann", INVALID, "there is no user"),
        ("config --dir new add-server n1=127.0.0.2", INVALID, "exists already"),
        ("config --dir new remove-server n2", INVALID, "there is no server"),
        ("config --dir new remove-user app", 1, "pass --yes"),
        ("erase a.b --subject c", INVALID, "stream name"),
        ("check -c missing.conf", INVALID, "missing.conf does not exist"),
        ("config check --dir missing", INVALID, "name yours with --dir"),
        ("connect -c missing.yaml", INVALID, "missing.yaml"),
        ("check -c bad.yaml", PROBLEMS, ""),
        ("apply -f overlap.yaml --dry-run", PROBLEMS, "overlap"),
        ("option set S local_retention=never --dry-run", PROBLEMS, "local_retention"),
        ("redrive S", PROBLEMS, "skipped"),
        // As in nats-server.
        ("serve -t -c missing.conf", 1, "missing.conf"),
        ("serve --bogus", 1, "bogus"),
    ] {
        levee(dir, &words(line)).await?.ended(code, cause)?;
    }
    Ok(())
}

#[tokio::test]
async fn json_is_one_document_also_if_a_command_stops_halfway() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let dir = cluster.dir();
    create_stream(&cluster.client(0).await?, "S", 1).await?;
    select_context(dir, &json!({ "url": cluster.node(0).url() }))?;
    std::fs::write(dir.join("f.yaml"), "streams: {A: {max_age: 1h}, B: {subjects: [S]}}")?;

    for (line, code, pointer, expected) in [
        ("status", 0, "/healthy", json!(true)),
        ("apply -f f.yaml --dry-run", PROBLEMS, "/items/0/after/max_age", json!("1h0m0s")),
        ("apply -f f.yaml", 1, "/items/0/change", json!("create")),
        ("apply -f f.yaml", 1, "/items/0/change", json!("none")),
        ("option set S compression=zstd", 0, "/options/0/after", json!("zstd")),
        ("option unset S compression", 0, "/options/0/before", json!("zstd")),
        ("redrive S --dry-run", PROBLEMS, "/skipped", json!(1)),
    ] {
        let document = levee(dir, &words(&format!("--json {line}"))).await?.json(code)?;

        ensure!(document.pointer(pointer) == Some(&expected), "{line}: {document}");
    }
    Ok(())
}

#[tokio::test]
async fn a_command_that_does_not_exist_leads_to_the_one_that_does_the_job() -> Result<()> {
    let dir = Dir::new("hints")?;
    for (typed, first) in [
        ("site failover", "levee site promote"),
        ("failover", "levee site promote"),
        ("restore", "levee backup restore"),
        ("help restore", "levee backup restore"),
        ("drain n1", "levee server drain"),
        ("user add hunter2", "levee config add-user"),
        ("add user", "levee config add-user"),
        ("user delete ann", "levee config remove-user"),
        ("user hunter2", "levee config add-user"),
        ("account create", "levee config add-account"),
        ("server add", "levee config add-server"),
        ("server rm", "levee server remove"),
        ("config --dir prod user", "levee config add-user"),
        ("config reload", "levee reload"),
        ("backup ls", "levee backup list"),
        ("backup delete", "levee backup prune"),
        ("stauts", "levee status"),
        ("site promot", "levee site promote"),
        ("account info", "`nats account info`"),
        ("stream add", "`nats stream`"),
        ("server ls", "`nats server ls`"),
        ("site xyzzy", "`levee site --help`"),
    ] {
        let finished = levee(dir.path(), &words(typed)).await?;

        finished.ended(INVALID, first)?;
        let is_first = finished.stderr.split(first).next().is_some_and(|before| !before.contains("  levee "));
        ensure!(is_first && !finished.stderr.contains("hunter2"), "{typed}: {finished:?}");
    }
    Ok(())
}
