//! The legacy table of endpoints, and the released methods that name it (broker/design/structure.md).

use serde::Serialize;

use super::{Body, Caller, Scope};
use crate::api::call::Target;
use crate::api::{ApiError, ConsumerCreateRequest, endpoints};
use crate::ids::ConsumerName;

macro_rules! legacy {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// One API endpoint.
        #[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
        pub enum Endpoint {
            $($(#[$doc])* $name,)*
        }

        impl Endpoint {
            /// All endpoints.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The same endpoint in the table that Levee uses.
            #[doc(hidden)]
            #[must_use]
            pub const fn current(self) -> endpoints::Endpoint {
                match self {
                    $(Self::$name => endpoints::Endpoint::$name,)*
                }
            }

            /// `None` if the endpoint's subject is of a later release.
            const fn of(endpoint: endpoints::Endpoint) -> Option<Self> {
                match endpoint.carrier() {
                    $(endpoints::Endpoint::$name => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

legacy! {
    /// Request messages from a pull consumer.
    ConsumerNext,
    /// Read messages from any replica.
    DirectGet,
    /// Read one message.
    MessageGet,
    /// Delete one message.
    MessageDelete,
    /// Describe a consumer.
    ConsumerInfo,
    /// Create or update a consumer.
    ConsumerCreate,
    /// Create or update a durable consumer, the old way.
    ConsumerDurableCreate,
    /// Delete a consumer.
    ConsumerDelete,
    /// Names of consumers.
    ConsumerNames,
    /// Descriptions of consumers.
    ConsumerList,
    /// Deliver nothing until a time.
    ConsumerPause,
    /// Reset a consumer's delivery state.
    ConsumerReset,
    /// Release the pinned client of a group.
    ConsumerUnpin,
    /// Transfer a consumer's leadership.
    ConsumerStepDown,
    /// Remove a peer from a consumer.
    ConsumerPeerRemove,
    /// Move a consumer off a peer.
    ConsumerPeerEvacuate,
    /// Describe a stream.
    StreamInfo,
    /// Create a stream.
    StreamCreate,
    /// Change a stream.
    StreamUpdate,
    /// Delete a stream.
    StreamDelete,
    /// Remove messages.
    StreamPurge,
    /// Names of streams.
    StreamNames,
    /// Descriptions of streams.
    StreamList,
    /// Back a stream up.
    StreamSnapshot,
    /// Restore a stream.
    StreamRestore,
    /// Transfer a stream's leadership.
    StreamStepDown,
    /// Remove a peer from a stream.
    StreamPeerRemove,
    /// Move a stream off a peer.
    StreamPeerEvacuate,
    /// Stop moving a stream.
    StreamCancelMove,
    /// Usage and limits of the account.
    AccountInfo,
    /// Transfer the meta group's leadership.
    MetaStepDown,
    /// Continue without the nodes that are lost for good.
    MetaRescue,
    /// Permanently remove a node.
    ServerRemove,
    /// Move everything off a node.
    ServerEvacuate,
    /// Delete everything an account has.
    AccountPurge,
    /// Move a stream of an account.
    AccountStreamMove,
    /// Stop moving a stream of an account.
    AccountStreamCancelMove,
    /// Versions and feature level. Local, because the meta leader may run a release without this endpoint.
    UpgradeStatus,
    /// Raise the feature level to the newest.
    UpgradeFinalize,
    /// Plan replica moves that even out the servers.
    RebalancePlan,
    /// Start one such move.
    RebalanceMove,
    /// List the streams that are moving.
    RebalanceStatus,
    /// List or remove the messages of which no replica has a good copy. Meta, because the stream may have stopped.
    SkipLost,
    /// What a recovery from a lost quorum would do. Local, because there may be no meta leader.
    RecoverPlan,
    /// Start that recovery.
    RecoverStart,
    /// Its progress.
    RecoverStatus,
    /// Start a scrub on the servers. Local, so that it works without a meta leader.
    ScrubStart,
    /// Stop the running scrubs.
    ScrubStop,
    /// The servers' scrubs and the corruption that they know of.
    ScrubStatus,
    /// The servers' access to the object store, and whether this cluster owns its objects.
    TierStatus,
    /// Make this cluster the owner of its objects, after a recovery or a copy.
    TierAdopt,
    /// Links, and the replication state of the account's streams.
    SiteStatus,
    /// Give a standby to every stream that another site creates.
    SiteProtect,
    /// Whether promotions and rejoins would work. Local, because the meta leader may run a release without this endpoint.
    SiteCheck,
    /// The accounts, and the sites that each is linked with.
    SiteAccounts,
    /// Make a request of a site command in another account.
    SiteAccount,
    /// Copy the event gateway's resources of standbys, and report their state.
    SiteResources,
    /// Delete unused MQTT streams that keep those of another site from getting standbys.
    SiteMqtt,
    /// The replication state of one stream.
    SiteInfo,
    /// Stop writes at an origin.
    SiteFence,
    /// Let a fenced origin accept writes again.
    SiteReclaim,
    /// Tell a standby which server leads its origin.
    SiteLeader,
    /// Make a standby the origin.
    SitePromote,
    /// Make a former origin a standby.
    SiteRejoin,
    /// Align a standby's configuration with its origin's.
    SiteRefresh,
    /// Fill the target of a migration.
    SiteImport,
    /// The streams of the account, for a backup.
    BackupContents,
    /// Read a page of a stream as of one commit.
    BackupRead,
    /// Replace a stream with the one that a restore has staged for it.
    BackupReplace,
    /// The accounts that have something to back up.
    BackupAccounts,
    /// Make a request of a backup or restore in another account.
    BackupAccount,
    /// Read an account's gateway resources with their secrets.
    BackupResources,
    /// Restore one of them.
    BackupPut,
    /// Record that a backup begins or is complete.
    BackupReport,
}

impl Endpoint {
    /// Parses a subject. `None` if it is not the subject of one of these endpoints.
    ///
    /// `$JS.<domain>.API.` is understood besides `$JS.API.` when the server has that domain.
    #[must_use]
    pub fn parse<'a>(subject: &'a str, domain: Option<&str>) -> Option<Request<'a>> {
        let endpoints::Request { endpoint, stream, consumer, rest, account } =
            endpoints::Endpoint::parse(subject, domain)?;
        Some(Request { endpoint: Self::of(endpoint)?, stream, consumer, rest, account })
    }

    /// The node that handles it.
    #[must_use]
    pub const fn scope(self) -> Scope {
        self.current().scope()
    }

    /// The body that it requires.
    #[must_use]
    pub const fn body(self) -> Body {
        self.current().body()
    }

    /// The accounts that may use it.
    #[must_use]
    pub const fn caller(self) -> Caller {
        self.current().caller()
    }

    /// Whether it requires a cluster; a standalone server rejects it with 10010.
    #[must_use]
    pub const fn needs_cluster(self) -> bool {
        self.current().needs_cluster()
    }

    /// Type of the response without `io.nats.jetstream.api.v1.`; empty for calls that are answered with
    /// messages.
    #[must_use]
    pub const fn response_type(self) -> &'static str {
        self.current().response_type()
    }

    /// The fixed tokens of its subject, for logs and metrics.
    #[must_use]
    pub const fn words(self) -> &'static str {
        self.current().words()
    }

    /// A successful response: the type, then the fields of `body`.
    #[must_use]
    pub fn success(self, body: &impl Serialize) -> Vec<u8> {
        self.current().success(body)
    }

    /// An error response.
    #[must_use]
    pub fn failure(self, error: &ApiError) -> Vec<u8> {
        self.current().failure(error)
    }

    /// This endpoint with the names that follow it in a subject: a stream, a consumer and a filter, or an account and a
    /// stream. The caller has checked that each name is a valid part of a subject.
    #[must_use]
    pub fn target(self, arguments: &[&str]) -> Target {
        self.current().target(arguments)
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

impl<'a> Request<'a> {
    /// The same request in the table that Levee uses.
    #[doc(hidden)]
    #[must_use]
    pub const fn current(self) -> endpoints::Request<'a> {
        let Self { endpoint, stream, consumer, rest, account } = self;
        endpoints::Request { endpoint: endpoint.current(), stream, consumer, rest, account }
    }
}

impl Target {
    /// The endpoint.
    #[must_use]
    pub const fn endpoint(&self) -> Endpoint {
        Endpoint::of(self.endpoint).expect("only hidden calls have the subjects of later releases")
    }
}

impl ConsumerCreateRequest {
    /// Makes the request agree with the subject it came on, and checks the name. `None`: a name must be
    /// generated.
    pub fn bind(&mut self, subject: &Request<'_>) -> Result<Option<ConsumerName>, ApiError> {
        self.bind_to(&subject.current())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_legacy_endpoint_is_found_by_its_target_and_its_subject() {
        for endpoint in Endpoint::ALL {
            let targets = [&[][..], &["S"], &["S", "C"]].map(|arguments| endpoint.target(arguments));
            let subjects = targets.each_ref().map(Target::subject);

            let parsed = subjects.iter().find_map(|subject| Endpoint::parse(subject, None));

            assert_eq!(parsed.map(|request| request.endpoint), Some(*endpoint));
            assert_eq!(targets[0].endpoint(), *endpoint);
        }
    }
}
