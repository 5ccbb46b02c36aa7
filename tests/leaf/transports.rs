//! TLS and WebSocket, with Levee on either side.

use anyhow::{Result, ensure};
use levee_tests::ports::Port;
use levee_tests::sites::{Certificate, Certificates};
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};

use crate::side::Kind::{Levee, Nats};
use crate::side::{Options, Side, next};
use crate::traffic::each_subscriber_gets_each_message_once;

/// The keys of a `tls` block with a certificate for `name`.
fn tls(certificates: &Certificates, name: &str) -> Result<String> {
    let (files, ca) = (certificates.issue(name, &Certificate::Valid)?, certificates.ca_file());
    Ok(format!("cert_file: {:?}, key_file: {:?}, ca_file: {ca:?}, timeout: 20", files.certificate, files.key))
}

/// Links both programs in both roles. `options` gets a free port, and returns the hub's options, the URL if it is not
/// that of the leaf port, and the keys of the remote.
async fn check(options: impl Fn(u16) -> (Options, Option<String>, String)) -> Result<()> {
    for (hub, leaf) in [(Levee(1), Nats(1)), (Nats(1), Levee(1))] {
        let port = Port::take()?;
        let (of_hub, url, keys) = options(port.number());
        let hub = Side::start("hub", hub, of_hub).await?;
        let urls = url.map_or_else(|| hub.urls("tls://"), |url| vec![url]);
        let leaf = Side::start("edge", leaf, Options::remote(&urls, &keys)).await?;

        let mut large = [hub.client().subscribe("to.hub").await?, leaf.client().subscribe("to.leaf").await?];
        each_subscriber_gets_each_message_once(&[&hub, &leaf]).await?;
        let payload: Vec<u8> = (0..900_000_u32).map(|number| (number % 251) as u8).collect();
        leaf.client().publish("to.hub", payload.clone().into()).await?;
        hub.client().publish("to.leaf", payload.clone().into()).await?;
        for subscriber in &mut large {
            ensure!(next(subscriber).await?.payload == payload);
        }
    }
    Ok(())
}

#[tokio::test]
async fn mutual_tls_identifies_the_leaf() -> Result<()> {
    skip_without!(nats_server);
    let certificates = Certificates::new()?;
    let (of_hub, of_leaf) = (tls(&certificates, "127.0.0.1")?, tls(&certificates, "edge.test")?);
    let leafnodes = format!(
        "tls {{ {of_hub}, verify_and_map: true }}\nauthorization {{ users: [{{ user: edge.test }}] }}"
    );

    check(|_| {
        (Options { leafnodes: leafnodes.clone(), ..Options::default() }, None, format!("tls {{ {of_leaf} }}"))
    })
    .await
}

#[tokio::test]
async fn tls_can_precede_info() -> Result<()> {
    skip_without!(nats_server);
    let certificates = Certificates::new()?;
    let leafnodes = format!("tls {{ {}, handshake_first: true }}", tls(&certificates, "127.0.0.1")?);
    let keys = format!("tls {{ ca_file: {:?}, handshake_first: true }}", certificates.ca_file());

    check(|_| (Options { leafnodes: leafnodes.clone(), ..Options::default() }, None, keys.clone())).await
}

#[tokio::test]
async fn websocket_carries_a_link_with_and_without_tls() -> Result<()> {
    skip_without!(nats_server);
    let certificates = Certificates::new()?;
    let (of_hub, ca) = (tls(&certificates, "127.0.0.1")?, certificates.ca_file());
    for (scheme, security, keys) in [
        (
            "ws",
            "no_tls: true, compression: true".to_owned(),
            "ws_no_masking: true, ws_compression: true".to_owned(),
        ),
        ("wss", format!("tls {{ {of_hub} }}"), format!("tls {{ ca_file: {ca:?} }}")),
    ] {
        check(|port| {
            let hub = Options::extra(&format!("websocket {{ listen: \"127.0.0.1:{port}\", {security} }}"));
            (hub, Some(format!("{scheme}://127.0.0.1:{port}")), keys.clone())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_sends_no_credentials_to_a_hub_that_it_cannot_verify() -> Result<()> {
    let certificates = Certificates::new()?;
    let leafnodes = format!("tls {{ {} }}", tls(&certificates, "another.test")?);
    let misnamed = Side::start("hub", Levee(1), Options { leafnodes, ..Options::default() }).await?;
    let plain = Side::start("plain", Levee(1), Options::default()).await?;
    let trusting = format!("tls {{ ca_file: {:?} }}", certificates.ca_file());

    for (urls, keys, logged) in [
        (misnamed.urls("nats://"), trusting.as_str(), "TLS handshake error: .*not valid for name"),
        (misnamed.urls("nats://"), "", "TLS handshake error: .*UnknownIssuer"),
        (plain.urls("tls://ann:secret@"), "", "the hub does not offer it"),
        (vec![plain.cluster.node(0).url()], "", "this is not a leaf node port"),
    ] {
        let leaf = Side::start("edge", Levee(1), Options::remote(&urls, keys)).await?;
        leaf.logs(logged).await?;
        ensure!(!leaf.cluster.node(0).log().contains("secret"));
    }
    for hub in [&misnamed, &plain] {
        ensure!(!hub.cluster.node(0).log().contains("Leafnode connection created"));
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_without_credentials_is_the_guest_of_the_websocket_port() -> Result<()> {
    skip_without!(nats_server);
    for kind in [Levee(1), Nats(1)] {
        let port = Port::take()?;
        let extra = format!(
            "accounts {{ APP {{ jetstream: enabled, users: [{{ user: app, password: pw }}] }}
                         EDGE {{ users: [{{ user: edge, password: pw }}] }} }}
             no_auth_user: app
             websocket {{ listen: \"127.0.0.1:{}\", no_tls: true, no_auth_user: edge }}",
            port.number()
        );
        let hub = Side::start("hub", kind, Options::extra(&extra)).await?;

        let remote = Options::remote(&[format!("ws://127.0.0.1:{}", port.number())], "");
        let _leaf = Side::start("edge", Levee(1), remote).await?;

        let account = wait_until("the link", PATIENCE, async || {
            let report = hub.cluster.node(0).monitoring("/leafz").await?;
            Ok(report["leafs"][0]["account"].as_str().filter(|name| *name != "$G").map(str::to_owned))
        });
        assert_eq!(account.await?, "EDGE", "{kind:?}");
    }
    Ok(())
}
