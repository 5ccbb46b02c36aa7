//! The keys of nats-server that Levee does not implement. Each is refused or logged, and the manual names it.

use anyhow::{Context as _, Result};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::raw::Raw;
use levee_tests::wait::PATIENCE;
use levee_tests::{skip, tools};
use serde_json::json;

const COMPATIBILITY: &str = include_str!("../../deploy/docs/reference/compatibility.md");
const CONFIGURATION: &str = include_str!("../../deploy/docs/reference/configuration.md");

/// Blocks, in which `%` stands for the keys, with keys that are accepted without effect.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    (
        "%",
        "syslog: true, remote_syslog: \"udp://127.0.0.1:9\", no_header_support: true, disable_sublist_cache: true, \
         connect_error_reports: 1, reconnect_error_reports: 1, no_fast_producer_stall: true, max_closed_clients: 1, \
         prof_port: -1, prof_block_rate: 1, feature_flags: {}, no_system_account: true",
    ),
    (
        "jetstream { % }",
        "extension_hint: no_extend, max_outstanding_catchup: 1MB, max_buffered_size: 1MB, max_buffered_msgs: 1, \
         request_queue_limit: 1, info_queue_limit: 1, meta_compact: 1, meta_compact_size: 1MB, \
         meta_compact_sync: true, max_concurrent_io: 1",
    ),
    ("leafnodes { % }", "compression: s2_fast"),
    ("mqtt { % }", "consumer_replicas: 1, consumer_memory_storage: true"),
];

/// The same for keys that are refused.
const REFUSED: &[(&str, &str)] = &[
    ("%", "ocsp: true, ocsp_cache: true, proxies: {}, proxy_protocol: true"),
    ("cluster { % }", "permissions: {}, accounts: [A]"),
    ("jetstream { % }", "tpm: {}"),
    ("authorization { % }", "proxy_required: true"),
    ("accounts { A { % } }", "msg_trace: {}, trace_dest: a"),
    ("leafnodes { remotes: [{ % }] }", "proxy: {}"),
    (
        "tls { % }",
        "ocsp_peer: true, cert_store: a, cert_match: a, cert_match_by: a, cert_match_skip_invalid: true, \
         ca_certs_match: a",
    ),
];

fn text(blocks: &[(&str, &str)]) -> String {
    blocks.iter().map(|(block, keys)| block.replace('%', keys) + "\n").collect()
}

fn names(blocks: &[(&str, &'static str)]) -> Vec<&'static str> {
    let entries = blocks.iter().flat_map(|(_, keys)| keys.split(", "));
    entries.filter_map(|entry| Some(entry.split_once(':')?.0)).collect()
}

fn levee() -> Result<Option<Program>> {
    let program = Program::subject()?;
    if !program.is_levee() {
        skip::not_claimed("unimplemented keys", "nats-server implements them");
    }
    Ok(program.is_levee().then_some(program))
}

#[tokio::test]
async fn a_key_without_effect_is_logged_and_documented() -> Result<()> {
    if levee()?.is_none() {
        return Ok(());
    }
    let blocks = text(WITHOUT_EFFECT)
        .replace("jetstream {", "jetstream { enabled: false, limits { max_ha_assets: 1 },");
    let extra = format!("{blocks}max_connections: 0");
    let mut cluster = Cluster::with(Setup { extra, started: 0, ..Setup::default() }).await?;

    cluster.start(0)?;

    cluster.node(0).logs("the start", PATIENCE, "Server is ready").await?;
    let log = cluster.node(0).log();
    for name in names(WITHOUT_EFFECT).into_iter().chain(["max_ha_assets"]) {
        assert!(log.contains(&format!("{name} changes nothing here")), "{name} is not in {log}");
        assert!(CONFIGURATION.contains(&format!("{name}`")), "{name} is not in the manual");
    }
    assert!(log.contains("max_connections below 1 sets no limit"), "{log}");
    Ok(())
}

#[tokio::test]
async fn an_unsupported_key_is_refused_by_its_name_and_documented() -> Result<()> {
    let Some(program) = levee()? else { return Ok(()) };
    let dir = Dir::new("config-keys")?;
    let path = dir.path().join("server.conf");
    std::fs::write(&path, text(REFUSED))?;

    let checked = tools::output(tokio::process::Command::from(program.serve(&path)).arg("-t")).await;

    let printed = checked.err().context("the file was accepted")?.to_string();
    for name in names(REFUSED) {
        let is_named = |text: &str, end: &str| {
            [name.to_owned(), format!("{name}: false")]
                .iter()
                .any(|name| text.contains(&format!("{name}{end}")))
        };
        assert!(is_named(&printed, "\" is not supported"), "{name} is not in {printed}");
        assert!(is_named(COMPATIBILITY, "`"), "{name} is not in the manual");
    }
    Ok(())
}

#[tokio::test]
async fn a_literal_subject_may_be_imported_to_a_wildcard() -> Result<()> {
    let extra = r#"no_auth_user: a
        accounts {
          A { jetstream: enabled, users: [{ user: a, password: pw }], exports: [{ stream: one }, { stream: two }] }
          B { users: [{ user: b, password: pw }], imports: [
            { stream: { account: A, subject: one }, to: "d.*" }, { stream: { account: A, subject: two }, to: "e.>" } ] }
        }"#;
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;
    let mut importer = Raw::connect(cluster.node(0).address()).await?;
    importer.hello(&json!({ "user": "b", "pass": "pw" })).await?;
    importer.send(b"SUB d.* 1\r\nSUB e.> 2\r\n").await?;
    importer.until_pong().await?;
    let mut exporter = Raw::connect(cluster.node(0).address()).await?;
    exporter.hello(&json!({})).await?;

    for (exported, local) in [("one", "d.*"), ("two", "e.>")] {
        exporter.publish(exported, "", "", "x").await?;

        assert_eq!(importer.next_message(PATIENCE).await?.subject, local);
    }
    Ok(())
}
