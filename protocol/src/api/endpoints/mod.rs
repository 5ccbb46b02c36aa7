//! The table of `$JS.API` endpoints: subject, scope, callers and response type.
//!
//! Routing, decoding, limits, metrics and who may call an endpoint are derived from the row.
//!
//! Some endpoints were released on the subject of another, their *carrier*. They have its row, so they are permitted, routed, retried
//! and audited like it. Only the [`codec`] knows how a body selects one.

pub mod codec;
mod system;

use serde::Serialize;

pub use self::system::Caller;
use crate::api::envelope;
use crate::api::error::ApiError;

/// The node that handles a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scope {
    /// The node that received it.
    Local,
    /// The leader of the meta group.
    Meta,
    /// The leader of the stream.
    Stream,
    /// The leader of the consumer, which is the leader of its stream.
    Consumer,
    /// Any node that holds the stream.
    Replica,
}

/// The body that a request must have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Body {
    /// JSON, or nothing.
    Json,
    /// Nothing; anything else is refused with 10038.
    Empty,
    /// Read by rules of its own and never refused for unknown fields.
    Special,
}

/// The tokens that follow an endpoint's fixed prefix in its subject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Shape {
    Nothing,
    Stream,
    StreamThenRest,
    StreamAndConsumer,
    StreamThenConsumerAndRest,
    Account,
    AccountAndStream,
    AccountThenRest,
}

macro_rules! endpoints {
    (
        own: $($(#[$doc:meta])* $name:ident $words:literal $shape:ident $scope:ident $body:ident $caller:ident $kind:literal $tail:literal;)*
        -- carried: $($(#[$carried_doc:meta])* $carried:ident $carrier:ident;)*
    ) => {
        /// One API endpoint.
        #[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
        pub enum Endpoint {
            $($(#[$doc])* $name,)*
            $($(#[$carried_doc])* $carried,)*
        }

        impl Endpoint {
            /// The endpoints that have a subject of their own.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
            #[cfg(test)]
            const CARRIED: &[Self] = &[$(Self::$carried,)*];

            /// The endpoint whose subject it has, which for most is itself.
            pub(super) const fn carrier(self) -> Self {
                match self {
                    $(Self::$name)|* => self,
                    $(Self::$carried => Self::$carrier,)*
                }
            }

            const fn row(self) -> Row {
                match self {
                    $(Self::$name => Row {
                        words: $words,
                        shape: Shape::$shape,
                        scope: Scope::$scope,
                        body: Body::$body,
                        caller: Caller::$caller,
                        kind: $kind,
                        tail: $tail,
                    },)*
                    $(Self::$carried)|* => self.carrier().row(),
                }
            }
        }
    };
}

struct Row {
    words: &'static str,
    shape: Shape,
    scope: Scope,
    body: Body,
    caller: Caller,
    kind: &'static str,
    tail: &'static str,
}

// Rows are tried in order, so per-message requests come first. The last column holds the extra fields of an
// error response.
endpoints! {
    own:
    /// Request messages from a pull consumer.
    ConsumerNext "CONSUMER.MSG.NEXT" StreamAndConsumer Consumer Special Anyone "" "";
    /// Read messages from any replica.
    DirectGet "DIRECT.GET" StreamThenRest Replica Special Anyone "" "";
    /// Read one message.
    MessageGet "STREAM.MSG.GET" Stream Stream Json Anyone "stream_msg_get_response" "";
    /// Delete one message.
    MessageDelete "STREAM.MSG.DELETE" Stream Stream Json Anyone "stream_msg_delete_response" "";
    /// Describe a consumer.
    ConsumerInfo "CONSUMER.INFO" StreamAndConsumer Consumer Empty Anyone "consumer_info_response" "";
    /// Create or update a consumer.
    ConsumerCreate "CONSUMER.CREATE" StreamThenConsumerAndRest Stream Json Anyone "consumer_create_response" "";
    /// Create or update a durable consumer, the old way.
    ConsumerDurableCreate "CONSUMER.DURABLE.CREATE" StreamAndConsumer Stream Json Anyone "consumer_create_response" "";
    /// Delete a consumer.
    ConsumerDelete "CONSUMER.DELETE" StreamAndConsumer Consumer Empty Anyone "consumer_delete_response" "";
    /// Names of consumers.
    ConsumerNames "CONSUMER.NAMES" Stream Stream Json Anyone "consumer_names_response" "\"total\":0,\"offset\":0,\"limit\":0,\"consumers\":[]";
    /// Descriptions of consumers.
    ConsumerList "CONSUMER.LIST" Stream Stream Json Anyone "consumer_list_response" "\"total\":0,\"offset\":0,\"limit\":0,\"consumers\":[]";
    /// Deliver nothing until a time.
    ConsumerPause "CONSUMER.PAUSE" StreamAndConsumer Consumer Json Anyone "consumer_pause_response" "\"paused\":false,\"pause_until\":\"0001-01-01T00:00:00Z\"";
    /// Reset a consumer's delivery state.
    ConsumerReset "CONSUMER.RESET" StreamAndConsumer Consumer Special Anyone "consumer_reset_response" "\"reset_seq\":0";
    /// Release the pinned client of a group.
    ConsumerUnpin "CONSUMER.UNPIN" StreamAndConsumer Consumer Special Anyone "consumer_unpin_response" "";
    /// Transfer a consumer's leadership.
    ConsumerStepDown "CONSUMER.LEADER.STEPDOWN" StreamAndConsumer Consumer Json Anyone "consumer_leader_stepdown_response" "";
    /// Remove a peer from a consumer.
    ConsumerPeerRemove "CONSUMER.PEER.REMOVE" StreamAndConsumer Consumer Json Anyone "consumer_remove_peer_response" "";
    /// Move a consumer off a peer.
    ConsumerPeerEvacuate "CONSUMER.PEER.EVACUATE" StreamAndConsumer Consumer Json Anyone "consumer_evacuate_peer_response" "";
    /// Describe a stream.
    StreamInfo "STREAM.INFO" Stream Stream Json Anyone "stream_info_response" "\"total\":0,\"offset\":0,\"limit\":0";
    /// Create a stream.
    StreamCreate "STREAM.CREATE" Stream Meta Json Anyone "stream_create_response" "";
    /// Change a stream.
    StreamUpdate "STREAM.UPDATE" Stream Meta Json Anyone "stream_update_response" "";
    /// Delete a stream.
    StreamDelete "STREAM.DELETE" Stream Meta Empty Anyone "stream_delete_response" "";
    /// Remove messages.
    StreamPurge "STREAM.PURGE" Stream Stream Json Anyone "stream_purge_response" "\"purged\":0";
    /// Names of streams.
    StreamNames "STREAM.NAMES" Nothing Meta Json Anyone "stream_names_response" "\"total\":0,\"offset\":0,\"limit\":0,\"streams\":null";
    /// Descriptions of streams.
    StreamList "STREAM.LIST" Nothing Meta Json Anyone "stream_list_response" "\"total\":0,\"offset\":0,\"limit\":0,\"streams\":[]";
    /// Back a stream up.
    StreamSnapshot "STREAM.SNAPSHOT" Stream Stream Json Anyone "stream_snapshot_response" "";
    /// Restore a stream.
    StreamRestore "STREAM.RESTORE" Stream Meta Json Anyone "stream_restore_response" "\"deliver_subject\":\"\"";
    /// Transfer a stream's leadership.
    StreamStepDown "STREAM.LEADER.STEPDOWN" Stream Stream Json Anyone "stream_leader_stepdown_response" "";
    /// Remove a peer from a stream.
    StreamPeerRemove "STREAM.PEER.REMOVE" Stream Meta Json Anyone "stream_remove_peer_response" "";
    /// Move a stream off a peer.
    StreamPeerEvacuate "STREAM.PEER.EVACUATE" Stream Meta Json Anyone "stream_evacuate_peer_response" "";
    /// Stop moving a stream.
    StreamCancelMove "STREAM.CANCEL_MOVE" Stream Meta Json Anyone "stream_cancel_move_response" "";
    /// Usage and limits of the account.
    AccountInfo "INFO" Nothing Meta Special Anyone "account_info_response" "";
    /// Transfer the meta group's leadership.
    MetaStepDown "META.LEADER.STEPDOWN" Nothing Meta Json System "meta_leader_stepdown_response" "";
    /// Continue without the nodes that are lost for good.
    MetaRescue "META.RESCUE" Nothing Local Json System "meta_rescue_response" "\"server\":\"\",\"server_id\":\"\"";
    /// Permanently remove a node.
    ServerRemove "SERVER.REMOVE" Nothing Meta Json System "meta_server_remove_response" "";
    /// Move everything off a node.
    ServerEvacuate "SERVER.EVACUATE" Nothing Meta Json System "meta_server_evacuate_response" "";
    /// Delete everything an account has.
    AccountPurge "ACCOUNT.PURGE" Account Meta Json System "account_purge_response" "";
    /// Move a stream of an account.
    AccountStreamMove "ACCOUNT.STREAM.MOVE" AccountAndStream Meta Json Owner "stream_update_response" "";
    /// Stop moving a stream of an account.
    AccountStreamCancelMove "ACCOUNT.STREAM.CANCEL_MOVE" AccountAndStream Meta Json Owner "stream_cancel_move_response" "";
    /// Versions and feature level. Local, because the meta leader may run a release without this endpoint.
    UpgradeStatus "LEVEE.UPGRADE.STATUS" Nothing Local Empty System "levee_upgrade_status_response" "";
    /// Raise the feature level to the newest.
    UpgradeFinalize "LEVEE.UPGRADE.FINALIZE" Nothing Meta Empty System "levee_upgrade_finalize_response" "";
    /// Plan replica moves that even out the servers.
    RebalancePlan "LEVEE.REBALANCE.PLAN" Nothing Meta Empty System "levee_rebalance_plan_response" "";
    /// Start one such move.
    RebalanceMove "LEVEE.REBALANCE.MOVE" Nothing Meta Json System "levee_rebalance_move_response" "";
    /// List the streams that are moving.
    RebalanceStatus "LEVEE.REBALANCE.STATUS" Nothing Meta Empty System "levee_rebalance_status_response" "";
    /// The largest lanes of a consumer, and why it waits.
    ConsumerLanes "LEVEE.LANES" StreamAndConsumer Consumer Empty Anyone "levee_lanes_response" "";
    /// The audit records of the account that the user may see. Local, because only that server knows the user's permissions.
    AccountAudit "LEVEE.AUDIT" Nothing Local Json Anyone "levee_audit_response" "";
    /// Those of one stream, which need not exist any more.
    StreamAudit "LEVEE.AUDIT" Stream Local Json Anyone "levee_audit_response" "";
    /// The audit records of all accounts.
    ClusterAudit "LEVEE.CLUSTER.AUDIT" Nothing Local Json System "levee_audit_response" "";
    /// List or remove the messages of which no replica has a good copy. Meta, because the stream may have stopped.
    SkipLost "LEVEE.SKIP" Stream Meta Json Anyone "levee_skip_response" "";
    /// What it takes to erase messages of an account's stream. Local, because the caller is in another account.
    ErasePlan "LEVEE.ERASE.PLAN" AccountAndStream Local Json System "levee_erase_plan_response" "";
    /// Remove messages, and have their bytes overwritten.
    EraseStart "LEVEE.ERASE.START" AccountAndStream Local Json System "levee_erase_start_response" "";
    /// How far the replicas have got with that. Another site asks in the stream's account.
    EraseStatus "LEVEE.ERASE.STATUS" AccountAndStream Local Json Owner "levee_erase_status_response" "";
    /// What a recovery from a lost quorum would do. Local, because there may be no meta leader.
    RecoverPlan "LEVEE.RECOVER.PLAN" Nothing Local Empty System "levee_recover_plan_response" "";
    /// Start that recovery.
    RecoverStart "LEVEE.RECOVER.START" Nothing Local Json System "levee_recover_status_response" "";
    /// Its progress.
    RecoverStatus "LEVEE.RECOVER.STATUS" Nothing Local Empty System "levee_recover_status_response" "";
    /// Start a scrub on the servers. Local, so that it works without a meta leader.
    ScrubStart "LEVEE.SCRUB.START" Nothing Local Json System "levee_scrub_response" "";
    /// Stop the running scrubs.
    ScrubStop "LEVEE.SCRUB.STOP" Nothing Local Empty System "levee_scrub_response" "";
    /// The servers' scrubs and the corruption that they know of.
    ScrubStatus "LEVEE.SCRUB.STATUS" Nothing Local Empty System "levee_scrub_response" "";
    /// The servers' access to the object store, and whether this cluster owns its objects.
    TierStatus "LEVEE.TIER.STATUS" Nothing Local Empty System "levee_tier_status_response" "";
    /// Make this cluster the owner of its objects, after a recovery or a copy.
    TierAdopt "LEVEE.TIER.ADOPT" Nothing Local Json System "levee_tier_status_response" "";
    /// Links, and the replication state of the account's streams.
    SiteStatus "LEVEE.SITE.STATUS" Nothing Meta Json Anyone "levee_site_status_response" "";
    /// Give a standby to every stream that another site creates.
    SiteProtect "LEVEE.SITE.PROTECT" Nothing Meta Json Anyone "levee_site_protect_response" "";
    /// Whether promotions and rejoins would work. Local, because the meta leader may run a release without this endpoint.
    SiteCheck "LEVEE.SITE.CHECK" Nothing Local Json Anyone "levee_site_check_response" "";
    /// The accounts, and the sites that each is linked with.
    SiteAccounts "LEVEE.SITE.ACCOUNTS" Nothing Local Json System "levee_site_accounts_response" "";
    /// Make a request of a site command in another account.
    SiteAccount "LEVEE.SITE.ACCOUNT" Account Local Special System "levee_site_account_response" "";
    /// Copy the event gateway's resources of standbys, and report their state.
    SiteResources "LEVEE.SITE.RESOURCES" Nothing Meta Json Anyone "levee_site_resources_response" "";
    /// Delete unused MQTT streams that keep those of another site from getting standbys.
    SiteMqtt "LEVEE.SITE.MQTT" Nothing Meta Json Anyone "levee_site_mqtt_response" "";
    /// The replication state of one stream.
    SiteInfo "LEVEE.SITE.INFO" Stream Stream Json Anyone "levee_site_info_response" "";
    /// Stop writes at an origin.
    SiteFence "LEVEE.SITE.FENCE" Stream Stream Json Anyone "levee_site_info_response" "";
    /// Let a fenced origin accept writes again.
    SiteReclaim "LEVEE.SITE.RECLAIM" Stream Stream Json Anyone "levee_site_info_response" "";
    /// Tell a standby which server leads its origin.
    SiteLeader "LEVEE.SITE.LEADER" Stream Stream Json Anyone "levee_site_info_response" "";
    /// Make a standby the origin.
    SitePromote "LEVEE.SITE.PROMOTE" Stream Meta Json Anyone "levee_site_promote_response" "";
    /// Make a former origin a standby.
    SiteRejoin "LEVEE.SITE.REJOIN" Stream Meta Json Anyone "levee_site_rejoin_response" "";
    /// Turn zero-loss mode on again after a rejoin.
    SiteSync "LEVEE.SITE.SYNC" Stream Meta Json Anyone "levee_site_sync_response" "";
    /// Align a standby's configuration with its origin's.
    SiteRefresh "LEVEE.SITE.REFRESH" Stream Meta Json Anyone "levee_site_refresh_response" "";
    /// Fill the target of a migration.
    SiteImport "LEVEE.SITE.IMPORT" Stream Stream Special Anyone "levee_site_import_response" "";
    /// The streams of the account, for a backup.
    BackupContents "LEVEE.BACKUP.CONTENTS" Nothing Meta Empty Anyone "levee_backup_contents_response" "";
    /// Read a page of a stream as of one commit.
    BackupRead "LEVEE.BACKUP.READ" Stream Stream Special Anyone "levee_backup_read_response" "";
    /// Replace a stream with the one that a restore has staged for it.
    BackupReplace "LEVEE.BACKUP.REPLACE" Stream Meta Json Anyone "levee_backup_replace_response" "";
    /// Add messages of a backup to a stream.
    BackupMerge "LEVEE.BACKUP.MERGE" Stream Stream Special Anyone "levee_backup_merge_response" "";
    /// The accounts that have something to back up.
    BackupAccounts "LEVEE.BACKUP.ACCOUNTS" Nothing Meta Empty System "levee_backup_accounts_response" "";
    /// Make a request of a backup or restore in another account.
    BackupAccount "LEVEE.BACKUP.ACCOUNT" AccountThenRest Local Special System "levee_backup_account_response" "";
    /// Read an account's gateway resources with their secrets.
    BackupResources "LEVEE.BACKUP.RESOURCES" Account Meta Json System "levee_backup_resources_response" "";
    /// Restore one of them.
    BackupPut "LEVEE.BACKUP.PUT" Account Meta Json System "levee_backup_put_response" "";
    /// Record that a backup begins or is complete.
    BackupReport "LEVEE.BACKUP.REPORT" Nothing Meta Json System "levee_backup_report_response" "";

    -- carried:
    /// Whether creates and updates would be accepted.
    DryRun SiteCheck;
    /// Return one settled message to a consumer.
    ConsumerReturn ConsumerReset;
    /// What such a return would respond.
    ConsumerReturnCheck ConsumerReset;
    /// A page of a stream's earlier terms, for a reader that may only use one consumer.
    ConsumerTerms ConsumerReset;
    /// Where the account's clients belong, and how many are in this site.
    ClientsStatus SiteStatus;
    /// Move the account's clients to another site.
    ClientsMove SitePromote;
    /// Have a stream leave a gap in its sequences when it is promoted.
    SiteGap SiteReclaim;
    /// Whether a standby's origin was deleted.
    SiteDeletion SiteInfo;
    /// The contents of a stream, for a comparison.
    SiteInventory SiteInfo;
    /// The terms in which a stream has assigned its sequences.
    SiteTerms SiteInfo;
    /// The latest erasures of a stream.
    Erasures SiteInfo;
    /// The messages around a sequence.
    SiteWitnesses SiteInfo;
    /// Check another site's copy of a stream against its lease.
    SiteLease SiteInfo;
    /// Set a protect rule and replace its exclusions.
    SitePolicy SiteProtect;
    /// Another site says whether it protects this one.
    SiteNotice SiteProtect;
    /// Set or remove the rule for the accounts that a link lists later.
    SiteLaterAccounts SiteAccounts;
    /// Delete a standby whose origin is gone.
    SitePrune StreamDelete;
    /// Update meta's record of a stream's name.
    SiteNameRecord SiteRefresh;
    /// Record that a standby's origin is gone, or is back.
    SiteOriginLoss SiteRefresh;
}

impl Endpoint {
    /// Parses a subject. `None` if it is not an API subject; such a request gets no response. The result is never a carried
    /// endpoint, which only [`Request::identify`] finds.
    ///
    /// `$JS.<domain>.API.` is understood besides `$JS.API.` when the server has that domain.
    #[must_use]
    pub fn parse<'a>(subject: &'a str, domain: Option<&str>) -> Option<Request<'a>> {
        Self::parse_call(strip_prefix(subject, domain)?)
    }

    /// Parses what follows the API's prefix in a subject.
    pub(crate) fn parse_call(call: &str) -> Option<Request<'_>> {
        for endpoint in Self::ALL {
            let row = endpoint.row();
            if let Some(rest) = call.strip_prefix(row.words) {
                let arguments = match rest.strip_prefix('.') {
                    Some(arguments) if !arguments.is_empty() => arguments,
                    None if rest.is_empty() => "",
                    Some(_) | None => continue,
                };
                if let Some(request) = row.shape.split(*endpoint, arguments) {
                    return Some(request);
                }
            }
        }
        None
    }

    /// The node that handles it.
    #[must_use]
    pub const fn scope(self) -> Scope {
        self.row().scope
    }

    /// The body that it requires.
    #[must_use]
    pub const fn body(self) -> Body {
        self.row().body
    }

    /// The clients that may use it.
    #[must_use]
    pub const fn caller(self) -> Caller {
        self.row().caller
    }

    /// Whether it requires a cluster; a standalone server rejects it with 10010.
    #[must_use]
    pub const fn needs_cluster(self) -> bool {
        matches!(
            self.carrier(),
            Self::StreamStepDown
                | Self::ConsumerStepDown
                | Self::MetaStepDown
                | Self::StreamPeerRemove
                | Self::StreamPeerEvacuate
                | Self::ConsumerPeerRemove
                | Self::ConsumerPeerEvacuate
                | Self::StreamCancelMove
                | Self::ServerRemove
                | Self::ServerEvacuate
                | Self::AccountStreamMove
                | Self::AccountStreamCancelMove
                | Self::RebalancePlan
                | Self::RebalanceMove
                | Self::RebalanceStatus
                | Self::MetaRescue
                | Self::RecoverPlan
                | Self::RecoverStart
                | Self::RecoverStatus
        )
    }

    /// Type of the response without `io.nats.jetstream.api.v1.`; empty for calls that are answered with
    /// messages.
    #[must_use]
    pub const fn response_type(self) -> &'static str {
        self.row().kind
    }

    /// The fixed tokens of its subject, for logs and metrics.
    #[must_use]
    pub const fn words(self) -> &'static str {
        self.row().words
    }

    /// A successful response: the type, then the fields of `body`.
    #[must_use]
    pub fn success(self, body: &impl Serialize) -> Vec<u8> {
        envelope::success(self.row().kind, body)
    }

    /// An error response.
    #[must_use]
    pub fn failure(self, error: &ApiError) -> Vec<u8> {
        envelope::failure(self.row().kind, error, self.row().tail)
    }
}

/// A parsed request subject. Parts that the subject does not name are empty.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Request<'a> {
    /// The endpoint.
    pub endpoint: Endpoint,
    /// The stream it names.
    pub stream: &'a str,
    /// The consumer it names.
    pub consumer: &'a str,
    /// The remaining tokens: the filter of a consumer to create, the subject of a direct get, or an enclosed request.
    pub rest: &'a str,
    /// The account it names.
    pub account: &'a str,
}

impl Shape {
    fn split<'a>(self, endpoint: Endpoint, arguments: &'a str) -> Option<Request<'a>> {
        let none = Request { endpoint, stream: "", consumer: "", rest: "", account: "" };
        let (first, after_first) = first_token(arguments);
        let (second, after_second) = first_token(after_first);
        match self {
            Self::Nothing => arguments.is_empty().then_some(none),
            Self::Stream => {
                (!first.is_empty() && after_first.is_empty()).then_some(Request { stream: first, ..none })
            }
            Self::StreamThenRest => {
                (!first.is_empty()).then_some(Request { stream: first, rest: after_first, ..none })
            }
            Self::StreamAndConsumer => (!second.is_empty() && after_second.is_empty()).then_some(Request {
                stream: first,
                consumer: second,
                ..none
            }),
            Self::StreamThenConsumerAndRest => (!first.is_empty()).then_some(Request {
                stream: first,
                consumer: second,
                rest: after_second,
                ..none
            }),
            Self::Account => {
                (!first.is_empty() && after_first.is_empty()).then_some(Request { account: first, ..none })
            }
            Self::AccountThenRest => {
                (!after_first.is_empty()).then_some(Request { account: first, rest: after_first, ..none })
            }
            Self::AccountAndStream => (!second.is_empty() && after_second.is_empty()).then_some(Request {
                account: first,
                stream: second,
                ..none
            }),
        }
    }
}

fn first_token(text: &str) -> (&str, &str) {
    text.split_once('.').unwrap_or((text, ""))
}

fn strip_prefix<'a>(subject: &'a str, domain: Option<&str>) -> Option<&'a str> {
    let rest = subject.strip_prefix("$JS.")?;
    if let Some(call) = rest.strip_prefix("API.") {
        return Some(call);
    }
    rest.strip_prefix(domain?)?.strip_prefix(".API.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(subject: &str, expected: Option<(Endpoint, &str, &str, &str)>) {
        let found = Endpoint::parse(subject, Some("hub"))
            .map(|request| (request.endpoint, request.stream, request.consumer, request.rest));
        assert_eq!(found, expected, "{subject}");
    }

    #[test]
    fn subjects_are_parsed_by_their_rows() {
        check("$JS.API.INFO", Some((Endpoint::AccountInfo, "", "", "")));
        check("$JS.hub.API.INFO", Some((Endpoint::AccountInfo, "", "", "")));
        check("$JS.API.STREAM.CREATE.S", Some((Endpoint::StreamCreate, "S", "", "")));
        check("$JS.API.STREAM.MSG.GET.S", Some((Endpoint::MessageGet, "S", "", "")));
        check("$JS.API.CONSUMER.MSG.NEXT.S.C", Some((Endpoint::ConsumerNext, "S", "C", "")));
        check("$JS.API.CONSUMER.CREATE.S", Some((Endpoint::ConsumerCreate, "S", "", "")));
        check("$JS.API.CONSUMER.CREATE.S.C", Some((Endpoint::ConsumerCreate, "S", "C", "")));
        check("$JS.API.CONSUMER.CREATE.S.C.a.*.>", Some((Endpoint::ConsumerCreate, "S", "C", "a.*.>")));
        check("$JS.API.CONSUMER.DURABLE.CREATE.S.C", Some((Endpoint::ConsumerDurableCreate, "S", "C", "")));
        check("$JS.API.DIRECT.GET.KV_b", Some((Endpoint::DirectGet, "KV_b", "", "")));
        check("$JS.API.DIRECT.GET.KV_b.$KV.b.k", Some((Endpoint::DirectGet, "KV_b", "", "$KV.b.k")));
        check("$JS.API.STREAM.NAMES", Some((Endpoint::StreamNames, "", "", "")));
    }

    #[test]
    fn unknown_subjects_match_no_endpoint() {
        for subject in [
            "$JS.API",
            "$JS.API.",
            "$JS.API.NOPE",
            "$JS.API.INFO.x",
            "$JS.API.INFOX",
            "$JS.API.STREAM.INFO",
            "$JS.API.STREAM.INFO.",
            "$JS.API.STREAM.INFO.a.b",
            "$JS.API.CONSUMER.INFO.S",
            "$JS.API.CONSUMER.MSG.NEXT.S.C.x",
            "$JS.leaf.API.INFO",
            "orders",
        ] {
            check(subject, None);
        }
    }

    #[test]
    fn every_row_is_reached_by_its_own_subject() {
        for endpoint in Endpoint::ALL {
            let arguments = match endpoint.row().shape {
                Shape::Nothing => "",
                Shape::Stream | Shape::StreamThenRest | Shape::StreamThenConsumerAndRest | Shape::Account => {
                    ".S"
                }
                Shape::StreamAndConsumer | Shape::AccountAndStream | Shape::AccountThenRest => ".S.C",
            };
            let subject = format!("$JS.API.{}{arguments}", endpoint.words());
            assert_eq!(Endpoint::parse(&subject, None).map(|request| request.endpoint), Some(*endpoint));
        }
    }

    #[test]
    fn errors_carry_the_mandatory_response_fields() {
        let text = String::from_utf8(Endpoint::StreamInfo.failure(&ApiError::stream_not_found())).unwrap();

        assert_eq!(
            text,
            r#"{"type":"io.nats.jetstream.api.v1.stream_info_response","error":{"code":404,"err_code":10059,"description":"stream not found"},"total":0,"offset":0,"limit":0}"#
        );
    }
}
