//! A store that the second release (commit 5e52818) wrote in site west before it was killed. It is encrypted,
//! and has a tiered stream, gateway resources, MQTT sessions, and standbys of a site that is gone. `second.py`
//! wrote the store and recorded the responses.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::http_request;
use levee_tests::mqtt::{Connection, PUBCOMP, PUBREL, Publish};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::sites::{Plan, Site, Sites, contents};
use levee_tests::upgrade::LATEST_LEVEL;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, skip, upgrade};
use serde_json::{Value, json};

use super::{accounts_with_operator, connect, extract, has_level, operator_url, replay};

const ARCHIVE: &[u8] = include_bytes!("second.tar.gz");
const ANSWERS: &str = include_str!("second.json");
pub(super) const STORE_KEY: &str = "the key of the test fixture";
pub(super) const HOOK_SECRET: &str = "the secret of the hook";

#[tokio::test]
async fn a_store_of_the_second_release_opens_whole_and_keeps_working() -> Result<()> {
    let Some(mut old) = OldStore::start("a_store_of_the_second_release_opens_whole").await? else {
        return Ok(());
    };

    old.replay("opened").await?;
    // Repeat, from the checkpoints that this build wrote over the old ones.
    old.sites.west.cluster.stop(0).await?;
    old.restart().await?;
    old.replay("opened").await?;
    old.continue_work().await?;

    old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_second_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let Some(mut old) = OldStore::start("a_store_of_the_second_release_is_whole_after").await? else {
        return Ok(());
    };

    old.finalize().await?;

    old.replay("opened").await?;
    old.sites.west.kill()?;
    old.restart().await?;
    old.replay("opened").await?;
    old.continue_work().await
}

/// West runs on a copy of the store, and east never starts.
pub(super) struct OldStore {
    pub(super) sites: Sites,
    pub(super) gateway: Port,
    pub(super) mqtt: Port,
    pub(super) answers: Value,
}

impl OldStore {
    /// `None` if the server under test is not Levee.
    async fn start(test: &str) -> Result<Option<Self>> {
        let Some(mut old) = Self::unpack(test, ARCHIVE, ANSWERS).await? else { return Ok(None) };
        old.restart().await?;
        Ok(Some(old))
    }

    /// Like [`Self::start`], for any store with these contents, and without starting its server.
    pub(super) async fn unpack(test: &str, archive: &[u8], answers: &str) -> Result<Option<Self>> {
        if !Program::subject()?.is_levee() {
            skip::not_claimed(test, "a store of Levee");
            return Ok(None);
        }
        let (gateway, mqtt) = (Port::take()?, Port::take()?);
        let mut plan = Plan::new(1, 1);
        plan.site("east").started = false;
        let west = plan.site("west");
        west.started = false;
        west.remote("east").accounts = vec!["BANK"];
        west.levee = format!("event_gateway {{ listen: \"{}\" }}", address(&gateway));
        west.extra = format!("mqtt {{ listen: \"{}\" }}\n{}", address(&mqtt), accounts_with_operator());
        let sites = Sites::with(plan).await?;

        let store = sites.west.cluster.node(0).store();
        extract(archive, store)?;
        let key = format!("domain: west, key: \"{STORE_KEY}\"");
        let tier = format!("levee {{\n  tiering {{ url: \"file://{}/tier\" }}\n", store.display());
        sites.west.cluster.reword(0, &[("domain: west", &key), ("levee {\n", &tier)])?;
        Ok(Some(Self { sites, gateway, mqtt, answers: serde_json::from_str(answers)? }))
    }

    pub(super) async fn restart(&mut self) -> Result<()> {
        self.sites.west.start()?;
        self.sites.west.cluster.answers(0).await
    }

    pub(super) async fn has_level(&self, level: u64) -> Result<()> {
        has_level(self.sites.west.cluster.node(0), level).await
    }

    pub(super) async fn finalize(&self) -> Result<()> {
        upgrade::finalize(&operator_url(self.sites.west.cluster.node(0))).await?;
        self.has_level(LATEST_LEVEL).await
    }

    pub(super) fn steps(&self, part: &str) -> Result<&[Value]> {
        Ok(self.answers[part].as_array().context("no steps")?)
    }

    pub(super) async fn replay(&self, part: &str) -> Result<()> {
        replay(&self.sites.west.cluster, self.steps(part)?).await
    }

    pub(super) async fn continue_work(&self) -> Result<()> {
        self.send_events().await?;
        self.resume_sessions().await?;
        promote(&self.sites.west).await?;
        let mut steps = self.steps("promoted")?.to_vec();
        // The bucket continues after a gap, whose end depends on the time of the promotion.
        let mut bank = connect(&self.sites.west.cluster, "bank").await?;
        let info = bank.request("$JS.API.STREAM.INFO.KV_rates", "", "").await?;
        let info: Value = serde_json::from_str(&info.payload)?;
        let end = info["state"]["last_seq"].as_u64().filter(|end| *end > 1 << 32).context("no gap")?;
        for ack in steps.iter_mut().map(|step| &mut step["answer"]["body"]) {
            if ack["stream"] == "KV_rates" && ack["seq"] != 0 {
                ack["seq"] = json!(end + 1);
            }
        }
        replay(&self.sites.west.cluster, &steps).await
    }

    /// The bus enforces its type, the hook checks its secret, and the trigger continues from its position.
    async fn send_events(&self) -> Result<()> {
        let event = |id: &str, data: Value| {
            json!({ "specversion": "1.0", "type": "sale", "source": "/till", "id": id, "data": data })
                .to_string()
        };
        let structured = "Content-Type: application/cloudevents+json\r\n".to_owned();
        let bearer = |secret: &str| format!("Authorization: Bearer {secret}\r\n");
        for (target, headers, body, expected) in [
            ("POST /v1/buses/shop", &structured, event("invalid", json!({})), 422),
            ("POST /v1/hooks/provider", &bearer("wrong"), "paid".to_owned(), 401),
            ("POST /v1/hooks/provider", &bearer(HOOK_SECRET), "paid".to_owned(), 202),
            ("POST /v1/buses/shop", &structured, event("3", json!({ "total": 3 })), 202),
        ] {
            let (status, response) = http_request(address(&self.gateway), target, headers, &body).await?;
            ensure!(status == expected, "{target} with {body}: {status} {response}");
        }
        let client = self.sites.west.client().await?;
        wait_until("the trigger delivers the new event, and no other", PATIENCE, async || {
            let billed = contents(&client, "BILLED").await?;
            let ids: Vec<_> = billed.iter().filter_map(|event| event.header("ce-id")).collect();
            ensure!(ids == ["1", "2", "3"], "{billed:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Both sessions continue their QoS 2 exchanges, and the queued and the retained message are there.
    async fn resume_sessions(&self) -> Result<()> {
        let mut display = Connection::open(address(&self.mqtt), "display").await?;
        let mut meter = Connection::open(address(&self.mqtt), "meter").await?;
        ensure!(display.has_session() && meter.has_session());
        let repeated = next_message(&mut display).await?;
        assert_eq!((repeated.payload.as_str(), repeated.qos), ("in flight", 2));
        assert_eq!(repeated.id, self.answers["packet_id"]);
        assert_eq!(next_message(&mut display).await?.payload, "queued");

        meter.send(PUBREL, &[&[0, 4]]).await?;
        meter.expect(PUBCOMP).await?;
        assert_eq!(next_message(&mut display).await?.payload, "not released");
        meter.subscribe("status").await?;
        assert_eq!(next_message(&mut meter).await?.payload, "retained");
        Ok(())
    }
}

async fn promote(west: &Site) -> Result<()> {
    let command = "site promote --from east --all --no-gap --yes --user bank --password bank";
    west.levee(&command.split(' ').collect::<Vec<_>>()).await?.success().map(drop)
}

pub(super) async fn next_message(connection: &mut Connection) -> Result<Publish> {
    let (kind, body) =
        tokio::time::timeout(PATIENCE, connection.read()).await.context("no MQTT message")??;
    Publish::parse(kind, body)
}

pub(super) fn address(port: &Port) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port.number()).into()
}
