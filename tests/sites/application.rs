//! One application that uses every way of storing a message, through planned and unplanned failovers.
//!
//! | part | what must hold |
//! |---|---|
//! | a key-value bucket | each key has its last acknowledged value |
//! | the work queue `JOBS` | each job is done, or is a dead letter in `DEAD` |
//! | `ARCHIVE`, a source of that queue | it has each job |
//! | `ORDERS`, which republishes to `AUDIT` | both have each order |
//! | a bus with a trigger | the bus has each event, and the webhook got it with the trigger's secret |
//! | persistent MQTT sessions | the subscriber got each message |

mod events;
mod ledger;
mod mqtt;
mod streams;

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::mqtt::Qos;
use levee_tests::ports::Port;
use levee_tests::sites::{Overwrites, Plan, Route, Side, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::webhook::Webhook;
use serde_json::Value;

use self::ledger::{Duplicates, Ledger};

const SERVERS: usize = 3;
const SWITCHOVERS: usize = 10;
/// How many more messages each client handles between two failovers.
const PROGRESS: u64 = 5;
/// Between the messages of a producer. It leaves the servers time for replication on a machine with two cores.
const PAUSE: Duration = Duration::from_millis(10);

#[tokio::test(flavor = "multi_thread")]
async fn an_application_loses_nothing_in_ten_switchovers_and_an_unplanned_promotion() -> Result<()> {
    let (mut sites, listeners) = start_sites().await?;
    let application = Application::deploy(&sites, listeners).await?;
    sites.west.levee(&["site", "protect", "--from", "east", "--all"]).await?.success()?;

    let scenario = async {
        tokio::try_join!(application.produce(), operate(&mut sites, &application))?;
        let checked = application.ledger.check(&application.route, Duplicates::OfDeliveries).await;
        checked.context("after the unplanned promotion")?;
        streams::wait_until_the_queue_is_empty(&application.route).await
    };

    tokio::select! {
        ended = scenario => ended,
        failed = application.consume() => failed,
    }
}

/// The operator's part. The first half of the switchovers begin with standbys that lag.
async fn operate(sites: &mut Sites, application: &Application) -> Result<()> {
    let Application { route, ledger, .. } = application;
    let names = api_ok(route.client(Side::East), "STREAM.NAMES", &Value::Null).await?["streams"].take();
    let streams: Vec<String> = serde_json::from_value(names)?;
    application.progresses().await?;
    for round in 1..=SWITCHOVERS {
        let began = Instant::now();
        route.fail_over(sites, "switchover").await.with_context(|| format!("switchover {round}"))?;
        let took = began.elapsed();
        application.progresses().await.with_context(|| format!("after switchover {round}"))?;
        println!("switchover {round} took {took:.1?}; all clients had resumed after {:.1?}", began.elapsed());
        if round == SWITCHOVERS / 2 {
            for stream in &streams {
                route.require_standby(stream).await?;
            }
        }
    }
    ledger.check(route, Duplicates::None).await.context("after the switchovers")?;
    for stream in &streams {
        route.check_zero_loss(stream).await?;
    }

    route.active().of(sites).kill()?;
    route.fail_over(sites, "promote").await?;
    application.progresses().await.context("after the unplanned promotion")?;
    application.is_stopped.set(true);
    Ok(())
}

/// The clients, and what they have seen.
struct Application {
    route: Route,
    listeners: Listeners,
    bucket: Overwrites,
    webhook: Webhook,
    ledger: Ledger,
    /// Ends each producer once its current message is acknowledged.
    is_stopped: Cell<bool>,
}

impl Application {
    /// Creates everything in east. Nothing is ever created in west.
    async fn deploy(sites: &Sites, listeners: Listeners) -> Result<Self> {
        let route = Route::new(sites).await?;
        let (bucket, webhook) = (Overwrites::create(&route).await?, Webhook::bind("127.0.0.1")?);
        let ledger = Ledger::default();
        let application = Self { route, listeners, bucket, webhook, ledger, is_stopped: Cell::new(false) };
        streams::create(&application.route).await?;
        events::create(&application).await?;
        mqtt::subscribe(&application).await?;
        Ok(application)
    }

    async fn produce(&self) -> Result<()> {
        tokio::try_join!(
            self.bucket.run(&self.route, &self.is_stopped),
            streams::publish_jobs(self),
            streams::publish_orders(self),
            events::send(self),
            mqtt::publish(self, Qos::AtLeastOnce),
            mqtt::publish(self, Qos::ExactlyOnce),
        )
        .map(drop)
    }

    /// Ends only with an error.
    async fn consume(&self) -> Result<()> {
        tokio::try_join!(streams::work(self), events::receive(self), mqtt::receive(self)).map(drop)
    }

    /// Waits until every producer and every consumer has handled more messages.
    async fn progresses(&self) -> Result<()> {
        let counts = || {
            let mut counts = self.ledger.counts();
            counts.push(("overwrites".to_owned(), self.bucket.progress()));
            counts
        };
        let before = counts();
        wait_until("every client makes progress", PATIENCE, async || {
            let pairs = counts().into_iter().zip(&before);
            let stalled: Vec<_> =
                pairs.filter(|(now, before)| now.1 < before.1 + PROGRESS).map(|(now, _)| now).collect();
            ensure!(stalled.is_empty(), "stalled: {stalled:?}");
            Ok(Some(()))
        })
        .await
    }
}

/// The gateway and MQTT ports of each server, by site.
struct Listeners {
    gateway: [Vec<Port>; 2],
    mqtt: [Vec<Port>; 2],
}

impl Listeners {
    fn gateway(&self, side: Side) -> SocketAddr {
        any_of(&self.gateway[side as usize])
    }

    fn mqtt(&self, side: Side) -> SocketAddr {
        any_of(&self.mqtt[side as usize])
    }
}

/// Chooses a server as a load balancer does.
fn any_of(ports: &[Port]) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, ports[rand::random_range(0..ports.len())].number()).into()
}

async fn start_sites() -> Result<(Sites, Listeners)> {
    let mut plan = Plan::new(SERVERS, SERVERS);
    plan.site("east").started = false;
    plan.site("west").started = false;
    let mut sites = Sites::with(plan).await?;
    let ports = || (0..SERVERS).map(|_| Port::take()).collect::<Result<Vec<_>>>();
    let listeners = Listeners { gateway: [ports()?, ports()?], mqtt: [ports()?, ports()?] };
    for side in [Side::East, Side::West] {
        let site = side.of(&mut sites);
        for index in 0..SERVERS {
            let gateway = listeners.gateway[side as usize][index].number();
            let mqtt = listeners.mqtt[side as usize][index].number();
            let frontends = format!(
                "mqtt {{ listen: \"127.0.0.1:{mqtt}\" }}\nlevee {{\n  \
                 event_gateway {{ listen: \"127.0.0.1:{gateway}\", allow_sinks: [\"127.0.0.1/32\"] }}\n"
            );
            site.cluster.reword(index, &[("levee {\n", &frontends)])?;
        }
        site.start()?;
    }
    sites.east.cluster.ready().await?;
    sites.west.cluster.ready().await?;
    sites.wait_for_link().await?;
    Ok((sites, listeners))
}
