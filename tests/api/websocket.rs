//! Clients over WebSocket. Each test has its own node.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, stream::Config};
use async_nats::{Client, ConnectOptions};
use futures::StreamExt as _;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::secured::Secured;
use levee_tests::wait::PATIENCE;
use levee_tests::{skip, tools};
use rcgen::{CertificateParams, DnType};
use serde_json::json;
use tokio::process::Command;

/// Publishes and subscribes with nats-py, which uses aiohttp for WebSocket.
const PYTHON: &str = r#"
import asyncio, sys
import nats

async def main(url):
    client = await nats.connect(url, allow_reconnect=False)
    heard = await client.subscribe("py")
    for _ in range(20):
        await client.publish("py", b"x" * 900000)
    sizes = {len((await heard.next_msg(timeout=10)).data) for _ in range(20)}
    await client.close()
    print(sizes)

asyncio.run(main(*sys.argv[1:]))
"#;

/// Sends large messages in both directions, and one acknowledged publish.
pub(crate) async fn uses(client: &Client) -> Result<()> {
    const COUNT: usize = 50;
    let payload: Vec<u8> = (0..900_000_u32).map(|number| (number % 251) as u8).collect();
    let mut heard = client.subscribe("large").await?;
    for _ in 0..COUNT {
        client.publish("large", payload.clone().into()).await?;
    }
    for _ in 0..COUNT {
        let message =
            tokio::time::timeout(PATIENCE, heard.next()).await?.context("the subscription ended")?;
        ensure!(message.payload == payload, "{} bytes came", message.payload.len());
    }
    let streams = jetstream::new(client.clone());
    let config = Config { name: "ORDERS".into(), subjects: vec!["orders".into()], ..Config::default() };
    streams.create_stream(config).await?;
    assert_eq!(streams.publish("orders", "1".into()).await?.await?.sequence, 1);
    Ok(())
}

#[tokio::test]
async fn clients_work_over_websocket() -> Result<()> {
    let port = Port::take()?;
    let extra = format!(
        "websocket {{ listen: \"127.0.0.1:{}\", no_tls: true, compression: true, no_auth_user: web }}\n\
         authorization {{ users: [{{ user: web, password: w, allowed_connection_types: [WEBSOCKET] }}, \
         {{ user: all, password: a }}] }}\nno_auth_user: all",
        port.number()
    );
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let (node, url) = (cluster.node(0), format!("ws://127.0.0.1:{}", port.number()));

    let client = async_nats::connect(&url).await?;
    uses(&client).await?;

    assert_eq!(client.server_info().port, port.number());
    let shown = node.connection(&client).await?;
    assert_eq!((&shown["type"], &shown["authorized_user"]), (&json!("websocket"), &json!("web")), "{shown}");
    let varz = node.monitoring("/varz").await?;
    assert_eq!(varz["websocket"]["port"], port.number(), "{varz}");
    let by_tcp = ConnectOptions::with_user_and_password("web".into(), "w".into()).connect(node.url()).await;
    ensure!(by_tcp.is_err(), "that user comes by WebSocket only");
    Ok(())
}

#[tokio::test]
async fn clients_connect_over_websocket_with_tls() -> Result<()> {
    let port = Port::take()?;
    let extra = format!("websocket {{ listen: \"127.0.0.1:{}\", tls: $tls }}", port.number());
    let secured = Secured::start(None, "", &extra).await?;
    let options = ConnectOptions::new().add_root_certificates(secured.authority());

    let client = options.connect(format!("wss://127.0.0.1:{}", port.number())).await?;
    uses(&client).await?;

    let shown = secured.cluster.node(0).connection(&client).await?;
    assert_eq!((&shown["type"], &shown["tls_version"]), (&json!("websocket"), &json!("1.3")), "{shown}");
    Ok(())
}

#[tokio::test]
async fn a_certificate_user_can_not_connect_by_name_alone() -> Result<()> {
    let port = Port::take()?;
    let extra = format!(
        "websocket {{ listen: \"127.0.0.1:{}\", no_tls: true }}\n\
         authorization {{ users: [{{ user: \"CN=ann\" }}, {{ user: bob, password: b }}] }}",
        port.number()
    );
    let secured = Secured::start(None, "verify_and_map: true", &extra).await?;
    let mut ann = CertificateParams::default();
    ann.distinguished_name.push(DnType::CommonName, "ann");
    let ann = secured.certify("ann", ann)?;
    let by_websocket = async |user: &str, password: &str| {
        let options = ConnectOptions::with_user_and_password(user.to_owned(), password.to_owned());
        options.connect(format!("ws://127.0.0.1:{}", port.number())).await
    };

    secured.client(Some(&ann)).await?;
    by_websocket("bob", "b").await?;

    ensure!(by_websocket("CN=ann", "").await.is_err(), "nobody has seen her certificate");
    Ok(())
}

#[tokio::test]
async fn the_cli_and_nats_py_connect_over_websocket() -> Result<()> {
    let test = "the_cli_and_nats_py_connect_over_websocket";
    let (Some(nats), Some(python)) = (tools::nats_cli(), tools::python()) else {
        return skip::missing(test, "there is no `nats`, or no nats-py");
    };
    if tools::output(Command::new(&python).args(["-c", "import aiohttp"])).await.is_err() {
        return skip::missing(test, "there is no aiohttp");
    }
    let port = Port::take()?;
    let extra = format!("websocket {{ listen: \"127.0.0.1:{}\", no_tls: true }}", port.number());
    let _cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;

    let url = format!("ws://127.0.0.1:{}", port.number());

    let mut command = Command::new(nats);
    command.args(["--server", &url, "--timeout", "10s"]).env("HOME", "/nonexistent");
    let printed = tools::output(command.args(["pub", "greetings", "hello"])).await?;
    ensure!(printed.contains("Published 5 bytes"), "{printed}");

    let printed = tools::output(Command::new(python).args(["-c", PYTHON, &url])).await?;

    assert_eq!(printed.trim(), "{900000}");
    Ok(())
}
