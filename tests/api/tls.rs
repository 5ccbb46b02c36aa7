//! Clients and monitoring over TLS. Each test has its own node.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::jetstream::stream;
use levee_tests::ports::Port;
use levee_tests::raw::{Frame, Raw};
use levee_tests::secured::Secured;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use rcgen::CertificateParams;
use tokio::process::Command;

use crate::websocket::uses;

/// Connects and publishes with nats-py, and reads `/varz` over HTTPS. Arguments: CA, certificate, key and the
/// two URLs.
const PYTHON: &str = r#"
import asyncio, json, ssl, sys, urllib.request
import nats

async def main(authority, certificate, key, url, monitoring):
    context = ssl.create_default_context(cafile=authority)
    shown = json.load(urllib.request.urlopen(monitoring + "/varz", context=context))
    context.load_cert_chain(certificate, key)
    client = await nats.connect(url, tls=context, tls_hostname="localhost")
    heard = await client.subscribe("py")
    await client.publish("py", b"x" * 500000)
    message = await heard.next_msg(timeout=10)
    await client.close()
    print(len(message.data), shown["tls_verify"], shown["https_port"] > 0)

asyncio.run(main(*sys.argv[1:]))
"#;

#[tokio::test]
async fn clients_work_over_tls() -> Result<()> {
    let secured = Secured::start(None, "", "").await?;
    let client = secured.client(None).await?;

    uses(&client).await?;

    let node = secured.cluster.node(0);
    let varz = node.monitoring("/varz").await?;
    assert_eq!(varz["tls_required"], true, "{varz}");
    assert_eq!(varz["tls_timeout"].as_f64(), Some(2.0), "{varz}");
    ensure!(varz["tls_cert_not_after"].is_string(), "{varz}");
    let connz = node.monitoring("/connz").await?;
    assert_eq!(connz["connections"][0]["tls_version"], "1.3", "{connz}");
    Ok(())
}

#[tokio::test]
async fn a_client_without_tls_or_a_certificate_is_rejected() -> Result<()> {
    let secured = Secured::start(None, "verify: true", "").await?;
    let node = secured.cluster.node(0);

    let mut raw = Raw::connect(node.address()).await?;
    let info = raw.info();
    ensure!(info["tls_required"] == true && info["tls_verify"] == true, "{info}");
    raw.send(b"CONNECT {}\r\nPING\r\n").await?;
    loop {
        match raw.next(PATIENCE).await?.context("the connection stays open")? {
            Frame::Closed => break,
            Frame::Err(text) => ensure!(text.contains("Secure Connection - TLS Required"), "{text}"),
            other => bail!("{other:?}"),
        }
    }
    ensure!(secured.client(None).await.is_err(), "nobody asked for its certificate");

    wait_until("both are listed with the reason", PATIENCE, async || {
        let closed = node.monitoring("/connz?state=closed").await?;
        let closed = closed["connections"].as_array().cloned().unwrap_or_default();
        let failed = closed.iter().filter(|one| one["reason"] == "TLS Handshake Failure").count();
        Ok((failed >= 2).then_some(()))
    })
    .await
}

#[tokio::test]
async fn an_optional_certificate_may_be_missing_and_must_be_trusted() -> Result<()> {
    let mut secured = Secured::start(None, "verify: optional", "").await?;
    let foreign = secured.certify("foreign", CertificateParams::default())?;
    secured.renew()?;
    secured.cluster.stop(0).await?;
    secured.cluster.start(0)?;
    let trusted = secured.certify("trusted", CertificateParams::default())?;

    wait_until("a client needs no certificate", PATIENCE, async || Ok(secured.client(None).await.ok()))
        .await?;
    secured.client(Some(&trusted)).await?;
    ensure!(secured.client(Some(&foreign)).await.is_err(), "another authority has signed it");
    Ok(())
}

#[tokio::test]
async fn tls_first_and_info_first_clients_both_connect() -> Result<()> {
    let secured = Secured::start(None, "handshake_first: \"2s\"", "allow_non_tls: true").await?;
    let node = secured.cluster.node(0);

    let mut plain = Raw::connect(node.address()).await?;
    assert_eq!(plain.info()["tls_available"], true);
    plain.hello(&serde_json::json!({ "name": "plain" })).await?;
    let after_info = secured.client(None).await?;
    let first = async_nats::ConnectOptions::new().add_root_certificates(secured.authority()).tls_first();
    let first = first.connect(node.url()).await?;
    after_info.flush().await?;
    first.flush().await?;

    let connz = node.monitoring("/connz").await?;
    let shown: Vec<_> = connz["connections"].as_array().into_iter().flatten().collect();
    let shown: Vec<_> =
        shown.iter().map(|one| (one["tls_version"].as_str(), one["tls_first"] == true)).collect();
    assert_eq!(shown, [(None, false), (Some("1.3"), false), (Some("1.3"), true)], "{connz}");
    Ok(())
}

#[tokio::test]
async fn the_cli_and_nats_py_connect_over_tls() -> Result<()> {
    let test = "the_cli_and_nats_py_connect_over_tls";
    let (Some(nats), Some(python)) = (tools::nats_cli(), tools::python()) else {
        return skip::missing(test, "there is no `nats`, or no nats-py");
    };
    let port = Port::take()?;
    let monitoring = format!("127.0.0.1:{}", port.number());
    let secured = Secured::start(None, "verify: true", &format!("http: 0\nhttps: \"{monitoring}\"")).await?;
    let own = secured.certify("client", CertificateParams::default())?;
    let url = secured.cluster.node(0).url();

    let mut command = Command::new(nats);
    command.args(["--server", &url, "--timeout", "10s"]).env("HOME", "/nonexistent");
    command.arg("--tlsca").arg(secured.authority());
    command.arg("--tlscert").arg(&own.certificate).arg("--tlskey").arg(&own.key);
    let printed = tools::output(command.args(["pub", "greetings", "hello"])).await?;
    ensure!(printed.contains("Published 5 bytes"), "{printed}");

    let mut command = Command::new(python);
    // Bypass any HTTP proxy.
    command
        .args(["-c", PYTHON])
        .env("no_proxy", "*")
        .arg(secured.authority())
        .arg(&own.certificate)
        .arg(&own.key);
    let printed = tools::output(command.args([&url, &format!("https://{monitoring}")])).await?;
    // Later lines are the client library's own output.
    assert_eq!(printed.lines().next(), Some("500000 True True"), "{printed}");
    Ok(())
}

#[tokio::test]
async fn a_renewed_certificate_is_presented_without_a_restart() -> Result<()> {
    let mut secured = Secured::start(None, "", "").await?;
    if !secured.cluster.program().is_levee() {
        skip::not_claimed(
            "a_renewed_certificate_is_presented_without_a_restart",
            "nats-server has to be told",
        );
        return Ok(());
    }
    let before = secured.client(None).await?;

    secured.renew()?;

    wait_until("clients that trust the new certificate only are served", PATIENCE, async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        Ok(secured.client(None).await.ok())
    })
    .await?;
    before.flush().await?;
    Ok(())
}

#[tokio::test]
async fn dead_letters_are_redriven_by_tls() -> Result<()> {
    let secured = Secured::start(None, "verify: true", "").await?;
    if !secured.cluster.program().is_levee() {
        skip::not_claimed("dead_letters_are_redriven_by_tls", "nats-server has no such command");
        return Ok(());
    }
    let own = secured.certify("operator", CertificateParams::default())?;
    let js = async_nats::jetstream::new(secured.client(Some(&own)).await?);
    js.create_stream(stream::Config { name: "DEAD".to_owned(), ..stream::Config::default() }).await?;

    let mut command = Command::new(secured.cluster.program().path());
    command.args(["redrive", "DEAD", "--server", &secured.cluster.node(0).url()]);
    command.arg("--tlsca").arg(secured.authority());
    command.arg("--tlscert").arg(&own.certificate).arg("--tlskey").arg(&own.key);
    let printed = tools::output(&mut command).await?;
    ensure!(printed.starts_with("0 redriven"), "{printed}");
    Ok(())
}
