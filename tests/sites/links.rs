//! The links themselves: who is refused, relays, failure detection, reloads, the bandwidth limit and metrics.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream;
use levee_tests::client::api_ok;
use levee_tests::sites::{Certificate, Plan, Remote, Site, Sites, Urls};
use levee_tests::wait::{PATIENCE, wait_until};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::rustls::pki_types::pem::PemObject as _;
use quinn::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use quinn::{Connection, Endpoint, ReadError, ReadToEndError, VarInt, rustls};
use serde_json::{Value, json};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn a_dialer_with_a_bad_certificate_or_hello_is_refused_with_the_cause() -> Result<()> {
    let sites = east_alone().await?;
    let valid = hello(1, "west", "east");
    let cases: [(Certificate, Vec<u8>, &str, &str); 8] = [
        (Certificate::Untrusted, valid.clone(), "certificate", "not signed by a CA in ca_file"),
        (Certificate::Expired, valid.clone(), "expired", "certificate has expired"),
        (Certificate::Named("north"), hello(1, "north", "east"), "unknown_site", "unknown site \"north\""),
        (
            Certificate::Valid,
            hello(900, "west", "east"),
            "version",
            "incompatible version: link protocol 900",
        ),
        (Certificate::Valid, b"GET / HTTP/1.1\r\n\r\n".to_vec(), "malformed", "malformed hello"),
        (Certificate::Valid, vec![0; 5000], "oversized", "oversized hello"),
        // The log is rate-limited by reason, so only the dialer is sure to see the last two causes.
        (Certificate::Named("north"), valid, "certificate", "lacks the DNS name \"west\""),
        (Certificate::Valid, hello(1, "west", "south"), "unknown_site", "dialed site \"south\""),
    ];

    for (index, (certificate, hello, reason, cause)) in cases.into_iter().enumerate() {
        let before = refusals(&sites.east, reason).await?;
        let error = greet(&sites, &certificate, &hello).await.err().context(cause)?;
        if index < 6 {
            sites.east.logs(&format!("refused a connection from 127.0.0.1:.*{cause}")).await?;
        }
        ensure!(index < 2 || format!("{error:#}").contains(cause), "{error:#}");
        wait_until(cause, PATIENCE, async || {
            Ok((refusals(&sites.east, reason).await? > before).then_some(()))
        })
        .await?;
    }

    assert_eq!(
        sites.east.log().matches("refused a connection").count(),
        sites.east.log().matches("site link:").count()
    );
    greet(&sites, &Certificate::Valid, &hello(1, "west", "east")).await?;
    sites.east.logs("connected to server mock of site west").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_channel_is_refused_with_the_cause_and_the_connection_stays() -> Result<()> {
    let sites = east_alone().await?;
    let connection = greet(&sites, &Certificate::Valid, &hello(1, "west", "east")).await?;
    let oversized = [frame(b"$G"), ((16_u32 << 20) + 1).to_le_bytes().to_vec()].concat();

    // The codes are those of broker/messaging/cluster/src/site/error.rs.
    for (bytes, code, cause) in [
        (frame(b"$SYS"), 1, r"account \$SYS is not listed for site west"),
        (frame(b"\xff\n"), 4, "malformed channel from site west: invalid account name"),
        (oversized, 3, "oversized frame: 16777217 bytes, the limit is 16777216"),
    ] {
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(&bytes).await?;

        assert_eq!(timeout(PATIENCE, send.stopped()).await??, Some(VarInt::from_u32(code)), "{cause}");
        match timeout(PATIENCE, recv.read_to_end(1 << 20)).await? {
            Ok(response) => assert_eq!(response, b"", "{cause}"),
            Err(error) => assert!(matches!(error, ReadToEndError::Read(ReadError::Reset(_))), "{error}"),
        }
        sites.east.logs(cause).await?;
    }

    for _ in 0..50 {
        let (mut send, _recv) = connection.open_bi().await?;
        send.write_all(&frame(b"$SYS")).await?;
        timeout(PATIENCE, send.stopped()).await??;
    }
    assert_eq!(refusals(&sites.east, "account").await?, 51.0);
    assert!(sites.east.log().matches("is not listed for site west").count() < 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_with_an_expired_certificate_is_refused_until_it_is_renewed() -> Result<()> {
    let mut plan = Plan::new(1, 1);
    plan.site("west").certificate = Certificate::Expired;
    plan.site("west").remote("east").urls = Urls::None;
    let sites = Sites::with(plan).await?;

    sites.east.logs("refused the server of site west at quic://.*certificate has expired").await?;
    fails_with(&sites.east.client().await?, "west", "certificate has expired").await?;

    sites.certificates.issue("west", &Certificate::Valid)?;
    sites.wait_for_link().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_is_trusted_only_under_the_configured_name() -> Result<()> {
    let mut plan = Plan::new(1, 1);
    plan.site("west").certificate = Certificate::Named("west.example.com");
    plan.site("west").remote("east").urls = Urls::None;
    let mut sites = Sites::with(plan).await?;
    sites.east.logs("refused the server of site west at quic://.*not valid for this site").await?;

    sites.east.reload(|east| east.remote("west").extra = "tls_name: \"west.example.com\"".to_owned()).await?;

    sites.wait_for_link().await
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_a_site_behind_nat_did_not_dial_relay_through_a_peer() -> Result<()> {
    let mut plan = Plan::new(3, 1);
    plan.site("east").remote("west").urls = Urls::None;
    plan.site("west").remote("east").urls = Urls::Only(vec![0]);
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    metric_is(&sites.east, "levee_link_up", "west", 3.0).await?;
    metric_is(&sites.east, "levee_link_connections", "west", 2.0).await?;

    // Several relay windows of data in each direction.
    let relayed = sites.east.cluster.client(2).await?;
    let config = jetstream::kv::Config { bucket: "B".into(), ..Default::default() };
    let bucket = jetstream::with_domain(relayed.clone(), "west").create_key_value(config).await?;
    for round in 0..6_u32 {
        let value: Vec<u8> = (0..900_000).map(|at| (at % 251 + round) as u8).collect();
        bucket.put("key", value.clone().into()).await?;
        assert!(bucket.get("key").await?.is_some_and(|got| got == value));
    }
    for name in ["levee_link_sent_bytes_total", "levee_link_received_bytes_total"] {
        wait_until(name, PATIENCE, async || {
            Ok(sites.east.metric(name, &[]).await?.filter(|sum| *sum > 5.4e6))
        })
        .await?;
    }

    sites.east.cluster.kill(0)?;
    metric_is(&sites.east, "levee_link_up", "west", 0.0).await?;
    fails_with(&relayed, "west", "unreachable").await?;

    sites.west.reload(|west| west.remote("east").urls = Urls::Only(vec![1])).await?;
    sites.east.linked_to("west").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_and_a_stop_are_noticed_and_the_link_returns() -> Result<()> {
    let mut plan = Plan::new(1, 1).proxied();
    plan.site("west").remote("east").urls = Urls::None;
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    wait_until("a round trip is measured", PATIENCE, async || {
        Ok(sites.east.metric("levee_link_rtt_seconds", &[("site", "west")]).await?.filter(|rtt| *rtt > 0.0))
    })
    .await?;

    sites.proxy().cut();
    for (site, other) in [(&sites.east, "west"), (&sites.west, "east")] {
        site.logs(&format!("lost the connection to server .* of site {other}: no response")).await?;
        metric_is(site, "levee_link_up", other, 0.0).await?;
    }
    sites.proxy().heal();
    sites.wait_for_link().await?;
    wait_until("both connections count as reconnects", PATIENCE, async || {
        Ok(sites.east.metric("levee_link_reconnects_total", &[]).await?.filter(|count| *count >= 2.0))
    })
    .await?;

    sites.west.cluster.stop(0).await?;
    sites.east.logs("closed by the remote server: the server is stopping").await?;
    sites.west.restart().await?;
    sites.wait_for_link().await
}

#[tokio::test(flavor = "multi_thread")]
async fn accounts_and_sites_are_removed_and_added_by_a_reload() -> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).with_accounts(&["SHOP", "BANK"])).await?;
    sites.wait_for_link().await?;
    let (shop, bank) = (sites.east.client_of("SHOP").await?, sites.east.client_of("BANK").await?);
    assert_eq!(account_info(&bank, "west").await?["domain"], "west");

    sites.west.reload(|west| west.remote("east").accounts = vec!["SHOP"]).await?;
    fails_with(&bank, "west", "account BANK is not allowed on the link to site west: that site").await?;
    fails_with(&sites.west.client_of("BANK").await?, "east", "this site does not list it").await?;
    assert_eq!(account_info(&shop, "west").await?["domain"], "west");

    sites.west.reload(|west| west.remotes.clear()).await?;
    fails_with(&shop, "west", "unknown site \"east\"").await?;
    metric_is(&sites.west, "levee_link_connections", "east", 0.0).await?;

    let east = Remote { accounts: vec!["SHOP", "BANK"], ..Remote::new("east") };
    sites.west.reload(|west| west.remotes.push(east)).await?;
    wait_until("BANK crosses again", PATIENCE, async || {
        Ok((account_info(&bank, "west").await?["domain"] == "west").then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_servers_of_a_site_share_its_bandwidth_limit() -> Result<()> {
    const LIMIT: f64 = 1_000_000.0;
    const STREAMS: [&str; 3] = ["A", "B", "C"];
    let mut plan = Plan::new(3, 1);
    plan.site("east").remote("west").extra = format!("max_bandwidth: {LIMIT}");
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    // Placement gives each server one of the streams.
    for name in STREAMS {
        api_ok(&east, &format!("STREAM.CREATE.{name}"), &json!({ "name": name, "num_replicas": 1 })).await?;
        for _ in 0..20 {
            let payload: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
            jetstream::new(east.clone()).publish(name, payload.into()).await?.await?;
        }
    }

    let started = std::time::Instant::now();
    for name in STREAMS {
        let mirror = json!({ "name": name, "external": { "api": "$JS.east.API" } });
        api_ok(&west, &format!("STREAM.CREATE.{name}"), &json!({ "name": name, "mirror": mirror })).await?;
    }
    for name in STREAMS {
        wait_until("the mirror has caught up", PATIENCE, async || {
            let info = api_ok(&west, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
            Ok((info["state"]["messages"] == 20).then_some(()))
        })
        .await?;
    }

    // 6 MB take 6 s, less the moments in which the servers do not know of each other's demand. Separate limits would take 2 s.
    let seconds = started.elapsed().as_secs_f64();
    assert!(seconds > 4_000_000.0 / LIMIT, "{seconds}");
    Ok(())
}

/// A running `east` that waits to be dialed by `west`, which is not started.
async fn east_alone() -> Result<Sites> {
    let mut plan = Plan::new(1, 1);
    plan.site("west").started = false;
    plan.site("east").remote("west").urls = Urls::None;
    Sites::with(plan).await
}

/// Dials `east` with a certificate for `west` and exchanges hellos.
async fn greet(sites: &Sites, certificate: &Certificate, hello: &[u8]) -> Result<Connection> {
    let files = sites.certificates.issue("west", certificate)?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(sites.certificates.ca_file())?)?;
    let chain = vec![CertificateDer::from_pem_file(&files.certificate)?];
    #[expect(deprecated, reason = "the server uses ring too")]
    let mut tls =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&files.key)?)?;
    tls.alpn_protocols = vec![b"levee-link".to_vec()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into())?;

    let connection = endpoint.connect_with(config, sites.east.link_address(0), "east")?.await?;
    let (mut send, mut recv) = connection.open_bi().await?;
    send.write_all(hello).await?;
    drop(send);
    ensure!(recv.read_to_end(4096).await?.starts_with(b"LVLK"), "the response is no hello");
    Ok(connection)
}

/// The hello of an API connection, as laid out in broker/messaging/cluster/src/site/wire.rs.
fn hello(version: u16, site: &str, target: &str) -> Vec<u8> {
    let mut bytes = [&b"LVLK"[..], &version.to_le_bytes(), &version.to_le_bytes(), &[1], &[0; 8]].concat();
    for name in [site, "mock", target] {
        bytes.push(name.len() as u8);
        bytes.extend(name.bytes());
    }
    bytes
}

fn frame(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_le_bytes(), payload].concat()
}

async fn account_info(client: &Client, site: &str) -> Result<Value> {
    let response = client.request(format!("$JS.{site}.API.INFO"), "".into()).await?;
    Ok(serde_json::from_slice(&response.payload)?)
}

/// Waits until a request to `site` gets an error that contains `cause`.
async fn fails_with(client: &Client, site: &str, cause: &str) -> Result<()> {
    wait_until(cause, PATIENCE, async || {
        let info = account_info(client, site).await?;
        ensure!(info["error"]["description"].as_str().is_some_and(|text| text.contains(cause)), "{info}");
        Ok(Some(()))
    })
    .await
}

async fn refusals(site: &Site, reason: &str) -> Result<f64> {
    Ok(site.metric("levee_link_refused_total", &[("reason", reason)]).await?.unwrap_or_default())
}

/// Waits until a metric for the site `remote`, summed over the running servers, has a value.
async fn metric_is(site: &Site, name: &str, remote: &str, expected: f64) -> Result<()> {
    wait_until(&format!("{name} is {expected}"), PATIENCE, async || {
        let sum = site.metric(name, &[("site", remote)]).await?;
        ensure!(sum == Some(expected), "it is {sum:?}");
        Ok(Some(()))
    })
    .await
}
