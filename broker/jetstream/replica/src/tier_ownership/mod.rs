//! What this server may do in the object store, and what it knows of its peers' access (broker/design/tiering.md).
//!
//! `tiering::checker` in `levee-jetstream` keeps it current. Every upload and every deletion asks here first.

pub mod claim;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::api::tiering::{OtherTierUser, TierAccess};
use levee_protocol::ids::NodeId;
use levee_tier::Location;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::claim::OwnerEpoch;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Nothing is deleted on the strength of an older check.
const DELETION_CHECK_AGE_MAX: Duration = Duration::from_secs(60);
/// Nothing is uploaded on the strength of an older check, because another cluster may have adopted the objects since.
const UPLOAD_CHECK_AGE_MAX: Duration = Duration::from_secs(300);

/// The state that the checker shares with uploaders, collectors and request handlers.
pub struct Ownership {
    /// Published by the checker.
    pub standing: watch::Sender<Standing>,
    /// The latest report of each peer.
    pub reports: Mutex<BTreeMap<NodeId, Report>>,
    /// Wakes the checker.
    pub check_requested: Notify,
    /// The epoch that the operator has asked for.
    pub adoption: Mutex<Option<OwnerEpoch>>,
    /// Whether an object was committed since the claim was last renewed.
    pub has_uploaded: AtomicBool,
}

/// The result of the latest check.
#[derive(Clone, Default)]
pub struct Standing {
    /// This server's own report.
    pub report: Report,
    /// When the latest check began, whether it succeeded or not.
    pub attempted_at: Option<Instant>,
    /// When the latest check began that found this server's access.
    pub checked_at: Option<Instant>,
    /// Garbage that was found before this time has had its grace period.
    pub deletable_before: Option<Instant>,
    /// The peers that do not use the same object store.
    pub differing: BTreeSet<NodeId>,
    /// The servers outside the cluster that have claims.
    pub others: Vec<OtherTierUser>,
    /// The latest epoch among the claims.
    pub latest_epoch: OwnerEpoch,
}

/// What a server tells its peers. Sent as JSON: never rename a field.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Report {
    /// The location of its object store.
    pub url: String,
    /// What it may do there.
    pub access: TierAccess,
    /// What the operator has to resolve, or empty.
    pub problem: String,
    /// See [`claim::Claimant::epoch`].
    pub epoch: OwnerEpoch,
    /// See [`claim::Claim::store`].
    pub store: u64,
    /// The tokens of its recent claims.
    pub tokens: Vec<u64>,
    /// Whether it has seen its own claim in its object store.
    pub has_claim: bool,
    /// Whether its latest check succeeded.
    pub can_read: bool,
    /// The number of its checks that succeeded.
    pub checks: u64,
}

impl Report {
    /// The part whose change makes a peer check again.
    pub fn summary(&self) -> (TierAccess, OwnerEpoch, u64, bool, bool) {
        (self.access, self.epoch, self.store, self.has_claim, self.can_read)
    }
}

/// Exchanges the reports of two servers.
struct ReportRpc;

impl Rpc for ReportRpc {
    const CALL: Call = Call::TierReport;
    type Request = Json<Report>;
    type Response = Json<Report>;
}

/// Why a server uploads nothing.
#[derive(Debug, thiserror::Error)]
pub enum UploadRefused {
    /// No recent check has succeeded.
    #[error("the object store is unavailable")]
    Unchecked,
    /// It is superseded, or uses the wrong store.
    #[error("this server may not write to the object store")]
    NoAccess,
    /// No quorum of the replicas could read the object.
    #[error("the stream's replicas do not use the same object store")]
    ReplicasDiffer,
}

impl Default for Ownership {
    fn default() -> Self {
        let report = Report { access: TierAccess::NotConfigured, ..Report::default() };
        Self {
            standing: watch::Sender::new(Standing { report, ..Standing::default() }),
            reports: Mutex::default(),
            check_requested: Notify::new(),
            adoption: Mutex::default(),
            has_uploaded: AtomicBool::new(false),
        }
    }
}

impl Ownership {
    /// Records that this server has an object store. Called before any peer can ask.
    pub fn configure(&self, location: &Location) {
        let report = Report { url: location.to_string(), ..Report::default() };
        self.standing.send_modify(|standing| standing.report = report);
    }

    /// Responds to the peers' reports with this server's.
    pub fn register_rpcs(self: &Arc<Self>, peers: &Peers) {
        let ownership = Arc::clone(self);
        peers.on_call(ReportRpc, move |node, Json(report)| {
            if ownership.record(node, report) {
                ownership.check_requested.notify_one();
            }
            std::future::ready(Json(ownership.standing.borrow().report.clone()))
        });
    }

    /// Sends this server's report to the connected peers, and returns theirs.
    pub async fn exchange(&self, peers: &Peers) -> BTreeMap<NodeId, Report> {
        let own = &self.standing.borrow().report.clone();
        let nodes = peers.peers().into_iter().filter(|peer| peer.jetstream).map(|peer| peer.node);
        let call = |node| async move {
            // A busy peer's last report is better than none.
            if let Ok(Json(report)) = peers.call(node, ReportRpc, Json(own.clone()), CALL_TIMEOUT).await {
                self.record(node, report);
            }
        };
        join_all(nodes.map(call)).await;
        let mut reports = self.reports.lock();
        reports.retain(|node, _| peers.is_connected(*node));
        reports.clone()
    }

    /// Returns whether the report has changed.
    fn record(&self, node: NodeId, report: Report) -> bool {
        let summary = report.summary();
        self.reports.lock().insert(node, report).is_none_or(|before| before.summary() != summary)
    }

    /// Waits for the first check, and says whether a stream with these replicas may upload.
    pub async fn permit_upload(&self, replicas: &[NodeId]) -> Result<(), UploadRefused> {
        let mut standing = self.standing.subscribe();
        let standing = standing.wait_for(|standing| standing.attempted_at.is_some()).await;
        let standing = standing.map_err(|_| UploadRefused::Unchecked)?;
        if standing.checked_at.is_none_or(|at| at.elapsed() > UPLOAD_CHECK_AGE_MAX) {
            return Err(UploadRefused::Unchecked);
        }
        if !matches!(standing.report.access, TierAccess::Owner | TierAccess::Shared) {
            return Err(UploadRefused::NoAccess);
        }
        // Replicas free their copies after an upload, so it must go to the store that most of them use.
        let reports = self.reports.lock();
        let agrees = |node: &&NodeId| reports.contains_key(*node) && !standing.differing.contains(*node);
        let has_dissent = replicas.iter().any(|node| standing.differing.contains(node));
        let is_quorum = 2 * (1 + replicas.iter().filter(agrees).count()) > replicas.len();
        if has_dissent && !is_quorum { Err(UploadRefused::ReplicasDiffer) } else { Ok(()) }
    }

    /// Has the claim renewed soon, so that a copy of the store from before this upload is seen to be outdated.
    pub fn note_upload(&self, is_first: bool) {
        self.has_uploaded.store(true, Ordering::Relaxed);
        if is_first {
            self.check_requested.notify_one();
        }
    }

    /// Whether garbage that was found at this time may be deleted now.
    pub fn may_delete(&self, found_at: Instant) -> bool {
        let standing = self.standing.borrow();
        standing.checked_at.is_some_and(|at| at.elapsed() < DELETION_CHECK_AGE_MAX)
            && standing.deletable_before.is_some_and(|before| found_at <= before)
    }

    /// Whether an object that this server does not find may be in the store that its peers use, or that it used before.
    pub fn doubts_store(&self) -> bool {
        let standing = self.standing.borrow();
        standing.report.access == TierAccess::WrongStore || !standing.differing.is_empty()
    }

    /// What the operator has to resolve. Empty if there is nothing.
    pub fn problem(&self) -> String {
        self.standing.borrow().report.problem.clone()
    }
}
