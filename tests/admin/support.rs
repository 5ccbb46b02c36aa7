//! `levee support`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use async_nats::ConnectOptions;
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::tools;
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::command::{INVALID, PROBLEMS, levee};

const JWT: &str = "eyJ0eXAiOiJKV1QiLCJhbGciOiJlZDI1NTE5LW5rZXkifQ.eyJzdWIiOiJVQUJDIn0.c2lnbmF0dXJl";
const ODD_NAME: &str = "\"日本\"\n\u{1b}[31m";

/// The contents of the files in `bundle.tar.gz` whose names match.
async fn extract(dir: &Path, pattern: &str) -> Result<String> {
    tools::output(Command::new("tar").current_dir(dir).args([
        "-xzOf",
        "bundle.tar.gz",
        "--wildcards",
        pattern,
    ]))
    .await
}

#[tokio::test]
async fn a_bundle_has_the_reports_the_configuration_and_the_log_and_no_secret() -> Result<()> {
    let mut cluster = Cluster::with(Setup {
        started: 0,
        extra: "include users.conf\ntrace: true".to_owned(),
        ..Setup::default()
    })
    .await?;
    let (dir, seed) = (cluster.dir().to_owned(), nkeys::KeyPair::new_user().seed()?);
    let users = format!(
        "# was: commented-secret\nOPS: variable-secret\n\
         accounts {{ A {{ users [{{user: app, password: \"included-secret\"}}], jetstream: enabled }}\n\
         S {{ users [{{user: ops, password: $OPS}}] }} }}\nsystem_account: S\n\
         server_metadata {{ a: \"{JWT}\", b: \"{seed}\", c: \"https://u:url-secret@example.com\" }}"
    );
    std::fs::write(dir.join("users.conf"), users)?;
    cluster.reword(0, &[("server_name: n1", r#"server_name: "../\"日本""#)])?;
    cluster.start(0)?;
    cluster.node(0).logs("the server is ready", PATIENCE, "Server is ready").await?;
    let url = cluster.node(0).url();
    let options = ConnectOptions::with_user_and_password("app".to_owned(), "included-secret".to_owned());
    let client = options.name(ODD_NAME).connect(&url).await?;
    let metadata = json!({"db_password": "metadata-secret", "note": "uses included-secret"});
    api_ok(
        &client,
        "STREAM.CREATE.ORDERS",
        &json!({"name": "ORDERS", "description": ODD_NAME, "metadata": metadata}),
    )
    .await?;
    client.request("ORDERS", "message-secret".into()).await?;
    cluster.node(0).logs("the trace shows messages", PATIENCE, "message-secret").await?;

    let login = ["-s", &url, "--user", "ops", "--password", "variable-secret"];
    let arguments =
        [&["support", "--json", "-o", "bundle.tar.gz", "-c", "n1.conf", "--log", "n1.log"], &login[..]]
            .concat();
    let outcome = levee(&dir, &arguments).await?.json(0)?;

    ensure!(outcome["skipped"] == json!([]), "{outcome:#}");
    ensure!(outcome["files"].to_string().contains("servers/1-..____/varz.json"), "{outcome:#}");
    ensure!(dir.join("bundle.tar.gz").metadata()?.permissions().mode() & 0o777 == 0o600);
    let everything = extract(&dir, "*").await?;
    for secret in ["-secret", JWT, &seed, "\u{1b}"] {
        ensure!(!everything.contains(secret), "{:?}", everything.lines().find(|line| line.contains(secret)));
    }
    let document = async |name: &str| {
        anyhow::Ok(serde_json::from_str::<Value>(&extract(&dir, &format!("*/{name}.json")).await?)?)
    };
    let configuration = document("configuration").await?;
    let user = &configuration["values"]["accounts"]["A"]["users"][0];
    ensure!(*user == json!({"user": "app", "password": "[masked]"}), "{configuration:#}");
    ensure!(document("status").await?["servers"][0]["name"] == "../\"日本");
    for report in ["connz", "jsz"] {
        ensure!(document(report).await?.to_string().contains(&json!(ODD_NAME).to_string()), "{report}");
    }
    ensure!(extract(&dir, "*/logs/1-n1.log").await?.contains("Server is ready"));
    levee(&dir, &arguments).await?.refused("bundle.tar.gz exists")
}

#[tokio::test]
async fn without_a_server_a_bundle_has_what_is_local_even_if_it_is_invalid() -> Result<()> {
    let (dir, port) = (Dir::new("support")?, Port::take()?);
    let (dir, url) = (dir.path(), format!("nats://127.0.0.1:{}", port.number()));
    let support = async |more: &[&str]| {
        levee(dir, &[&["support", "--json", "-o", "bundle.tar.gz", "-s", &url], more].concat()).await
    };
    let config = "authorization { user: a, pasword: misspelled-secret }\n\
                  cluster { port: 6222, routes: [\"nats://route:route-secret@10.0.0.1:6222\"] }";
    std::fs::write(dir.join("levee.conf"), config)?;

    support(&[]).await?.refused("nothing to collect")?;
    support(&["-c", "missing.conf"]).await?.ended(INVALID, "open missing.conf")?;
    let outcome = support(&["-c", "levee.conf", "--log", "missing.log"]).await?.json(PROBLEMS)?;

    ensure!(outcome["files"] == json!(["configuration.json", "manifest.json"]), "{outcome:#}");
    ensure!(outcome["skipped"].as_array().map(Vec::len) == Some(2), "{outcome:#}");
    let everything = extract(dir, "*").await?;
    ensure!(
        everything.contains("nats://[masked]@10.0.0.1:6222") && !everything.contains("-secret"),
        "{everything}"
    );
    Ok(())
}
