//! Faults that leave a quorum well and connected, so that the streams must serve while the fault stays.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use futures::future::try_join_all;
use levee_tests::client::lead;
use levee_tests::liveness::{self, LOAD_BYTES_PER_SECOND};
use levee_tests::power::Impairment;
use levee_tests::sites::Side;
use rand::RngExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::Operator;
use crate::application::LOCAL;
use crate::route::{NATS_PORT, connect_to};

/// A busy stream that the impaired server leads when the fault begins.
const STREAM: &str = "PROBED";
/// Twice the bound of the simulation, because six servers and their clients share this machine.
const ACK_MAX: Duration = Duration::from_secs(10);
const PROBED_FOR: Duration = Duration::from_secs(14);
/// When the application's writers begin their last write, and how long it may take. The sum is less than the time after which
/// a server with a hung disk exits.
const LAST_WRITES_AFTER: Duration = Duration::from_secs(6);
const LAST_WRITES_MAX: Duration = Duration::from_secs(14);

/// The clients of [`STREAM`].
struct Probes {
    load: Client,
    /// One for each server, with its name.
    publishers: Vec<(String, Client)>,
}

impl Operator {
    pub(super) async fn slow_disk(&mut self) -> Result<()> {
        let flush = Duration::from_millis(self.random.random_range(1000..3000));
        self.impair_disk(Impairment::Slow { flush }).await
    }

    pub(super) async fn throttle_disk(&mut self) -> Result<()> {
        let bytes_per_second = LOAD_BYTES_PER_SECOND / self.random.random_range(2..=8_u32);
        self.impair_disk(Impairment::Throttled { bytes_per_second }).await
    }

    pub(super) async fn impair_disk(&mut self, impairment: Impairment) -> Result<()> {
        let (side, machine) = (Side::West, self.any_server(Side::West));
        let probes = self.prepare_probes(side, machine).await?;
        self.rush().await;
        self.announce(&format!("{impairment:?} is the disk of"), side, machine);
        let impaired = self.sites[side].disks[machine].impair(impairment);
        self.expect_service(probes).await?;
        drop(impaired);
        self.delete_probed_stream(side).await
    }

    pub(super) async fn break_route(&mut self, side: Side) -> Result<()> {
        let first = self.random.random_range(0..3_usize);
        let ends = [first, (first + 1) % 3].map(|at| self.sites[side].members[at]);
        let probes = self.prepare_probes(side, ends[0]).await?;
        self.rush().await;
        let far = self.sites[side].cluster.node(ends[1]).name();
        self.announce(&format!("breaking the route between {far} and"), side, ends[0]);
        self.sites.break_route(side, ends)?;
        self.expect_service(probes).await?;
        self.sites.network()?.heal()?;
        self.delete_probed_stream(side).await
    }

    async fn prepare_probes(&self, side: Side, leader: usize) -> Result<Probes> {
        let config = json!({ "name": STREAM, "num_replicas": 3 });
        self.session(side).request(LOCAL, &format!("STREAM.CREATE.{STREAM}"), &config).await?;
        let site = &self.sites[side];
        let connect = |machine: usize| connect_to((site.addresses[machine], NATS_PORT).into(), LOCAL);
        let mut publishers = Vec::new();
        for &machine in &site.members {
            publishers.push((site.cluster.node(machine).name().to_owned(), connect(machine).await?));
        }
        let load = connect(leader).await?;
        lead(&load, STREAM, site.cluster.node(leader).name()).await?;
        Ok(Probes { load, publishers })
    }

    async fn expect_service(&self, probes: Probes) -> Result<()> {
        let probed =
            try_join_all(probes.publishers.iter().map(|(server, client)| self.probe(server, client)));
        let last_writes = async {
            sleep(LAST_WRITES_AFTER).await;
            timeout(LAST_WRITES_MAX, self.load.end_round()).await.with_context(|| {
                let history = self.load.history();
                let open = history.writes.iter().filter(|(_, write)| write.acks.is_empty());
                let ids: Vec<_> = open.map(|(id, _)| id).collect();
                format!("a writer is not served while the fault stays; unacknowledged are {ids:?}")
            })?
        };
        tokio::select! {
            served = async { tokio::try_join!(probed, last_writes) } => served.map(drop),
            failed = liveness::load(&probes.load, STREAM) => failed,
        }
    }

    async fn probe(&self, server: &str, client: &Client) -> Result<()> {
        let waits = liveness::measure(client, STREAM, PROBED_FOR).await;
        self.say(format_args!("  a client of {server}: {waits:.1?}"));
        ensure!(waits.longest <= ACK_MAX, "a client of {server} got no PubAck within {ACK_MAX:?}");
        Ok(())
    }

    async fn delete_probed_stream(&self, side: Side) -> Result<()> {
        self.session(side).delete(LOCAL, &format!("STREAM.DELETE.{STREAM}")).await
    }
}
