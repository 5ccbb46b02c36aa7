//! Ordinary mistakes, and the errors and warnings that name their remedies.

use anyhow::{Result, ensure};
use levee_tests::client::{api, api_ok, http_text};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::secured::Secured;
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use crate::command::{INVALID, levee};

#[tokio::test]
async fn connection_flags_may_come_first_and_a_command_of_nats_points_there() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let url = cluster.node(0).url();
    std::fs::write(cluster.dir().join("app.json"), json!({ "url": url }).to_string())?;

    for [flag, value] in [["-s", url.as_str()], ["--context", "./app.json"]] {
        levee(cluster.dir(), &[flag, value, "status", "--json"]).await?.json(0)?;
        levee(cluster.dir(), &[flag, value, "option", "list", "S"]).await?.refused("no stream S")?;
        let listed = levee(cluster.dir(), &[flag, value, "stream", "ls"]).await?;
        ensure!(listed.code == 2 && listed.stderr.contains("`nats stream`"), "{listed:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_repeated_block_is_reported_by_the_test_of_a_file() -> Result<()> {
    let dir = Dir::new("repeats")?;
    std::fs::write(
        dir.path().join("a.conf"),
        "jetstream { store_dir: data }\njetstream { max_file: '1GB' }",
    )?;

    let checked = levee(dir.path(), &["serve", "-t", "-c", "a.conf"]).await?;

    let note =
        "a.conf:2:1: jetstream replaces the block at a.conf:1:0, and these settings are lost: store_dir";
    ensure!(checked.code == 0 && checked.stderr.contains(note), "{checked:?}");
    Ok(())
}

#[tokio::test]
async fn a_server_merges_levee_blocks_and_logs_other_repeats() -> Result<()> {
    let extra =
        "levee { console: off }\nlevee { balance_leaders: false }\nmappings { a: b }\nmappings { c: d }";
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;
    let node = cluster.node(0);

    node.logs("the note", PATIENCE, "mappings replaces the block at .*lost: a;").await?;
    let page = http_text(node.monitoring_address(), "/console/").await?;
    ensure!(!page.contains("console.js"), "the console is on");
    Ok(())
}

#[tokio::test]
async fn a_block_of_levee_at_the_top_level_is_refused_with_its_place() -> Result<()> {
    let dir = Dir::new("misplaced")?;
    std::fs::write(dir.path().join("a.conf"), "kafka { listen: 9092 }")?;

    levee(dir.path(), &["serve", "-t", "-c", "a.conf"]).await?.refused("write levee { kafka ... }")
}

#[tokio::test]
async fn a_mistyped_stream_key_is_refused_and_an_unknown_one_is_logged_once() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let client = cluster.client(0).await?;
    let mut config = json!({ "name": "S", "metadata": { "levee.owner": "ann", "levee.partitions": 2 } });
    api_ok(&client, "STREAM.CREATE.S", &config).await?;

    config["description"] = "changed".into();
    api_ok(&client, "STREAM.UPDATE.S", &config).await?;
    config["metadata"]["levee.sync-site"] = "west".into();
    let updated = api(&client, "STREAM.UPDATE.S", &config).await?;
    config["name"] = "T".into();
    let created = api(&client, "STREAM.CREATE.T", &config).await?;

    for refused in [updated, created] {
        let description = refused["error"]["description"].as_str().unwrap_or_default();
        ensure!(description.contains(r#"did you mean "levee.sync_site"?"#), "{refused}");
    }
    let warning = "unknown metadata has no effect";
    cluster.node(0).logs("the warning", PATIENCE, warning).await?;
    ensure!(cluster.node(0).log().matches(warning).count() == 1, "{}", cluster.node(0).log());
    Ok(())
}

#[tokio::test]
async fn a_file_may_have_a_number_in_metadata_but_no_mistyped_key() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let (dir, url) = (cluster.dir(), cluster.node(0).url());
    let apply = async |metadata: &str, flags: &[&str]| {
        std::fs::write(dir.join("f.yaml"), format!("streams:\n  S:\n    metadata: {{{metadata}}}\n"))?;
        levee(dir, &[&["apply", "-f", "f.yaml", "-s", url.as_str()][..], flags].concat()).await
    };

    let mistyped = apply("levee.partition: 6", &["--dry-run"]).await?;
    let applied = apply("tier: 6", &[]).await?;

    ensure!(mistyped.code != 0 && format!("{mistyped:?}").contains("did you mean"), "{mistyped:?}");
    ensure!(applied.code == 0, "{applied:?}");
    let info = api_ok(&cluster.client(0).await?, "STREAM.INFO.S", &Value::Null).await?;
    ensure!(info["config"]["metadata"]["tier"] == "6", "{info}");
    Ok(())
}

#[tokio::test]
async fn a_user_of_the_wrong_account_gets_a_refusal_and_no_timeout() -> Result<()> {
    let extra = "accounts { A { users [{user: a, password: a}], jetstream: enabled }, S { users [{user: s, password: s}] } }\n\
                 system_account: S\nno_auth_user: a";
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;
    let (dir, url) = (cluster.dir(), cluster.node(0).url());

    for command in ["upgrade status", "rebalance", "scrub", "tier status", "server drain n1", "recover"] {
        let arguments: Vec<&str> = command.split(' ').chain(["-s", url.as_str()]).collect();

        levee(dir, &arguments).await?.refused("this request is for the system account")?;
    }
    let as_system = levee(dir, &["redrive", "DEAD", "-s", &url, "--user", "s", "--password", "s"]).await?;
    as_system.refused("connect as a user of the account with the streams")
}

#[tokio::test]
async fn a_wrong_port_or_scheme_is_refused_with_the_right_one() -> Result<()> {
    let cluster = Cluster::with(Setup::default()).await?;
    let (dir, node) = (cluster.dir(), cluster.node(0));

    levee(dir, &["status", "-s", node.monitoring_address()]).await?.refused("use the client port")?;
    levee(dir, &["status", "-s", &node.url(), "--tlsfirst"]).await?.refused("use a nats:// URL")
}

#[tokio::test]
async fn a_client_without_the_authority_is_told_the_flag() -> Result<()> {
    let secured = Secured::start(None, "", "").await?;
    let (dir, url) = (secured.cluster.dir(), secured.cluster.node(0).url());

    levee(dir, &["status", "-s", &url]).await?.refused("with --tlsca")?;
    levee(dir, &["status", "-s", &url, "--tlsca", "gone.pem"])
        .await?
        .ended(INVALID, "read gone.pem (from --tlsca")?;
    let certificate = ["status", "-s", &url, "--tlscert", "gone.crt", "--tlskey", "gone.key"];
    levee(dir, &certificate).await?.ended(INVALID, "read gone.crt (from --tlscert")?;
    levee(dir, &["migrate", "--once", "--from", &url]).await?.refused("with --from-tlsca")
}

#[tokio::test]
async fn a_client_with_an_authority_refuses_a_server_without_tls() -> Result<()> {
    let (secured, plain) = (Secured::start(None, "", "").await?, Cluster::with(Setup::default()).await?);
    let (authority, url) = (secured.authority().display().to_string(), plain.node(0).url());

    levee(plain.dir(), &["status", "-s", &url, "--tlsca", &authority]).await?.refused("does not use TLS")
}
