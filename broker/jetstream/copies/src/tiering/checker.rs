//! The task that renews this server's claim, and compares the claims in the object store with those of its cluster
//! (broker/design/tiering.md). It runs on every server with JetStream, and is idle in a cluster without an object
//! store.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use levee_cluster::{Peers, generation};
use levee_meta::nodes::Nodes;
use levee_protocol::api::tiering::{OtherTierUser, TierAccess};
use levee_protocol::ids::NodeId;
use levee_protocol::time::Nanos;
use levee_replica::stream::StreamHost;
use levee_replica::stream::replicas::Replicas;
use levee_replica::tier_ownership::claim::{Claim, Claimant, Sharing, Verdict};
use levee_replica::tier_ownership::{Ownership, Report, Standing};
use levee_runtime::blocking::run_blocking;
use levee_runtime::rng::Rng;
use levee_storage::Storage;
use levee_tier::Tier;
use metrics::gauge;
use tokio::time::Instant;

use super::leadership::{Marks, Unreadable};

/// Persisted: never change.
const ROW: &str = "tier_claimant";
/// Checks come four times per grace period, within these bounds.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The longest interval while a server of the cluster cannot read the object store.
const TROUBLE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest life of a claim, so that its age shows whether its server is running.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error(transparent)]
    Tier(#[from] levee_tier::Error),
    #[error("this server's claim on the object store can not be saved or loaded: {0}")]
    Storage(#[from] levee_storage::Error),
    #[error("the store directory can not be examined: {0}")]
    Directory(#[from] std::io::Error),
}

/// Runs for as long as the node does, once it belongs to a cluster. `grace` is the time for which garbage is kept.
pub async fn run(host: Arc<StreamHost>, grace: Duration, store_directory: PathBuf) {
    let (ownership, peers, replicas) = (host.tier_ownership(), host.nodes.peers(), host.replicas());
    let Some(tier) = host.server.tier() else { return run_without_tier(ownership, peers, replicas).await };
    let checker = Checker {
        nodes: &host.nodes,
        node: host.nodes.node(),
        storage: host.server.storage(),
        interval: (grace / 4).clamp(INTERVAL_MIN, INTERVAL_MAX),
        peers,
        replicas,
        ownership,
        tier,
        grace,
        store_directory,
        saved: None,
        renewed_at: None,
        may_delete: true,
        owned_since: None,
        reachable_since: None,
        namesakes: None,
    };
    checker.run().await;
}

/// A server without an object store only keeps away from the leadership of its peers' tiered streams.
async fn run_without_tier(ownership: &Ownership, peers: &Peers, replicas: &Replicas) {
    let mut marks = Marks::default();
    loop {
        ownership.check_requested.notified().await;
        loop {
            let reports = ownership.exchange(peers).await;
            marks.update(replicas, &Unreadable::NoStore, &reports);
            if reports.values().all(|report| report.access == TierAccess::NotConfigured) {
                break;
            }
            let _ = tokio::time::timeout(TROUBLE_INTERVAL, ownership.check_requested.notified()).await;
        }
    }
}

struct Checker<'a> {
    nodes: &'a Nodes,
    node: NodeId,
    peers: &'a Peers,
    replicas: &'a Replicas,
    storage: &'a Storage,
    ownership: &'a Ownership,
    tier: &'a Tier,
    grace: Duration,
    interval: Duration,
    store_directory: PathBuf,
    /// What the server's store holds. `None` until it is read.
    saved: Option<Claimant>,
    /// When this process last wrote a claim. `None` again once it may use a store without one.
    renewed_at: Option<Instant>,
    /// False while the store refuses to delete this server's old claims.
    may_delete: bool,
    /// Since when every check that succeeded has found this cluster to be the only owner, in one epoch.
    owned_since: Option<Instant>,
    /// Since when no check has failed.
    reachable_since: Option<Instant>,
    /// The tokens of other stores under this server's name at the first check.
    namesakes: Option<BTreeSet<u64>>,
}

/// The claims in the object store, and when each was written.
#[derive(Default)]
struct Listing {
    claims: Vec<Claim>,
    written: Vec<SystemTime>,
}

impl Listing {
    /// Ages are by the object store's clock, which this server's own claim tells to within the renewal interval.
    fn with_ages(&self) -> impl Iterator<Item = (&Claim, Duration)> {
        let now = self.written.iter().max().copied().unwrap_or(SystemTime::UNIX_EPOCH);
        let ages = self.written.iter().map(move |written| now.duration_since(*written).unwrap_or_default());
        self.claims.iter().zip(ages)
    }
}

impl Checker<'_> {
    async fn run(mut self) {
        let (mut events, mut marks) = (self.peers.events(), Marks::default());
        loop {
            let reports = self.ownership.exchange(self.peers).await;
            let mut standing = self.ownership.standing.borrow().clone();
            standing.attempted_at = Some(Instant::now());
            let checked = self.check(&reports, &mut standing).await;
            let unreadable = self.conclude(checked, &mut standing);
            marks.update(self.replicas, &unreadable, &reports);
            if self.publish(standing) {
                self.ownership.exchange(self.peers).await;
            }
            let is_calm =
                matches!(unreadable, Unreadable::None) && reports.values().all(|peer| peer.can_read);
            let interval = if is_calm { self.interval } else { self.interval.min(TROUBLE_INTERVAL) };
            tokio::time::sleep(INTERVAL_MIN).await;
            tokio::select! {
                () = tokio::time::sleep(interval - INTERVAL_MIN) => {}
                () = self.ownership.check_requested.notified() => {}
                () = self.tier.request_failed(), if is_calm => {}
                Ok(_) = events.recv() => events = events.resubscribe(),
            }
        }
    }

    /// Returns which streams this server cannot read.
    async fn check(
        &mut self,
        reports: &BTreeMap<NodeId, Report>,
        standing: &mut Standing,
    ) -> Result<Unreadable, Failed> {
        let began = Instant::now();
        let mut claimant = self.claimant(reports)?;
        let cluster = generation::first_uid(&claimant.uid).to_owned();
        let directory = format!("{cluster}/claims");
        self.tier.expect_markers(&directory);
        let mut listing = self.list(&directory).await?;
        let mut verdict = self.judge(&mut claimant, &listing)?;
        if verdict != Verdict::WrongStore && self.is_renewal_due(&claimant, &listing) {
            self.renew(&mut claimant, &directory, &listing).await?;
            listing = self.list(&directory).await?;
            verdict = self.judge(&mut claimant, &listing)?;
        }
        let own = claimant.claim(self.node).filter(|own| listing.claims.contains(own));
        let mut differing = differing(reports, &listing);
        if !differing.is_empty() {
            // One listing can miss a claim that is being replaced.
            differing = &differing & &self::differing(reports, &self.list(&directory).await?);
        }

        let is_owner = verdict == Verdict::Owner && own.is_some();
        let is_same_epoch = standing.report.epoch == claimant.epoch;
        self.owned_since = is_owner.then(|| self.owned_since.filter(|_| is_same_epoch).unwrap_or(began));
        standing.checked_at = Some(began);
        standing.differing = differing;
        standing.others = self.others(&claimant, reports, &listing);
        standing.latest_epoch = listing.claims.iter().map(|claim| claim.epoch).fold(claimant.epoch, Ord::max);
        let report = &mut standing.report;
        (report.access, report.problem) = self.describe(verdict, &standing.differing, reports);
        (report.epoch, report.store, report.has_claim) = (claimant.epoch, claimant.store, own.is_some());
        report.tokens.clone_from(&claimant.tokens);

        if verdict == Verdict::WrongStore {
            return Ok(Unreadable::NoStore);
        }
        if let Some(own) = own {
            self.tier.read_marker(&format!("{directory}/{own}")).await?;
            let is_obsolete = |claim: &&Claim| claimant.wrote(claim) && **claim != own;
            let obsolete =
                listing.claims.iter().filter(is_obsolete).map(|claim| format!("{directory}/{claim}"));
            let obsolete = Vec::from_iter(obsolete);
            let refusal = self.delete(obsolete).await?;
            self.may_delete = refusal.is_none();
            if let Some(refusal) = refusal.filter(|_| standing.report.problem.is_empty()) {
                standing.report.problem = format!("can not delete objects: {refusal}");
            }
            claimant.has_objects = claimant.has_objects || self.has_objects();
            self.save(&claimant)?;
        }
        if standing.differing.is_empty() {
            return Ok(Unreadable::None);
        }
        let present = self.tier.list_directories(&cluster).await?;
        Ok(Unreadable::AllBut(present.into_iter().map(|name| format!("{cluster}/{name}")).collect()))
    }

    /// This server's state, with what it has learned from its cluster and its operator.
    fn claimant(&mut self, reports: &BTreeMap<NodeId, Report>) -> Result<Claimant, Failed> {
        let uid = self.nodes.cluster_uid().unwrap_or_default();
        let directory_id = run_blocking(|| directory_id(&self.store_directory))?;
        if self.saved.is_none() {
            self.saved = run_blocking(|| self.storage.node_row(ROW))?.map(|row| {
                // Without its tokens the server can prove nothing, until the operator's word.
                let damaged =
                    Claimant { sharing: Some(Sharing::Relocated), uid: uid.clone(), ..Claimant::default() };
                serde_json::from_slice(&row).unwrap_or(damaged)
            });
        }
        let saved = self
            .saved
            .clone()
            .filter(|saved| generation::first_uid(&saved.uid) == generation::first_uid(&uid));
        self.renewed_at = self.renewed_at.filter(|_| saved.is_some());
        let mut claimant = saved.unwrap_or_else(|| Claimant {
            store: Rng::new().draw(),
            uid: uid.clone(),
            directory_id: directory_id.clone(),
            ..Claimant::default()
        });
        let adopted = *self.ownership.adoption.lock();
        let latest = reports.values().map(|report| report.epoch).chain(adopted).max();
        if let Some(epoch) = latest.filter(|epoch| *epoch > claimant.epoch) {
            claimant.enter(epoch, &uid, &directory_id);
            // The operator also accepts an empty store, but only the one that this server reaches.
            if adopted == Some(epoch) {
                (claimant.has_objects, self.renewed_at) = (false, None);
            }
            self.namesakes = None;
        }
        claimant.check_identity(&uid, &directory_id);
        self.save(&claimant)?;
        Ok(claimant)
    }

    fn save(&mut self, claimant: &Claimant) -> Result<(), Failed> {
        if self.saved.as_ref() != Some(claimant) {
            let row = serde_json::to_vec(claimant).expect("plain data encodes");
            run_blocking(|| self.storage.put_node_row(ROW, &row))?;
            self.saved = Some(claimant.clone());
        }
        Ok(())
    }

    async fn list(&self, directory: &str) -> Result<Listing, Failed> {
        let listed = self.tier.list_markers(directory).await?;
        let parsed = listed
            .iter()
            .filter_map(|marker| Some((Claim::parse(marker.name.rsplit('/').next()?)?, marker.modified)));
        let (claims, written) = parsed.unzip();
        Ok(Listing { claims, written })
    }

    fn judge(&mut self, claimant: &mut Claimant, listing: &Listing) -> Result<Verdict, Failed> {
        // Also before the first object. A claim in the wrong store would confirm the uploads that go there.
        if listing.claims.is_empty() && self.renewed_at.is_some() {
            return Ok(Verdict::WrongStore);
        }
        // A store that was copied before it ever had a claim. Unlike the claim of a replaced store, the copy's is renewed.
        let is_namesake = |claim: &&Claim| {
            claim.node == self.node && claim.store != claimant.store && claim.epoch == claimant.epoch
        };
        let namesakes: BTreeSet<u64> =
            listing.claims.iter().filter(is_namesake).map(|claim| claim.token).collect();
        if !namesakes.is_subset(self.namesakes.get_or_insert_with(|| namesakes.clone())) {
            claimant.sharing.get_or_insert(Sharing::Copied);
        }
        let verdict = claimant.judge(&listing.claims);
        self.save(claimant)?;
        Ok(verdict)
    }

    fn is_renewal_due(&self, claimant: &Claimant, listing: &Listing) -> bool {
        self.lacks_claim(claimant, listing)
            || self.ownership.has_uploaded.load(Ordering::Relaxed)
            || self.renewed_at.is_some_and(|at| at.elapsed() >= RENEWAL_INTERVAL)
    }

    /// Whether the object store lacks a current claim of this process.
    fn lacks_claim(&self, claimant: &Claimant, listing: &Listing) -> bool {
        self.renewed_at.is_none()
            || claimant.claim(self.node).is_none_or(|own| !listing.claims.contains(&own))
    }

    /// The token is saved before it is used, so that no crash makes the server take its own claim for a copy's.
    ///
    /// Claims that cannot be deleted would pile up. The same one is then written again, so that its age still shows an
    /// adopting cluster that this server is running.
    async fn renew(
        &mut self,
        claimant: &mut Claimant,
        directory: &str,
        listing: &Listing,
    ) -> Result<(), Failed> {
        self.ownership.has_uploaded.store(false, Ordering::Relaxed);
        let is_new = self.may_delete || self.lacks_claim(claimant, listing);
        if is_new {
            claimant.rotate(Rng::new().draw(), &listing.claims);
            self.save(claimant)?;
        }
        let claim = claimant.claim(self.node).expect("it has a claim, or has just got a token");
        match self.tier.put_marker(&format!("{directory}/{claim}")).await {
            // Some stores count an overwrite as a deletion.
            Err(levee_tier::Error::Refused(_)) if !is_new => {}
            put => put?,
        }
        self.renewed_at = Some(Instant::now());
        Ok(())
    }

    /// Returns the store's refusal, if any. That does not keep the server from using the store.
    async fn delete(&self, names: Vec<String>) -> Result<Option<levee_tier::Error>, Failed> {
        for name in names {
            match self.tier.delete_marker(&name).await {
                Err(refusal @ levee_tier::Error::Refused(_)) => return Ok(Some(refusal)),
                deleted => deleted?,
            }
        }
        Ok(None)
    }

    fn has_objects(&self) -> bool {
        self.replicas.all().iter().any(|replica| replica.has_tiered_messages())
    }

    /// The servers with a claim that neither this server nor a connected peer has written, the latest first.
    fn others(
        &self,
        claimant: &Claimant,
        reports: &BTreeMap<NodeId, Report>,
        listing: &Listing,
    ) -> Vec<OtherTierUser> {
        let is_known = |claim: &Claim| {
            let is_own = |peer: &Report| peer.store == claim.store && peer.tokens.contains(&claim.token);
            claimant.wrote(claim) || reports.values().any(is_own)
        };
        let mut idle: BTreeMap<NodeId, Duration> = BTreeMap::new();
        for (claim, age) in listing.with_ages().filter(|(claim, _)| !is_known(claim)) {
            idle.entry(claim.node).and_modify(|least| *least = age.min(*least)).or_insert(age);
        }
        let user = |(node, idle): (NodeId, Duration)| OtherTierUser {
            name: self.nodes.name(node),
            idle: Nanos(i64::try_from(idle.as_nanos()).unwrap_or(i64::MAX)),
        };
        let mut others: Vec<OtherTierUser> = idle.into_iter().map(user).collect();
        others.sort_by_key(|other| other.idle);
        others
    }

    fn describe(
        &self,
        verdict: Verdict,
        differing: &BTreeSet<NodeId>,
        reports: &BTreeMap<NodeId, Report>,
    ) -> (TierAccess, String) {
        let (access, problem) = match verdict {
            Verdict::Owner => (TierAccess::Owner, None),
            Verdict::Shared(why) => (
                TierAccess::Shared,
                Some(format!("{why}, so no object is deleted until `levee tier adopt` is run")),
            ),
            Verdict::Superseded => (TierAccess::Superseded, Some(SUPERSEDED.to_owned())),
            Verdict::WrongStore => (TierAccess::WrongStore, Some(WRONG_STORE.to_owned())),
        };
        let differences = differing.iter().map(|node| {
            let is_unset = reports.get(node).is_some_and(|peer| peer.access == TierAccess::NotConfigured);
            let how = if is_unset { "has no levee.tiering" } else { "uses another object store" };
            format!("server {} {how}", self.nodes.name(*node))
        });
        (access, problem.into_iter().chain(differences).collect::<Vec<_>>().join("; "))
    }

    /// Completes the standing with what depends on whether the check succeeded.
    fn conclude(&mut self, checked: Result<Unreadable, Failed>, standing: &mut Standing) -> Unreadable {
        let (now, report) = (Instant::now(), &mut standing.report);
        report.can_read = matches!(checked, Ok(Unreadable::None | Unreadable::AllBut(_)));
        report.checks += u64::from(report.can_read);
        self.reachable_since = report.can_read.then(|| self.reachable_since.unwrap_or(now));
        // After an outage, a copy that it has cut off too needs time to write its claim.
        let is_settled = self.reachable_since.is_some_and(|since| now - since >= 2 * self.interval);
        let before = standing.checked_at.and_then(|at| at.checked_sub(self.grace));
        standing.deletable_before =
            before.filter(|before| is_settled && self.owned_since.is_some_and(|since| since <= *before));
        checked.unwrap_or_else(|error| {
            report.problem = error.to_string();
            Unreadable::Outage
        })
    }

    /// Returns whether the peers should hear of it.
    fn publish(&self, standing: Standing) -> bool {
        let (report, differing) = (standing.report.clone(), standing.differing.len());
        let before = self.ownership.standing.send_replace(standing).report;
        let is_suspended = !matches!(report.access, TierAccess::Owner | TierAccess::Unknown);
        gauge!("levee_tier_deletions_suspended").set(f64::from(u8::from(is_suspended)));
        gauge!("levee_tier_differing_servers").set(differing as f64);
        let has_changed = before.summary() != report.summary();
        // The text of a failure changes from one attempt to the next.
        if before.problem != report.problem && (has_changed || report.can_read || before.problem.is_empty()) {
            if report.problem.is_empty() {
                tracing::info!("tiered storage: the object store is in order again");
            } else {
                tracing::warn!("tiered storage: {}", report.problem);
            }
        }
        has_changed
    }
}

const SUPERSEDED: &str = "another cluster has adopted this cluster's objects and may delete them, so nothing is uploaded or \
    deleted; see `levee tier status`";
const WRONG_STORE: &str = "the object store is not the one that this server used before, or was emptied, so nothing is \
    uploaded or deleted; correct levee.tiering, or accept the loss with `levee tier adopt`";

/// The peers that have no object store, or whose claim is not in this server's.
fn differing(reports: &BTreeMap<NodeId, Report>, listing: &Listing) -> BTreeSet<NodeId> {
    // A peer that has moved to another store leaves its last claim behind. So only the claim that it reports counts, or
    // one that it has written since.
    let is_current = |peer: &Report, (claim, age): (&Claim, Duration)| {
        let is_later = !peer.tokens.contains(&claim.token) && age < 2 * RENEWAL_INTERVAL;
        claim.store == peer.store && (peer.tokens.last() == Some(&claim.token) || is_later)
    };
    let differs = |peer: &Report| {
        matches!(peer.access, TierAccess::NotConfigured | TierAccess::WrongStore)
            || (peer.has_claim && !listing.with_ages().any(|claim| is_current(peer, claim)))
    };
    reports.iter().filter(|(_, peer)| differs(peer)).map(|(node, _)| *node).collect()
}

/// A rename keeps it, and a copy of the files does not. The device is left out, because its number changes across boots.
fn directory_id(directory: &Path) -> std::io::Result<String> {
    let metadata = std::fs::metadata(directory)?;
    let created = metadata.created().ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    Ok(format!("{}-{}", metadata.ino(), created.unwrap_or_default().as_nanos()))
}
