//! One stream that accepts writes, and one linked site: what to ask that site, and what follows from its reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use levee_broker_core::feed::writers::{Holding, Standing};
use levee_broker_core::mirror::readers::{self, RemoteReader};
use levee_meta::remote_request::{RemoteAccount, notify_through_cluster_gateway, request_at};
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{FenceRequest, InfoRequest, Replication};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::site::{RemoteStream, SiteCommand};
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::{LeaderHandle, Replica};

use crate::replication::names::{Report, Reports, Request, record_of};
use crate::replication::{Replicator, RoleTasks, STREAM_NOT_FOUND, describe, fencing};

/// What the operator must resolve between a stream and another site.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct Finding {
    /// The stream there that accepts writes too.
    pub rival: Option<String>,
    /// The consumers that keep messages for a stream there which does not read this one, each with that stream's name.
    pub missing_readers: BTreeMap<ConsumerName, String>,
}

pub(super) struct Pair {
    pub(super) stream: Arc<StreamAssignment>,
    /// Whether the stream is known to have anything to do with other sites.
    pub(super) is_concerned: bool,
    site: String,
    is_protected: bool,
    /// The epoch when the comparison began.
    epoch: u64,
    /// The names under which the site may have another writer.
    copies: BTreeSet<String>,
    /// The former origin there, and what fences it.
    unfenced: Option<(String, FenceRequest)>,
    /// The standbys there that are not connected.
    standbys: Vec<String>,
    readers: Vec<RemoteReader>,
}

impl Pair {
    /// `None` if there is nothing to ask, as when the site has a connected standby.
    pub(super) fn of(server: &Server, led: &LeaderHandle, state: &Replication, site: &str) -> Option<Self> {
        let stream = led.replica.assignment();
        let own = holding(server, &stream, state);
        let lineage = own.writer().and(state.lineage.as_ref())?;
        let (unfenced, readers) = led.replica.read(|machine, _| {
            (
                machine.site().unfenced_origin().filter(|origin| origin.site == site).cloned(),
                readers::in_site(machine, site),
            )
        });
        let unfenced = unfenced.map(|origin| {
            let (site, identity) = (server.nodes.domain().to_owned(), lineage.identity.clone());
            (origin.stream, FenceRequest { site, identity, epoch: lineage.promoted_epoch(), planned: false })
        });
        let (mut copies, mut standbys) = (BTreeSet::from([state.stream.clone()]), Vec::new());
        for lag in state.standbys.iter().filter(|lag| lag.site == site) {
            if lag.connected {
                copies.remove(&lag.stream);
            } else {
                standbys.push(lag.stream.clone());
            }
        }
        copies.extend(standbys.iter().chain(unfenced.iter().map(|(name, _)| name)).cloned());
        if copies.is_empty() && readers.is_empty() {
            return None;
        }
        let (site, is_protected) = (site.to_owned(), own.is_protected());
        let has_finding = led.leader.duty::<RoleTasks>().findings(server).contains_key(&site);
        let is_concerned = is_protected || has_finding || !readers.is_empty();
        Some(Self {
            stream,
            is_concerned,
            site,
            is_protected,
            epoch: state.epoch,
            copies,
            unfenced,
            standbys,
            readers,
        })
    }

    /// A cluster gateway may be up while the link is down.
    pub(super) fn notify_through_cluster_gateway(&self, server: &Server) {
        if let Some((name, request)) = &self.unfenced {
            notify_through_cluster_gateway(server, self.at(), Endpoint::SiteFence, name, request);
        }
    }

    /// Sends a former origin the epoch of the promotion. It needs that even if a switchover has fenced it, because its own next
    /// promotion must exceed it.
    pub(super) async fn notify(&self, server: &Server) -> Result<(), ApiError> {
        let Some((name, request)) = &self.unfenced else { return Ok(()) };
        if_found(request_at(server, self.at(), Endpoint::SiteFence, name, request).await).map(drop)
    }

    pub(super) fn add_names(&self, request: &mut Request) {
        for reader in &self.readers {
            request.entry(reader.stream.clone()).or_default();
        }
        for name in &self.copies {
            *request.entry(name.clone()).or_default() |= self.is_protected;
        }
    }

    /// Acts on the site's reports. After an error, the comparison must be repeated.
    pub(super) async fn settle(
        &self,
        replicator: &Replicator,
        reports: &Reports,
        notified: Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let (server, mut finding) = (&replicator.host.server, Finding::default());
        for name in &self.copies {
            let theirs = reports.get(name).cloned().unwrap_or_default();
            if theirs.is_unknown {
                return Err(ApiError::not_available());
            }
            if self.keep_one_writer(replicator, name, &theirs.holding).await? == Standing::Rivals {
                finding.rival = Some(name.clone());
            }
        }
        let led = self.leader(replicator)?;
        self.drop_standbys(server, &led, reports).await?;
        finding.missing_readers = self.drop_readers(server, &led.replica, reports).await?;
        let has_rival = finding.rival.is_some();
        let before = led.leader.duty::<RoleTasks>().set_finding(&self.site, finding);
        if has_rival {
            if before.rival.is_none() {
                tracing::error!(
                    "stream '{}' accepts writes here and in site {}",
                    self.stream.config.name,
                    self.site
                );
            }
            return Err(ApiError::not_available());
        }
        if self.unfenced.is_some() {
            notified?;
            propose(server, &led.replica, SiteCommand::FenceConfirmed(self.epoch)).await?;
        }
        Ok(())
    }

    /// Fences the stream with the earlier tenure, in whichever site it is.
    async fn keep_one_writer(
        &self,
        replicator: &Replicator,
        name: &str,
        theirs: &Holding,
    ) -> Result<Standing, ApiError> {
        let (server, here, led) =
            (&replicator.host.server, replicator.host.nodes.domain(), self.leader(replicator)?);
        let state = describe(server, &led, &InfoRequest::default());
        // The report may be from before the stream's promotion.
        if state.epoch != self.epoch {
            return Err(ApiError::not_available());
        }
        let own = holding(server, &self.stream, &state);
        let standing = own.standing(here, theirs, &self.site);
        match (standing, own.writer(), theirs.writer()) {
            (Standing::Yields(epoch), Some(loser), _) => {
                let (site, identity) = (self.site.clone(), loser.identity.clone());
                fencing::accept(server, &led.replica, FenceRequest { site, identity, epoch, planned: true })
                    .await?;
            }
            (Standing::Wins, Some(writer), Some(loser)) => {
                drop(led);
                let winner = own.former.as_ref().filter(|former| former.identity == loser.identity);
                let (identity, epoch) = (loser.identity.clone(), winner.unwrap_or(writer).epoch);
                // Only the planned form fences a stream whose epoch is as high, as after a restore.
                let request =
                    FenceRequest { site: here.to_owned(), identity, epoch, planned: loser.epoch >= epoch };
                if_found(request_at(server, self.at(), Endpoint::SiteFence, name, &request).await)?;
            }
            _ => {}
        }
        Ok(standing)
    }

    /// Deregisters the standbys that were deleted while they could not say so.
    async fn drop_standbys(
        &self,
        server: &Server,
        led: &LeaderHandle,
        reports: &Reports,
    ) -> Result<(), ApiError> {
        for name in &self.standbys {
            let exists = reports.get(name).is_some_and(|report| report.exists);
            // The standby from before the stream got partitions has a successor, which is reachable.
            let is_replaced = self.stream.partition().is_some_and(|own| own.stream == name);
            if !exists && (is_replaced || !led.leader.ingest.standbys.is_reachable(&self.site)) {
                let standby = RemoteStream { site: self.site.clone(), stream: name.clone() };
                propose(server, &led.replica, SiteCommand::RemoveStandby(standby)).await?;
            }
        }
        Ok(())
    }

    /// Deletes the consumers of deleted readers, and returns those whose readers are only missing. A site that has lost its
    /// disks may yet restore them.
    async fn drop_readers(
        &self,
        server: &Server,
        replica: &Replica,
        reports: &Reports,
    ) -> Result<BTreeMap<ConsumerName, String>, ApiError> {
        let (origin, nothing, mut missing) = (&self.stream.config.name, Report::default(), BTreeMap::new());
        for reader in &self.readers {
            let (report, name) = (reports.get(&reader.stream).unwrap_or(&nothing), reader.consumer.clone());
            // A standby gets its sources when it is promoted.
            if report.is_standby || report.reads.contains(origin) {
                continue;
            }
            if report.deleted_group != Some(reader.group) {
                missing.insert(name, reader.stream.clone());
            } else if replica.read(|machine, _| readers::in_site(machine, &self.site).contains(reader)) {
                tracing::info!(
                    "stream '{origin}' deletes consumer '{name}': site {} has deleted its reader",
                    self.site
                );
                let (now, incarnation) = (replica.now(server.clock()), Some(reader.incarnation));
                let command = StreamCommand::DeleteConsumer { now, name, incarnation };
                replica
                    .commit(&command)
                    .await
                    .map_err(|error| replica.failed("dropping a reader", &error))?;
            }
        }
        Ok(missing)
    }

    fn leader(&self, replicator: &Replicator) -> Result<LeaderHandle, ApiError> {
        replicator.host.local_leader(self.stream.group).ok_or_else(ApiError::not_available)
    }

    fn at(&self) -> RemoteAccount<'_> {
        RemoteAccount { site: &self.site, account: &self.stream.account }
    }
}

fn holding(server: &Server, stream: &StreamAssignment, state: &Replication) -> Holding {
    server.nodes.meta().read(|meta| Holding::new(state, record_of(meta, &stream.account, &state.stream)))
}

fn if_found(response: Result<Replication, ApiError>) -> Result<Option<Replication>, ApiError> {
    match response {
        Err(error) if error.err_code == STREAM_NOT_FOUND => Ok(None),
        response => response.map(Some),
    }
}

async fn propose(server: &Server, replica: &Replica, command: SiteCommand) -> Result<(), ApiError> {
    let command = StreamCommand::Site { now: replica.now(server.clock()), command };
    replica.commit(&command).await.map(drop).map_err(|error| replica.failed("comparing sites", &error))
}
