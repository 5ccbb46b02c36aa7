//! The calls that only Levee has.

use super::{Call, carried, carried_command, command, json, typed};
use crate::api::audit::{AuditPage, AuditRequest};
use crate::api::dry_run::{DryRun, DryRunOutcome};
use crate::api::endpoints::{Endpoint, codec};
use crate::api::erasure::{self, ErasureList, Selection};
use crate::api::rebalance::{RebalancePlan, RebalanceStatus, ReplicaMove};
use crate::api::recovery::{RecoveryPlan, RecoveryRequest, RecoveryStatus};
use crate::api::scrub::{ScrubRequest, ScrubStatus};
use crate::api::site::clients::{ClientsQuery, ClientsStatus, Detail, MoveRequest, Moved};
use crate::api::site::gap::GapRequest;
use crate::api::site::inventory::{Inventory, InventoryRequest};
use crate::api::site::outlook::Outlook;
use crate::api::site::protection::{
    Deletion, DeletionRequest, LaterAccountsRequest, NameRecordRequest, Notice, OriginLossRequest, Policy,
    PruneRequest, StatusPage,
};
use crate::api::site::rejoin::SyncRequest;
use crate::api::site::resources::{MqttReplaced, ReplaceMqttRequest, ResourcePage, ResourcesRequest};
use crate::api::site::terms::{TermReport, TermRequest};
use crate::api::site::witnesses::{LeaseReport, LeaseRequest, WitnessRequest, Witnesses};
use crate::api::site::{
    AccountList, CheckRequest, Checked, FenceRequest, ImportResponse, InfoRequest, PromoteRequest, Promoted,
    RejoinRequest, Rejoined, Replication, SiteStatus, StatusRequest,
};
use crate::api::skip::{SkipRequest, SkipResponse};
use crate::api::tiering::{TierAdoptRequest, TierStatus};
use crate::api::upgrade::{UpgradeFinalized, UpgradeStatus};

/// A page of the account's audit records.
#[must_use]
pub fn audit(request: &AuditRequest) -> Call<AuditPage> {
    match &request.stream {
        Some(stream) => typed(Endpoint::StreamAudit, &[stream], json(request)),
        None => typed(Endpoint::AccountAudit, &[], json(request)),
    }
}

/// A page of the audit records of all accounts.
#[must_use]
pub fn cluster_audit(request: &AuditRequest) -> Call<AuditPage> {
    typed(Endpoint::ClusterAudit, &[], json(request))
}

/// The servers' versions and the cluster's feature level.
#[must_use]
pub fn upgrade_status() -> Call<UpgradeStatus> {
    typed(Endpoint::UpgradeStatus, &[], Vec::new())
}

/// Raises the feature level to the newest.
#[must_use]
pub fn upgrade_finalize() -> Call<UpgradeFinalized> {
    typed(Endpoint::UpgradeFinalize, &[], Vec::new())
}

/// The replica moves that would even out the servers.
#[must_use]
pub fn rebalance_plan() -> Call<RebalancePlan> {
    typed(Endpoint::RebalancePlan, &[], Vec::new())
}

/// Starts one move of a plan.
#[must_use]
pub fn rebalance_move(request: &ReplicaMove) -> Call<()> {
    command(Endpoint::RebalanceMove.target(&[]), json(request))
}

/// The streams that are moving.
#[must_use]
pub fn rebalance_status() -> Call<RebalanceStatus> {
    typed(Endpoint::RebalanceStatus, &[], Vec::new())
}

/// Lists or removes the messages of which no replica has a good copy.
#[must_use]
pub fn skip_lost(stream: &str, request: &SkipRequest) -> Call<SkipResponse> {
    typed(Endpoint::SkipLost, &[stream], json(request))
}

/// What it takes to erase messages of a stream or a partitioned stream.
#[must_use]
pub fn erase_plan(account: &str, stream: &str, request: &erasure::PlanRequest) -> Call<erasure::Plan> {
    typed(Endpoint::ErasePlan, &[account, stream], json(request))
}

/// Starts one step of that plan.
#[must_use]
pub fn erase_start(account: &str, stream: &str, selection: &Selection) -> Call<erasure::Started> {
    typed(Endpoint::EraseStart, &[account, stream], json(selection))
}

/// How far an erasure has got.
#[must_use]
pub fn erase_status(account: &str, stream: &str, request: &erasure::StatusRequest) -> Call<erasure::Status> {
    typed(Endpoint::EraseStatus, &[account, stream], json(request))
}

/// The latest erasures of a stream or a partition. An earlier release lists none.
#[must_use]
pub fn erasures(stream: &str) -> Call<ErasureList> {
    carried(&[stream], &erasure::ListRequest)
}

/// What a recovery from a lost quorum would do.
#[must_use]
pub fn recover_plan() -> Call<RecoveryPlan> {
    typed(Endpoint::RecoverPlan, &[], Vec::new())
}

/// Starts a recovery.
#[must_use]
pub fn recover_start(request: &RecoveryRequest) -> Call<RecoveryStatus> {
    typed(Endpoint::RecoverStart, &[], json(request))
}

/// The progress of a recovery.
#[must_use]
pub fn recover_status() -> Call<RecoveryStatus> {
    typed(Endpoint::RecoverStatus, &[], Vec::new())
}

/// The servers' access to the object store.
#[must_use]
pub fn tier_status() -> Call<TierStatus> {
    typed(Endpoint::TierStatus, &[], Vec::new())
}

/// Makes the cluster the only owner of its tiered objects.
#[must_use]
pub fn tier_adopt(request: &TierAdoptRequest) -> Call<TierStatus> {
    typed(Endpoint::TierAdopt, &[], json(request))
}

/// Starts a scrub.
#[must_use]
pub fn scrub_start(request: &ScrubRequest) -> Call<ScrubStatus> {
    typed(Endpoint::ScrubStart, &[], json(request))
}

/// Stops the running scrubs.
#[must_use]
pub fn scrub_stop() -> Call<ScrubStatus> {
    typed(Endpoint::ScrubStop, &[], Vec::new())
}

/// The servers' scrubs and the corruption that they know of.
#[must_use]
pub fn scrub_status() -> Call<ScrubStatus> {
    typed(Endpoint::ScrubStatus, &[], Vec::new())
}

/// The site's links, and a page of the replication state of the account's streams.
#[must_use]
pub fn site_status(request: &StatusRequest) -> Call<SiteStatus> {
    typed(Endpoint::SiteStatus, &[], json(request))
}

/// Like [`site_status`], with how the account is protected.
#[must_use]
pub fn site_status_page(request: &StatusRequest) -> Call<StatusPage> {
    typed(Endpoint::SiteStatus, &[], json(request))
}

/// Gives a standby to every stream that another site creates, and replaces the rule's exclusions.
#[must_use]
pub fn site_policy(policy: &Policy) -> Call<()> {
    carried_command(&[], policy)
}

/// Tells another site whether this one protects the account.
#[must_use]
pub fn site_notice(notice: &Notice) -> Call<()> {
    carried_command(&[], notice)
}

/// Sets or removes the rule for the accounts that a link lists later.
#[must_use]
pub fn site_later_accounts(later_accounts: Policy) -> Call<()> {
    carried_command(&[], &LaterAccountsRequest { later_accounts })
}

/// Deletes a standby if `site` no longer has its origin.
#[must_use]
pub fn site_prune(stream: &str, site: &str) -> Call<()> {
    carried_command(&[stream], &PruneRequest { orphan_of: site.to_owned() })
}

/// Whether promotions and rejoins would work.
#[must_use]
pub fn site_check(request: &CheckRequest) -> Call<Checked> {
    typed(Endpoint::SiteCheck, &[], json(request))
}

/// The same request, with all of its response.
#[must_use]
pub fn site_outlook(request: &CheckRequest) -> Call<Outlook> {
    typed(Endpoint::SiteCheck, &[], json(request))
}

/// Whether creates and updates would be accepted.
#[must_use]
pub fn dry_run(request: &DryRun) -> Call<DryRunOutcome> {
    carried(&[], request)
}

/// A page of the accounts, and the sites that each is linked with.
#[must_use]
pub fn site_accounts(request: &StatusRequest) -> Call<AccountList> {
    typed(Endpoint::SiteAccounts, &[], json(request))
}

/// Copies the event gateway's resources of another site, and reports their state.
#[must_use]
pub fn site_resources(request: &ResourcesRequest) -> Call<ResourcePage> {
    typed(Endpoint::SiteResources, &[], json(request))
}

/// Deletes unused MQTT streams that keep those of another site from getting standbys.
#[must_use]
pub fn site_mqtt(request: &ReplaceMqttRequest) -> Call<MqttReplaced> {
    typed(Endpoint::SiteMqtt, &[], json(request))
}

/// The replication state of one stream.
#[must_use]
pub fn site_info(stream: &str, request: &InfoRequest) -> Call<Replication> {
    let body = if *request == InfoRequest::default() { Vec::new() } else { json(request) };
    typed(Endpoint::SiteInfo, &[stream], body)
}

/// The contents of a stream, in the ranges of an earlier inventory if one is given.
#[must_use]
pub fn site_inventory(stream: &str, like: Option<&Inventory>) -> Call<Inventory> {
    let ends = like.iter().flat_map(|like| &like.ranges).map(|range| range.last).collect();
    carried(&[stream], &InventoryRequest { ends, after_seq: like.map_or(0, |like| like.last_seq) })
}

/// The terms in which a stream has assigned its sequences.
#[must_use]
pub fn site_terms(stream: &str) -> Call<TermReport> {
    carried(&[stream], &TermRequest)
}

/// The live messages of a stream around a sequence.
#[must_use]
pub fn site_witnesses(stream: &str, seq: u64) -> Call<Witnesses> {
    carried(&[stream], &WitnessRequest { witnesses_around: seq })
}

/// Has a stream check another site's copy against its lease.
#[must_use]
pub fn site_lease(stream: &str, request: &LeaseRequest) -> Call<LeaseReport> {
    carried(&[stream], request)
}

/// Whether a standby's origin was deleted.
#[must_use]
pub fn site_deletion(standby: &str) -> Call<Deletion> {
    carried(&[standby], &DeletionRequest)
}

/// Where the account's clients belong, and how many are in this site.
#[must_use]
pub fn site_clients(detail: Detail) -> Call<ClientsStatus> {
    carried(&[], &ClientsQuery { clients: detail })
}

/// Moves the account's clients.
#[must_use]
pub fn site_move_clients(request: &MoveRequest) -> Call<Moved> {
    carried(&[codec::CLIENTS], request)
}

/// Stops writes at an origin.
#[must_use]
pub fn site_fence(stream: &str, request: &FenceRequest) -> Call<Replication> {
    typed(Endpoint::SiteFence, &[stream], json(request))
}

/// Makes a standby the origin.
#[must_use]
pub fn site_promote(stream: &str, request: &PromoteRequest) -> Call<Promoted> {
    typed(Endpoint::SitePromote, &[stream], json(request))
}

/// Like [`site_promote`], and skips the sequences that the former origin may have used. Feature level 6.
#[must_use]
pub fn site_promote_with_gap(stream: &str, request: &PromoteRequest) -> Call<Promoted> {
    typed(Endpoint::SitePromote, &[stream], codec::encode_promotion_with_gap(request))
}

/// Has a stream leave a gap in its sequences at its next promotion.
#[must_use]
pub fn site_gap(stream: &str) -> Call<()> {
    carried_command(&[stream], &GapRequest)
}

/// Makes a former origin a standby.
#[must_use]
pub fn site_rejoin(stream: &str, request: &RejoinRequest) -> Call<Rejoined> {
    typed(Endpoint::SiteRejoin, &[stream], json(request))
}

/// Turns zero-loss mode on for a whole stream. Feature level 7.
#[must_use]
pub fn site_sync(stream: &str, request: &SyncRequest) -> Call<()> {
    command(Endpoint::SiteSync.target(&[stream]), json(request))
}

/// Updates meta's record of a stream's name.
#[must_use]
pub fn site_name_record(stream: &str) -> Call<()> {
    carried_command(&[stream], &NameRecordRequest)
}

/// Records that a standby's origin is gone, or is back.
#[must_use]
pub fn site_origin_loss(standby: &str, request: &OriginLossRequest) -> Call<()> {
    carried_command(&[standby], request)
}

/// Sends a part of an encoded update to the target of a migration.
#[must_use]
pub fn site_import(stream: &str, part: Vec<u8>) -> Call<ImportResponse> {
    typed(Endpoint::SiteImport, &[stream], part)
}
