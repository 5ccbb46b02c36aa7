//! Streams, consumers and their API, at their released paths. The functions here take the whole [`JetStream`], and pass on the
//! part of it that the crates in `broker/jetstream` need.

pub use levee_copies::{replication, tiering};
pub use levee_jetstream::*;
pub use levee_meta::{Identity, directory, nodes, server};
pub use levee_replica::consumer;
pub use levee_replica::stream::{forwarder, replicas};
pub use levee_upkeep::{balance, membership, rebuild, reconcile, recovery, scrub};

/// Defines functions that take a `&JetStream` first, and call the function of the same name in `$module` with one of its fields.
macro_rules! with_part {
    ($module:ident, $field:ident: $(
        fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;
    )*) => {$(
        #[doc = concat!("Calls [`", stringify!($module), "::", stringify!($name), "`].")]
        pub fn $name(jetstream: &levee_jetstream::JetStream, $($argument: $type),*) $(-> $result)? {
            $module::$name(&jetstream.$field, $($argument),*)
        }
    )*};
    ($module:ident, $field:ident: $(
        async fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;
    )*) => {$(
        #[doc = concat!("Calls [`", stringify!($module), "::", stringify!($name), "`].")]
        pub async fn $name(jetstream: &levee_jetstream::JetStream, $($argument: $type),*) $(-> $result)? {
            $module::$name(&jetstream.$field, $($argument),*).await
        }
    )*};
}

pub mod advisory {
    //! Advisories on `$JS.EVENT`.

    use levee_broker_core::consumer::Advisory as Advice;
    use levee_meta::advisory;
    pub use levee_meta::advisory::*;
    use levee_protocol::api::advisory::{Abandoned, Action, Advisory, ClientInfo};
    use levee_protocol::api::recovery::Rescued;
    use levee_protocol::command::meta::NodeRegistration;
    use levee_protocol::ids::{AccountName, ConsumerName};
    use levee_raft::Group;
    use levee_replica::stream::{Replica, announce};
    use levee_router::RouteBatch;

    with_part! { advisory, server:
        fn api_audit(account: &AccountName, client: &ClientInfo, subject: &[u8], exchange: (&[u8], &[u8]));
        fn api_limit_reached(dropped: u64);
        fn batch_abandoned(account: &AccountName, stream: &str, batch: &str, reason: Abandoned);
        fn consumer(
            route: &mut RouteBatch, account: &AccountName, stream: &str, name: &ConsumerName, advice: &Advice
        );
        fn consumer_action(account: &AccountName, stream: &str, consumer: &str, action: Action);
        fn meta_leadership(group: &Group);
        fn meta_rescue(rescued: &Rescued);
        fn out_of_storage();
        fn publish_one(account: &AccountName, event: &Advisory);
        fn server_removed(node: &NodeRegistration);
        fn stream_action(account: &AccountName, stream: &str, action: Action);
    }
    with_part! { advisory, nodes:
        fn client(from: &levee_router::ClientInfo) -> ClientInfo;
    }
    with_part! { announce, server:
        fn consumer_leadership(replica: &Replica, consumer: &str, leads: bool);
        fn stream_leadership(replica: &Replica, leads: bool);
    }
}

pub mod api {
    //! The handlers of `$JS.API`.

    pub use levee_jetstream::api::*;

    pub mod context {
        //! The context and result type of API handlers.

        pub use levee_jetstream::api::context::{
            ApiResult, non_idempotent_failure, non_retryable, removal_failed,
        };
        pub use levee_jetstream::api::released::Context;
    }

    pub mod frontends {
        //! Endpoints whose handlers belong to the crates of frontends, and the requests that those handlers may send.

        pub use levee_jetstream::api::frontends::{FrontendEndpoints, LocalApi};
        pub use levee_jetstream::api::released::{Handler, request_at, require_link};
    }
}

pub mod backup {
    //! Snapshots and restores of streams.

    pub use levee_copies::backup::*;

    pub mod restore {
        //! Restores a stream from an archive.

        use std::sync::Arc;

        use levee_copies::backup::restore;
        pub use levee_copies::backup::restore::*;
        use levee_jetstream::JetStream;
        use levee_protocol::api::ApiError;
        use levee_protocol::api::advisory::ClientInfo;
        use levee_protocol::ids::GroupId;

        with_part! { restore, server:
            async fn begin(group: GroupId, client: &ClientInfo) -> Option<Result<String, ApiError>>;
        }
        with_part! { restore, nodes:
            async fn abort(group: GroupId);
        }

        /// Deletes a restoring stream whose leader has no restore task.
        pub async fn delete_if_abandoned(jetstream: Arc<JetStream>, group: GroupId) {
            restore::delete_if_abandoned(Arc::clone(&jetstream.backups), group).await;
        }
    }

    pub mod snapshot {
        //! Sends a stream as an archive.

        use std::sync::Arc;

        use levee_copies::backup::snapshot;
        pub use levee_copies::backup::snapshot::*;
        use levee_jetstream::JetStream;
        use levee_replica::stream::Replica;

        /// Sends the archive to its receiver.
        pub async fn send(
            jetstream: Arc<JetStream>,
            replica: Arc<Replica>,
            to: Receiver,
            snapshot: Snapshot,
        ) {
            snapshot::send(Arc::clone(&jetstream.backups), replica, to, snapshot).await;
        }
    }
}

pub mod meta {
    //! The meta group on this node.

    pub use levee_meta::{Meta, bootstrap, machine};

    pub mod membership {
        //! Adds nodes to the cluster and removes them.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_upkeep::membership;
        pub use levee_upkeep::membership::*;

        with_part! { membership, nodes:
            async fn wait_for_nodes(wanted: usize);
        }

        /// Connects to the members that the meta state lists.
        pub async fn dial_members(jetstream: Arc<JetStream>) {
            membership::dial_members(Arc::clone(&jetstream.host)).await;
        }

        /// Admits and removes nodes whenever this node leads the meta group.
        pub async fn run(jetstream: Arc<JetStream>) {
            membership::run(Arc::clone(&jetstream.host)).await;
        }
    }

    pub mod reconcile {
        //! Opens and closes replicas to match the meta state.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_upkeep::reconcile;

        /// Follows the meta state for as long as the node runs.
        pub async fn run(jetstream: Arc<JetStream>) {
            reconcile::run(Arc::clone(&jetstream.host), Arc::clone(&jetstream.rebuilds)).await;
        }
    }
}

pub mod mirror {
    //! Mirrors and sources.

    pub use levee_copies::mirror::*;

    pub mod origin {
        //! The origin's side of mirrors and sources.

        use levee_replica::stream::{Replica, adoption};

        with_part! { adoption, server:
            async fn preregister_readers(replica: &Replica) -> bool;
        }
    }

    pub mod orphans {
        //! Removes the consumers of mirrors and sources that no longer exist.

        use std::sync::{Arc, Weak};

        use levee_copies::mirror::orphans;
        use levee_jetstream::JetStream;

        /// Runs for as long as the node does.
        pub async fn run(jetstream: Weak<JetStream>) {
            let host = jetstream.upgrade().map(|jetstream| Arc::downgrade(&jetstream.host));
            orphans::run(host.unwrap_or_default()).await;
        }
    }

    pub mod reader {
        //! Reads a stream from any node, as a mirror does.

        use std::sync::Arc;

        use levee_copies::mirror::reader;
        use levee_jetstream::JetStream;
        use levee_protocol::ids::AccountName;
        use levee_protocol::mirror::{FetchAnswer, FetchRequest};

        /// Sends one request to the stream's leader. The caller has checked that its client may read the stream.
        pub async fn fetch(
            jetstream: &Arc<JetStream>,
            account: &AccountName,
            stream: &str,
            request: FetchRequest,
        ) -> FetchAnswer {
            reader::fetch(&jetstream.host, account, stream, request).await
        }
    }
}

pub mod quota {
    //! Storage quotas of nodes and accounts.

    use std::sync::Arc;

    use levee_config::account::QuotaScope;
    use levee_jetstream::JetStream;
    pub use levee_meta::quota::*;
    use levee_protocol::api::{AccountLimits, ApiError};
    use levee_protocol::command::meta::StreamAssignment;
    use levee_replica::stream::usage;
    use levee_router::Inbound;

    with_part! { usage, host:
        fn admit(stream: &StreamAssignment, bytes: usize) -> Result<Charge, ApiError>;
        fn change_accounts(accounts: impl IntoIterator<Item = (QuotaScope, AccountLimits)>);
    }

    /// Calls [`usage::admit_messages`].
    pub fn admit_messages<'a>(
        jetstream: &JetStream,
        stream: &StreamAssignment,
        batches: impl IntoIterator<Item = &'a Inbound>,
    ) -> Result<Charge, ApiError> {
        usage::admit_messages(&jetstream.host, stream, batches)
    }

    /// Samples usage and reports it to peers for as long as the node runs.
    pub async fn watch(jetstream: Arc<JetStream>) {
        usage::watch(Arc::clone(&jetstream.host)).await;
    }
}

pub mod remote_api {
    //! API requests to other sites.

    use std::time::Duration;

    use bytes::Bytes;
    use levee_meta::remote_request;
    use levee_protocol::api::ApiError;
    use levee_protocol::ids::AccountName;

    with_part! { remote_request, server:
        async fn request(
            site: &str, account: &AccountName, subject: &str, payload: Bytes, timeout: Duration
        ) -> Result<Bytes, ApiError>;
    }
}

pub mod resources {
    //! The event gateway's stored resources.

    use levee_meta::resources;
    pub use levee_meta::resources::*;
    use levee_protocol::api::ApiError;
    use levee_protocol::command::meta::ResourceChange;

    with_part! { resources, nodes:
        async fn catch_up() -> Result<(), ApiError>;
        async fn change(change: ResourceChange) -> Result<(), ApiError>;
    }
    with_part! { resources, nodes:
        fn require_level() -> Result<(), ApiError>;
    }
}

pub mod services {
    //! JetStream's interface to the message path.

    use levee_jetstream::services;
    pub use levee_jetstream::services::*;
    use levee_protocol::ids::AccountName;
    use levee_router::{Arrival, Inbound};

    with_part! { services, host:
        fn take_acks(account: &AccountName, batch: &Inbound, arrival: Arrival);
    }
}

pub mod stream {
    //! A stream's replica on this node, and its leader.

    pub use levee_jetstream::health;
    pub use levee_replica::stream::*;

    pub mod ingest {
        //! A leader's queue of publishes.

        pub use levee_replica::stream::ingest::*;

        pub mod barrier {
            //! Waits until a stream's leader has stored what was sent to it.

            use std::sync::Arc;

            use bytes::Bytes;
            use levee_jetstream::JetStream;
            use levee_protocol::ids::NodeId;
            use levee_replica::stream::ingest::barrier;
            pub use levee_replica::stream::ingest::barrier::*;

            /// Handles a peer's request.
            pub fn on_request(jetstream: &Arc<JetStream>, node: NodeId, frame: Bytes) {
                barrier::on_request(&jetstream.host, node, frame);
            }
        }

        pub mod internal_publish {
            //! Publishes of the server itself that wait for their PubAck.

            use levee_protocol::ids::AccountName;
            use levee_replica::stream::ingest::internal_publish;
            pub use levee_replica::stream::ingest::internal_publish::*;
            use levee_router::MessageRef;

            with_part! { internal_publish, server:
                async fn publish(account: &AccountName, message: MessageRef<'_>) -> Result<Published, NotStored>;
            }
        }
    }

    pub mod leader {
        //! State that exists only while this node leads a stream.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        pub use levee_replica::stream::leader::*;
        use levee_replica::stream::{Replica, leader};

        /// Tracks the group's leadership while the replica is open.
        pub fn watch(jetstream: &Arc<JetStream>, replica: Arc<Replica>) {
            leader::watch(&jetstream.host, replica);
        }
    }

    pub mod members {
        //! The servers that hold a stream.

        use levee_protocol::api::{ClusterInfo, PeerInfo};
        use levee_protocol::command::meta::StreamAssignment;
        use levee_raft::Group;
        pub use levee_replica::stream::members::*;
        use levee_replica::stream::{Replica, members};

        with_part! { members, server:
            fn cluster_info(replica: &Replica) -> Option<ClusterInfo>;
            fn cluster_or_leader(replica: &Replica) -> ClusterInfo;
            fn others(group: &Group) -> Vec<PeerInfo>;
        }
        with_part! { members, nodes:
            fn followers(group: &Group) -> Vec<PeerInfo>;
            fn has_quorum(stream: &StreamAssignment) -> bool;
            fn may_be_led(stream: &StreamAssignment) -> bool;
        }
    }

    pub mod no_responders {
        //! Replies to requests that no stream takes.

        use levee_protocol::ids::AccountName;
        use levee_replica::stream::no_responders;
        pub use levee_replica::stream::no_responders::*;
        use levee_router::{Inbound, InboundItem};

        with_part! { no_responders, server:
            fn reject_all(account: &AccountName, batch: &Inbound, items: &[InboundItem]);
        }
    }

    pub mod remote_info {
        //! The info of streams that other servers lead.

        use std::collections::BTreeMap;
        use std::time::Duration;

        use levee_protocol::api::{ApiError, StreamInfo, StreamState};
        use levee_protocol::command::meta::StreamAssignment;
        use levee_protocol::ids::GroupId;
        pub use levee_replica::stream::remote_info::*;
        use levee_replica::stream::{Replica, remote_info};

        with_part! { remote_info, server:
            fn of(replica: &Replica) -> StreamInfo;
        }
        with_part! { remote_info, server:
            async fn await_deleted(group: GroupId);
            async fn reachable(group: GroupId, revision: u64);
        }
        with_part! { remote_info, host:
            async fn available_sizes(wanted: BTreeMap<GroupId, u64>) -> BTreeMap<GroupId, StreamState>;
            async fn decided(assignment: &StreamAssignment) -> Result<StreamInfo, ApiError>;
            async fn from_leaders(
                wanted: BTreeMap<GroupId, u64>, timeout: Duration
            ) -> BTreeMap<GroupId, StreamInfo>;
            async fn from_replicas(streams: &[&StreamAssignment]) -> BTreeMap<GroupId, StreamInfo>;
        }
    }

    pub mod ticker {
        //! Proposes what becomes due with time, such as expiry.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_replica::stream::{Replica, ticker};
        use levee_runtime::clock::Clock;
        use tokio::sync::Notify;

        /// Runs while this node leads the stream.
        pub async fn run(
            jetstream: Arc<JetStream>,
            replica: Arc<Replica>,
            clock: Clock,
            changed: Arc<Notify>,
        ) {
            ticker::run(Arc::clone(&jetstream.host), replica, clock, changed).await;
        }
    }
}
