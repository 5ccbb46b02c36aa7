//! Dispatches the one-way frames that peers send. The handlers run on the peer link's task, so work that may
//! block on a stream moves to a [lane](super::lanes).

use std::fmt::Display;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use levee_cluster::kinds::Forward;
use levee_copies::backup;
use levee_meta::nodes::Nodes;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_replica::consumer::pulls::RoutedPull;
use levee_replica::consumer::subjects::addressee;
use levee_replica::stream::ingest::barrier;
use levee_replica::stream::{forward, ingest, no_responders};
use levee_router::{Arrival, Inbound, InboundItem};
use levee_upkeep::balance;

use crate::proxy::requests;
use crate::{JetStream, api, services};

impl JetStream {
    /// Registers a handler for each kind of frame.
    pub(super) fn listen_to_peers(self: &Arc<Self>) {
        let on = |kind, handle: fn(&Arc<Self>, NodeId, Bytes)| {
            let jetstream: Weak<Self> = Arc::downgrade(self);
            self.nodes.peers().on_forward(
                kind,
                Arc::new(move |node, frame| {
                    if let Some(jetstream) = jetstream.upgrade() {
                        handle(&jetstream, node, frame);
                    }
                }),
            );
        };
        on(Forward::TrackedPublish, |jetstream, node, frame| {
            if let Err(error) = ingest::take_tracked(&jetstream.host, node, frame) {
                log_malformed(&jetstream.nodes, node, &error);
            }
        });
        on(Forward::Ack, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, group, batch)) => jetstream.take_acks(node, &account, group, &batch),
            Err(error) => log_malformed(&jetstream.nodes, node, &error),
        });
        on(Forward::Request, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, group, batch)) => jetstream.take_requests(node, &account, group, &batch),
            Err(error) => log_malformed(&jetstream.nodes, node, &error),
        });
        on(Forward::Pull, |jetstream, node, frame| match RoutedPull::decode(node, &frame) {
            Ok(pull) => jetstream.take_pull(node, pull),
            Err(error) => log_malformed(&jetstream.nodes, node, &error),
        });
        on(Forward::Proxied, |jetstream, node, frame| match requests::decode(frame) {
            Ok((client, group, batch)) => {
                let account = client.account.clone();
                jetstream.offload(node, &account, group, &batch, move |jetstream, _, batch| {
                    requests::take(&jetstream.server, &Arc::new(client), batch);
                });
            }
            Err(error) => log_malformed(&jetstream.nodes, node, &error),
        });
        on(Forward::Transfer, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, _, batch)) => backup::take_forwarded(&jetstream.backups, &account, &batch),
            Err(error) => log_malformed(&jetstream.nodes, node, &error),
        });
        on(Forward::Usage, |jetstream, _, frame| jetstream.host.quota().take_report(frame));
        on(Forward::LeaderPinned, |jetstream, node, frame| {
            balance::on_pinned(&jetstream.balancer, node, frame)
        });
        on(Forward::BarrierRequest, |jetstream, node, frame| {
            barrier::on_request(&jetstream.host, node, frame)
        });
        on(Forward::BarrierReply, |jetstream, _, frame| {
            barrier::on_reply(jetstream.host.pending_barriers(), frame)
        });
        on(Forward::Fences, |jetstream, _, frame| jetstream.server.directory().take_fences(frame));
        on(Forward::Leads, |jetstream, node, frame| jetstream.host.on_announcements(node, frame));
    }

    /// Handles a pull request that its owner has assigned to this node.
    fn take_pull(&self, from: NodeId, pull: RoutedPull) {
        let (pulls, group) = (self.host.pulls(), pull.group);
        if !self.lacks_driver(group, pull.consumer.as_str()) {
            return pulls.serve(&pull);
        }
        let (returned, bytes, shared) = (pull.returned(), pull.message.chunk.len(), Arc::clone(pulls));
        if !self.lanes.push((from, group), bytes, move || shared.serve(&pull)) {
            pulls.report(&mut self.server.router().batch(), group, returned.as_slice());
        }
    }

    /// Handles forwarded direct gets, and pull requests without reports.
    pub(crate) fn take_requests(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
    ) {
        let take = move |jetstream: &Arc<Self>, account: &AccountName, batch: &Inbound| {
            api::stream_requests(jetstream, account, batch, Some(group));
        };
        // A direct get may have to read a lot.
        let may_wait = |item: &InboundItem| {
            api::parse(self, batch.subject(item)).is_some_and(|request| {
                request.endpoint == Endpoint::DirectGet || self.lacks_driver(group, request.consumer)
            })
        };
        if batch.items.iter().any(may_wait) {
            self.offload(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Handles forwarded acks and flow control responses, all for one consumer.
    pub(crate) fn take_acks(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
    ) {
        let take = |jetstream: &Arc<Self>, account: &AccountName, batch: &Inbound| {
            services::take_acks(&jetstream.host, account, batch, Arrival::Forwarded);
        };
        let addressee = batch.items.first().and_then(|item| addressee(batch.subject(item)));
        if addressee.is_some_and(|(_, consumer)| self.lacks_driver(group, consumer)) {
            self.offload(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Whether the stream is led here and only its state machine knows if the consumer exists.
    fn lacks_driver(&self, group: GroupId, consumer: &str) -> bool {
        self.host.local_leader(group).is_some_and(|led| !led.leader.has_driver(consumer))
    }

    /// Moves work that may block on its stream off the peer link's task.
    fn offload(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
        take: impl FnOnce(&Arc<Self>, &AccountName, &Inbound) + Send + 'static,
    ) {
        // Copied, because the frame it arrived in may be much larger.
        let copy = Inbound { chunk: Bytes::copy_from_slice(&batch.chunk), items: batch.items.clone() };
        let (jetstream, asker) = (Arc::clone(self), account.clone());
        let work = move || take(&jetstream, &asker, &copy);
        if !self.lanes.push((from, group), batch.chunk.len(), work) {
            no_responders::reject_all(&self.server, account, batch, &batch.items);
        }
    }
}

fn log_malformed(nodes: &Nodes, from: NodeId, error: &dyn Display) {
    tracing::error!("from server {}: {error}", nodes.name(from));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use levee_protocol::api::StreamConfig;
    use levee_replica::stream::testing::block_readers;
    use levee_router::MessageRef;
    use levee_router::local_client::LocalClient;
    use levee_runtime::tasks;
    use levee_runtime::testing::wait_until;

    use super::*;
    use crate::testing::{lead, serving};

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn forwarded_requests_without_a_driver_do_not_block_the_link() {
        let jetstream = serving().await;
        let config = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
        let replica = lead(&jetstream.host, &AccountName::global(), config).await.replica;
        let (account, group) = (AccountName::global(), replica.group_id());
        let mut client = LocalClient::subscribe(jetstream.server.router(), &account, b"client", 1 << 20);
        let (tell, done) = channel();
        let link = Arc::clone(&jetstream);
        {
            let _busy = block_readers(&replica);
            tasks::spawn("link", async move {
                let message = |subject: &'static [u8]| {
                    Inbound::one(MessageRef { subject, reply: b"client", ..MessageRef::default() })
                };
                let pull = message(b"$JS.API.CONSUMER.MSG.NEXT.S.nobody");
                link.take_requests(NodeId(2), &account, group, &pull);
                let ack = message(b"$JS.ACK.S.nobody.1.1.1.0.0");
                link.take_acks(NodeId(2), &account, group, &ack);
                let flow = message(b"$JS.FC.S.nobody.1");
                link.take_acks(NodeId(2), &account, group, &flow);
                let _ = tell.send(());
            });
            assert_eq!(done.recv_timeout(Duration::from_secs(10)), Ok(()));
            assert_eq!(client.next(), None);
        }

        let mut refused = 0;
        let are_refused = || {
            refused += client.by_ref().count();
            refused == 3
        };
        wait_until("all are told that nobody is there", are_refused).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_busy_stream_does_not_block_the_peer_link() {
        let jetstream = serving().await;
        let (name, subjects) = ("S".to_owned(), vec!["s".to_owned()]);
        let config = StreamConfig { name, subjects, max_msgs: -1, ..StreamConfig::default() };
        let replica = lead(&jetstream.host, &AccountName::global(), config).await.replica;
        let mut client =
            LocalClient::subscribe(jetstream.server.router(), &AccountName::global(), b"client.>", 1 << 20);
        let (node, group) = (Arc::clone(&jetstream), replica.group_id());
        let send = move |kind, subject: &str, reply: &str| {
            let (subject, reply, payload) = (subject.as_bytes(), reply.as_bytes(), &b"{\"seq\":1}"[..]);
            let message = Inbound::one(MessageRef { subject, reply, header: b"", payload });
            let mut frame = Vec::new();
            if matches!(kind, Forward::TrackedPublish) {
                // A ticket that follows no other, and is valid in any term.
                frame.extend([1, 0, u64::MAX].into_iter().flat_map(u64::to_le_bytes));
            }
            frame.extend_from_slice(&forward::encode(&AccountName::global(), group, &message));
            node.nodes.peers().forward(node.nodes.node(), kind, frame.into()).unwrap();
        };
        // A leader returns publishes until it has once seen its configuration.
        wait_until("it takes publishes", || {
            send(Forward::TrackedPublish, "s", "first");
            replica.read(|machine, _| machine.last_seq().0 > 0)
        })
        .await;
        let (brought, behind) = channel();
        let bring = async move {
            send(Forward::TrackedPublish, "s", "client.ack");
            send(Forward::TrackedPublish, "s", "client.batch.$FI");
            send(Forward::Request, "$JS.API.DIRECT.GET.S", "client.get");
            let _ = brought.send(());
        };

        {
            let _busy = block_readers(&replica);
            tasks::spawn("reads from a node", bring);
            assert!(behind.recv_timeout(Duration::from_secs(10)).is_ok());
        }

        let mut answers = 0;
        wait_until("all are answered", || {
            answers += client.by_ref().count();
            answers == 3
        })
        .await;
    }
}
