//! The types of `levee-reports` read what Levee and nats-server write.
//!
//! This suite is a crate of its own, because it links the product. The others are then not rebuilt after an edit of the product.

use anyhow::{Context as _, Result, ensure};
use levee_reports::accountz::{Accountz, Accstatz};
use levee_reports::connz::Connz;
use levee_reports::gatewayz::Gatewayz;
use levee_reports::healthz::Healthz;
use levee_reports::ipqueuesz::Ipqueuesz;
use levee_reports::jsz::Jsz;
use levee_reports::leafz::Leafz;
use levee_reports::raftz::Raftz;
use levee_reports::routez::Routez;
use levee_reports::subsz::Subsz;
use levee_reports::system::{Heartbeat, Response};
use levee_reports::varz::Varz;
use levee_reports::{decode, encode};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::system::{add_orders, gather, login, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::Value;

const ALL_OF_JSZ: &str = r#"{"streams":true,"consumer":true,"config":true,"raft":true}"#;

/// Decodes a response, and encodes it again.
type Recode = fn(Value) -> serde_json::Result<String>;

macro_rules! recode {
    ($response:ty) => {
        |response| decode::<$response>(response).map(|response| encode(&response))
    };
}

/// A subject below `$SYS.REQ`, its options, and the type of its response.
const REQUESTS: &[(&str, &str, Recode)] = &[
    ("SERVER.PING", "", recode!(Heartbeat)),
    ("SERVER.PING.ACCOUNTZ", "", recode!(Response<Accountz>)),
    ("SERVER.PING.ACCOUNTZ", r#"{"account":"A"}"#, recode!(Response<Accountz>)),
    ("SERVER.PING.CONNZ", r#"{"auth":true,"subscriptions_detail":true,"state":2}"#, recode!(Response<Connz>)),
    ("SERVER.PING.CONNZ", r#"{"sort":"color"}"#, recode!(Response<Connz>)),
    ("SERVER.PING.GATEWAYZ", "", recode!(Response<Gatewayz>)),
    ("SERVER.PING.HEALTHZ", r#"{"account":"A","stream":"NONE","details":true}"#, recode!(Response<Healthz>)),
    ("SERVER.PING.IPQUEUESZ", r#"{"all":true}"#, recode!(Response<Ipqueuesz>)),
    ("SERVER.PING.JSZ", ALL_OF_JSZ, recode!(Response<Jsz>)),
    ("SERVER.PING.LEAFZ", "", recode!(Response<Leafz>)),
    ("SERVER.PING.RAFTZ", r#"{"account":"A"}"#, recode!(Response<Raftz>)),
    ("SERVER.PING.ROUTEZ", "", recode!(Response<Routez>)),
    ("SERVER.PING.SUBSZ", r#"{"subscriptions":true}"#, recode!(Response<Subsz>)),
    ("SERVER.PING.VARZ", "", recode!(Response<Varz>)),
    ("ACCOUNT.PING.STATZ", r#"{"include_unused":true}"#, recode!(Response<Accstatz>)),
];

/// Checks the fields that `levee status` reads. Returns every response, and its JSON after decoding.
async fn read_all(cluster: &Cluster) -> Result<Vec<(Value, String)>> {
    add_orders(cluster).await?;
    let mut ops = login(cluster.node(0), "ops").await?;
    wait_until("n1 reports its peers and the stream", PATIENCE, async || {
        let varz: Varz = decode(cluster.node(0).monitoring("/varz").await?)?;
        let jsz: Jsz = decode(cluster.node(0).monitoring("/jsz?acc=A&streams=1&config=1").await?)?;
        ensure!(varz.remotes == 2 && varz.cluster.name.as_deref() == Some(cluster.name()), "{varz:?}");
        let mut streams =
            jsz.account_details.iter().flatten().flat_map(|one| one.stream_detail.iter().flatten());
        let stream = streams.next().context("no stream")?;
        let replicas = stream.config.as_ref().map(|config| config.num_replicas);
        ensure!((stream.state.messages, replicas) == (5, Some(3)), "{stream:?}");
        Ok(jsz.meta_cluster.and_then(|meta| meta.leader))
    })
    .await?;

    let mut all = Vec::new();
    for (subject, options, recode) in REQUESTS {
        for response in gather(&mut ops, &format!("$SYS.REQ.{subject}"), options, 3).await? {
            let recoded = recode(response.clone()).with_context(|| format!("{subject}: {response}"))?;
            all.push((response, recoded));
        }
    }
    Ok(all)
}

#[tokio::test]
async fn a_reader_loses_nothing_of_levees_reports() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;

    for (mut response, recoded) in read_all(&cluster).await? {
        // The settings of frontends are not decoded.
        response.get_mut("data").and_then(Value::as_object_mut).map(|data| data.shift_remove("mqtt"));
        assert_eq!(recoded, response.to_string());
    }
    Ok(())
}

#[tokio::test]
async fn the_reports_of_nats_server_are_read() -> Result<()> {
    let Some(reference) = tools::nats_server() else { return skip::missing("decoding", "no nats-server") };
    let cluster = start(Setup { program: Some(reference), ..with_accounts(3) }).await?;

    read_all(&cluster).await.map(drop)
}
