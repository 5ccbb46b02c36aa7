//! Streams, consumers and their API, at their released paths. The functions here take the whole [`JetStream`], and pass on the
//! part of it that `levee-jetstream` needs.

pub use levee_jetstream::stream::{forwarder, replicas};
pub use levee_jetstream::*;

pub mod advisory {
    //! Advisories on `$JS.EVENT`.

    pub use levee_jetstream::advisory::*;
    pub use levee_jetstream::stream::announce::{consumer_leadership, stream_leadership};
}

pub mod backup {
    //! Snapshots and restores of streams.

    pub use levee_jetstream::backup::*;

    pub mod restore {
        //! Restores a stream from an archive.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_jetstream::backup::restore;
        pub use levee_jetstream::backup::restore::*;
        use levee_protocol::ids::GroupId;

        /// Deletes a restoring stream whose leader has no restore task.
        pub async fn delete_if_abandoned(jetstream: Arc<JetStream>, group: GroupId) {
            restore::delete_if_abandoned(Arc::clone(jetstream.backups()), group).await;
        }
    }

    pub mod snapshot {
        //! Sends a stream as an archive.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_jetstream::backup::snapshot;
        pub use levee_jetstream::backup::snapshot::*;
        use levee_jetstream::stream::Replica;

        /// Sends the archive to its receiver.
        pub async fn send(
            jetstream: Arc<JetStream>,
            replica: Arc<Replica>,
            to: Receiver,
            snapshot: Snapshot,
        ) {
            snapshot::send(Arc::clone(jetstream.backups()), replica, to, snapshot).await;
        }
    }
}

pub mod meta {
    //! The meta group on this node.

    pub use levee_jetstream::meta::*;

    pub mod membership {
        //! Adds nodes to the cluster and removes them.

        use std::sync::Arc;

        pub use levee_jetstream::membership::*;
        use levee_jetstream::{JetStream, membership};

        /// Connects to the members that the meta state lists.
        pub async fn dial_members(jetstream: Arc<JetStream>) {
            membership::dial_members(Arc::clone(jetstream.host())).await;
        }

        /// Admits and removes nodes whenever this node leads the meta group.
        pub async fn run(jetstream: Arc<JetStream>) {
            membership::run(Arc::clone(jetstream.host())).await;
        }
    }

    pub mod reconcile {
        //! Opens and closes replicas to match the meta state.

        use std::sync::Arc;

        use levee_jetstream::{JetStream, reconcile};

        /// Follows the meta state for as long as the node runs.
        pub async fn run(jetstream: Arc<JetStream>) {
            reconcile::run(Arc::clone(jetstream.host()), Arc::clone(jetstream.rebuilds())).await;
        }
    }
}

pub mod mirror {
    //! Mirrors and sources.

    pub use levee_jetstream::mirror::*;

    pub mod origin {
        //! The origin's side of mirrors and sources.

        pub use levee_jetstream::stream::adoption::preregister_readers;
    }

    pub mod orphans {
        //! Removes the consumers of mirrors and sources that no longer exist.

        use std::sync::{Arc, Weak};

        use levee_jetstream::JetStream;
        use levee_jetstream::mirror::orphans;

        /// Runs for as long as the node does.
        pub async fn run(jetstream: Weak<JetStream>) {
            let host = jetstream.upgrade().map(|jetstream| Arc::downgrade(jetstream.host()));
            orphans::run(host.unwrap_or_default()).await;
        }
    }

    pub mod reader {
        //! Reads a stream from any node, as a mirror does.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_jetstream::mirror::reader;
        use levee_protocol::ids::AccountName;
        use levee_protocol::mirror::{FetchAnswer, FetchRequest};

        /// Sends one request to the stream's leader. The caller has checked that its client may read the stream.
        pub async fn fetch(
            jetstream: &Arc<JetStream>,
            account: &AccountName,
            stream: &str,
            request: FetchRequest,
        ) -> FetchAnswer {
            reader::fetch(jetstream.host(), account, stream, request).await
        }
    }
}

pub mod quota {
    //! Storage quotas of nodes and accounts.

    use std::sync::Arc;

    use levee_jetstream::JetStream;
    pub use levee_jetstream::quota::*;
    use levee_jetstream::stream::usage;
    pub use levee_jetstream::stream::usage::{admit, admit_messages, change_accounts};

    /// Samples usage and reports it to peers for as long as the node runs.
    pub async fn watch(jetstream: Arc<JetStream>) {
        usage::watch(Arc::clone(jetstream.host())).await;
    }
}

pub mod stream {
    //! A stream's replica on this node, and its leader.

    pub use levee_jetstream::health;
    pub use levee_jetstream::stream::*;

    pub mod ingest {
        //! A leader's queue of publishes.

        pub use levee_jetstream::stream::ingest::*;

        pub mod barrier {
            //! Waits until a stream's leader has stored what was sent to it.

            use std::sync::Arc;

            use bytes::Bytes;
            use levee_jetstream::JetStream;
            use levee_jetstream::stream::ingest::barrier;
            pub use levee_jetstream::stream::ingest::barrier::*;
            use levee_protocol::ids::NodeId;

            /// Handles a peer's request.
            pub fn on_request(jetstream: &Arc<JetStream>, node: NodeId, frame: Bytes) {
                barrier::on_request(jetstream.host(), node, frame);
            }
        }
    }

    pub mod leader {
        //! State that exists only while this node leads a stream.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        pub use levee_jetstream::stream::leader::*;
        use levee_jetstream::stream::{Replica, leader};

        /// Tracks the group's leadership while the replica is open.
        pub fn watch(jetstream: &Arc<JetStream>, replica: Arc<Replica>) {
            leader::watch(jetstream.host(), replica);
        }
    }

    pub mod ticker {
        //! Proposes what becomes due with time, such as expiry.

        use std::sync::Arc;

        use levee_jetstream::JetStream;
        use levee_jetstream::stream::{Replica, ticker};
        use levee_runtime::clock::Clock;
        use tokio::sync::Notify;

        /// Runs while this node leads the stream.
        pub async fn run(
            jetstream: Arc<JetStream>,
            replica: Arc<Replica>,
            clock: Clock,
            changed: Arc<Notify>,
        ) {
            ticker::run(Arc::clone(jetstream.host()), replica, clock, changed).await;
        }
    }
}
