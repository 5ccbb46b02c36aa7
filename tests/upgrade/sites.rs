//! The rolling upgrade of two sites, in zero-loss mode and under load.

use std::cell::{Cell, RefCell};

use anyhow::{Context as _, Result};
use async_nats::HeaderMap;
use levee_tests::client::{api_ok, lead};
use levee_tests::program::Program;
use levee_tests::sites::{Overwrites, Plan, Route, Side, Sites, contents, equal_contents};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, tools, upgrade, workload};
use serde_json::json;
use tokio::process::Command;

use crate::replace;

const SERVERS: usize = 3;
const PROTECTED: [&str; 2] = ["ORDERS", Overwrites::STREAM];
/// How many more writes of each client are acknowledged at each stage.
const PROGRESS: u64 = 10;

#[tokio::test(flavor = "multi_thread")]
async fn standbys_keep_working_when_their_site_is_upgraded_first() -> Result<()> {
    upgrade_both_sites(Side::West).await
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_keep_working_when_their_origins_are_upgraded_first() -> Result<()> {
    upgrade_both_sites(Side::East).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_keeps_its_position_whichever_site_is_upgraded_first() -> Result<()> {
    for first in [Side::East, Side::West] {
        upgrade_with_a_source(first).await.with_context(|| format!("with {} first", first.name()))?;
    }
    Ok(())
}

/// Switches over at each stage, so that the source's position passes between the releases in both directions.
async fn upgrade_with_a_source(first: Side) -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let mut sites = start(&old, 1).await?;
    let route = Route::new(&sites).await?;
    for (name, sources) in [("ORDERS", None), ("ALL", Some([json!({ "name": "ORDERS" })]))] {
        // A short window, so that it does not hide a message that is copied twice.
        let window = sources.as_ref().map(|_| 100_000_000);
        let config = json!({ "name": name, "sources": sources, "duplicate_window": window.unwrap_or(0) });
        api_ok(route.client(Side::East), &format!("STREAM.CREATE.{name}"), &config).await?;
    }
    sites.west.levee(&["site", "protect", "--from", "east", "--all", "--yes"]).await?.success()?;
    let (published, is_stopped) = (Cell::new(0_u64), Cell::new(false));
    let publish = async {
        while !is_stopped.get() {
            route.publish("ORDERS", &published.get().to_string(), HeaderMap::new()).await?;
            published.set(published.get() + 1);
        }
        anyhow::Ok(())
    };
    let switch_over_and_back = async |sites: &mut Sites| {
        for _ in 0..2 {
            sites.wait_for_link().await?;
            route.fail_over(sites, "switchover").await?;
            let wanted = published.get() + PROGRESS;
            wait_until("the client makes progress", PATIENCE, async || {
                Ok((published.get() >= wanted).then_some(()))
            })
            .await?;
        }
        anyhow::Ok(())
    };
    let operate = async {
        switch_over_and_back(&mut sites).await?;
        for side in [first, first.other()] {
            replace(&mut side.of(&mut sites).cluster, 0, &new).await?;
            switch_over_and_back(&mut sites).await?;
            upgrade::finalize(&side.of(&mut sites).url()?).await?;
            switch_over_and_back(&mut sites).await?;
        }
        is_stopped.set(true);
        anyhow::Ok(())
    };

    tokio::try_join!(operate, publish)?;

    let client = route.client(route.active());
    wait_until("the source has the last message", PATIENCE, async || {
        let info = api_ok(client, "STREAM.INFO.ALL", &json!({})).await?;
        Ok((info["sources"][0]["seq"] == published.get()).then_some(()))
    })
    .await?;
    let info = api_ok(client, "STREAM.INFO.ALL", &json!({})).await?;
    assert_eq!(info["state"]["messages"], published.get());
    Ok(())
}

async fn upgrade_both_sites(first: Side) -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let mut sites = start(&old, SERVERS).await?;
    let load = Load::create(&mut sites, &old).await?;
    let operate = async {
        for side in [first, first.other()] {
            for index in 0..SERVERS {
                let stage = format!("with {} of {SERVERS} servers of {} upgraded", index + 1, side.name());
                replace(&mut side.of(&mut sites).cluster, index, &new).await?;
                for stream in PROTECTED {
                    lead(load.route.client(side), stream, side.of(&mut sites).cluster.node(index).name())
                        .await?;
                }
                load.switch_over_and_back(&mut sites, [&new, &old]).await.context(stage)?;
            }
            // The manual finalizes last, but the sites must also work at different levels.
            upgrade::finalize(&side.of(&mut sites).url()?).await?;
            let stage = format!("with {} finalized", side.name());
            load.switch_over_and_back(&mut sites, [&old, &new]).await.context(stage)?;
        }
        let [east, west] = [Side::East, Side::West].map(|side| load.route.client(side));
        equal_contents((east, "LOG"), (west, "LOG_COPY")).await?;

        sites.east.kill()?;
        load.route.fail_over(&mut sites, "promote").await?;
        load.progresses().await?;
        load.is_stopped.set(true);
        Ok(())
    };

    tokio::try_join!(operate, load.bucket.run(&load.route, &load.is_stopped), load.publish_orders())?;

    let stored = contents(load.route.client(Side::West), "ORDERS").await?;
    let stored: Vec<_> = stored
        .iter()
        .map(|order| (order.seq, String::from_utf8_lossy(&order.payload).into_owned()))
        .collect();
    assert_eq!(stored, *load.orders.borrow());
    Ok(())
}

pub(crate) async fn start(program: &Program, servers: usize) -> Result<Sites> {
    let mut plan = Plan::new(servers, servers);
    plan.site("east").started = false;
    plan.site("west").started = false;
    let mut sites = Sites::with(plan).await?;
    for site in [&mut sites.east, &mut sites.west] {
        (0..servers).try_for_each(|index| site.cluster.start_as(index, program))?;
        site.cluster.ready().await?;
    }
    sites.wait_for_link().await?;
    Ok(sites)
}

/// Runs `levee site <command>` of one release in the site that is not active, for the protected streams.
async fn site_command(sites: &mut Sites, route: &Route, program: &Program, command: &str) -> Result<()> {
    let (from, site) = (route.active(), route.active().other().of(sites));
    for stream in PROTECTED {
        let mut levee = Command::new(program.path());
        levee.args(["site", command, "--from", from.name(), "--stream", stream, "--yes", "--no-context"]);
        tools::output(levee.arg("--server").arg(site.url()?)).await?;
    }
    Ok(())
}

struct Load {
    route: Route,
    bucket: Overwrites,
    /// The sequence and the id of each acknowledged order.
    orders: RefCell<Vec<(u64, String)>>,
    is_stopped: Cell<bool>,
}

impl Load {
    /// Creates the protected streams, and `LOG` with an ordinary mirror in west.
    async fn create(sites: &mut Sites, program: &Program) -> Result<Self> {
        let route = Route::new(sites).await?;
        let bucket = Overwrites::create(&route).await?;
        let mirror = json!({ "name": "LOG", "external": { "api": "$JS.east.API" } });
        for (side, name, mirror) in
            [(Side::East, "ORDERS", None), (Side::East, "LOG", None), (Side::West, "LOG_COPY", Some(mirror))]
        {
            let config = json!({ "name": name, "num_replicas": SERVERS, "mirror": mirror });
            api_ok(route.client(side), &format!("STREAM.CREATE.{name}"), &config).await?;
        }
        site_command(sites, &route, program, "protect").await?;
        for stream in PROTECTED {
            route.require_standby(stream).await?;
        }
        Ok(Self { route, bucket, orders: RefCell::default(), is_stopped: Cell::new(false) })
    }

    async fn publish_orders(&self) -> Result<()> {
        for number in (1_u64..).take_while(|_| !self.is_stopped.get()) {
            let id = format!("order-{number}");
            let seq = self.route.publish("ORDERS", &id, HeaderMap::new()).await?;
            self.orders.borrow_mut().push((seq, id));
        }
        Ok(())
    }

    /// Switches over to west with the first command line, and back with the second.
    async fn switch_over_and_back(&self, sites: &mut Sites, programs: [&Program; 2]) -> Result<()> {
        sites.wait_for_link().await?;
        workload::fill(self.route.client(Side::East), "LOG", PROGRESS).await?;
        self.progresses().await?;
        for program in programs {
            site_command(sites, &self.route, program, "switchover").await?;
            self.route.point_at(self.route.active().other());
            self.progresses().await?;
            for stream in PROTECTED {
                self.route.check_zero_loss(stream).await?;
            }
        }
        Ok(())
    }

    /// Waits for more acknowledgements. In zero-loss mode, each proves that the standby keeps up.
    async fn progresses(&self) -> Result<()> {
        let counts = || [self.bucket.progress(), self.orders.borrow().len() as u64];
        let before = counts();
        wait_until("every client makes progress", PATIENCE, async || {
            Ok(counts().iter().zip(before).all(|(now, before)| *now >= before + PROGRESS).then_some(()))
        })
        .await
    }
}
