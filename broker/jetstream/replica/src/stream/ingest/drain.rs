//! What a planned fence waits for, so that a switchover loses no republished copy and no delete marker
//! (broker/design/failover.md).
//!
//! 1. The streams that republish into this one, directly or not, stop taking messages that have copies, and flush. They still take
//!    each other's copies, so that a cycle runs empty. That is repeated until no further copy was sent.
//! 2. This stream stops, and flushes its own copies.
//! 3. After the fence the others continue, and refuse the messages whose copies it would get.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::nodes::Nodes;
use levee_meta::unavailable;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::FenceRequest;
use levee_protocol::graph::{Graph, Node};
use levee_protocol::ids::GroupId;
use levee_runtime::clock::monotonic;
use prost::Message;

use crate::stream::ingest::release::Paused;
use crate::stream::{LeaderHandle, Replica, StreamHost};

/// Leaves time for the fence itself within a client's five seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A stream continues after this long even if the server that drains it is gone.
const LEASE: Duration = Duration::from_secs(5);
const RESUME_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Keeps a drained stream and its upstream streams stopped.
#[must_use]
pub struct Drained<'a> {
    host: &'a Arc<StreamHost>,
    led: &'a LeaderHandle,
    upstream: Vec<GroupId>,
    paused: Option<Paused>,
}

/// Drains a stream that this server leads, if the request is a planned fence of it. After an error it must not be fenced.
pub async fn before_fence<'a>(
    host: &'a Arc<StreamHost>,
    led: &'a LeaderHandle,
    request: &FenceRequest,
) -> Result<Drained<'a>, ApiError> {
    let mut drained = Drained { host, led, upstream: Vec::new(), paused: None };
    let is_meant = led.replica.read(|machine, _| {
        !machine.site().is_frozen() && machine.site().lineage().identity == request.identity
    });
    if !(request.planned && is_meant) {
        return Ok(drained);
    }
    drained.upstream = upstream_of(&host.nodes, &led.replica);
    let late = |_| {
        Err(ApiError::replication_refused("its republished copies or delete markers were not stored in time"))
    };
    if let Err(error) = tokio::time::timeout(DRAIN_TIMEOUT, drained.drain()).await.unwrap_or_else(late) {
        drained.finish().await;
        if error == ApiError::not_available() {
            // The dispatcher sends the request to the next leader.
            return Err(error);
        }
        return Err(ApiError::replication_refused(format_args!(
            "the stream was not fenced: {}",
            error.description
        )));
    }
    Ok(drained)
}

impl Drained<'_> {
    /// Lets the streams continue, whether or not the fence has succeeded.
    pub async fn finish(mut self) {
        let LeaderHandle { replica, leader } = self.led;
        leader.ingest.republishing.end_drain(replica.group_id());
        self.paused = None;
        let refusal = replica.read(|machine, _| machine.role_error()).map(|error| error.description);
        let request = Request { fenced: replica.group_id().0, resumes: true, refusal, ..Request::default() };
        // A stream that misses this continues when its lease ends, and learns of the fence from its next barrier.
        let _ = self.call_upstream(request, RESUME_TIMEOUT).await;
    }

    async fn drain(&mut self) -> Result<(), ApiError> {
        let LeaderHandle { replica, leader } = self.led;
        let request = Request { fenced: replica.group_id().0, ..Request::default() };
        let mut before = Vec::new();
        loop {
            let blocks_copied = self.call_upstream(request.clone(), DRAIN_TIMEOUT).await?;
            if blocks_copied == before {
                break;
            }
            before = blocks_copied;
        }
        let config = &replica.assignment().config;
        if config.republish.is_none() && config.subject_delete_marker_ttl.is_zero() {
            return Ok(());
        }
        let (ingest, republishing) = (&leader.ingest, &leader.ingest.republishing);
        self.paused = Some(ingest.pause_now());
        republishing.begin_drain(replica.group_id(), monotonic() + LEASE);
        // In this order: publishes and ticks leave markers, and markers are the last writes.
        while !ingest.queue.lock().is_drained()
            || republishing.has_own_writes()
            || replica.read(|machine, _| machine.has_pending_markers())
            || republishing.has_own_writes()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if ingest.queue.lock().is_closed() {
            return Err(ApiError::not_available());
        }
        republishing.flush(self.host).await.map(drop)
    }

    /// Returns how many blocks with copies each upstream stream has had.
    async fn call_upstream(&self, request: Request, timeout: Duration) -> Result<Vec<u64>, ApiError> {
        let (host, peers) = (self.host, self.host.nodes.peers());
        let call = async |group: &GroupId| {
            // A stream without a leader stores nothing.
            let Some(leader) = host.server.directory().leader(*group) else {
                return Ok(0);
            };
            let request = Proto(Request { group: group.0, ..request.clone() });
            let why = match peers.call(leader, DrainRpc, request, timeout).await {
                Ok(Some(Proto(Response { blocks_copied: Some(blocks), error: None }))) => return Ok(blocks),
                Ok(Some(Proto(Response { error: Some(why), .. }))) => why,
                Ok(_) | Err(_) => "its leader does not answer".to_owned(),
            };
            let name = host.server.directory().name(*group).unwrap_or_default();
            Err(ApiError::replication_refused(format_args!(
                "stream '{name}', which republishes into it: {why}"
            )))
        };
        let mut calls = Vec::with_capacity(self.upstream.len());
        for group in &self.upstream {
            calls.push(call(group));
        }
        join_all(calls).await.into_iter().collect()
    }
}

/// The streams whose republished copies can reach this one. It is among them if it is part of a cycle.
fn upstream_of(nodes: &Nodes, replica: &Replica) -> Vec<GroupId> {
    let assignment = replica.assignment();
    nodes.meta().read(|meta| {
        let streams = meta.streams(&assignment.account);
        let involved: Vec<_> = streams
            .filter(|stream| stream.config.republish.is_some() || stream.group == assignment.group)
            .collect();
        let streams = involved.iter().map(|stream| Node { config: &stream.config, dead_letters: &[] });
        let graph = Graph::new(nodes.domain(), streams, &[]);
        let upstream = graph.republishers_into(&assignment.config.name);
        involved
            .iter()
            .filter(|stream| upstream.contains(stream.config.name.as_str()))
            .map(|stream| stream.group)
            .collect()
    })
}

/// Drains or resumes an upstream stream on its leader. The response is `None` if the peer does not lead it.
struct DrainRpc;

impl Rpc for DrainRpc {
    const CALL: Call = Call::DrainRepublish;
    type Request = Proto<Request>;
    type Response = Option<Proto<Response>>;
}

#[derive(Clone, PartialEq, Message)]
struct Request {
    /// The upstream stream.
    #[prost(uint64, tag = "1")]
    group: u64,
    /// The stream that is being fenced.
    #[prost(uint64, tag = "2")]
    fenced: u64,
    #[prost(bool, tag = "3")]
    resumes: bool,
    /// With `resumes`: why that stream refuses copies now, if it does.
    #[prost(string, optional, tag = "4")]
    refusal: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    /// Optional, so that a zero is encoded: an empty response would arrive as `None`.
    #[prost(uint64, optional, tag = "1")]
    blocks_copied: Option<u64>,
    #[prost(string, optional, tag = "2")]
    error: Option<String>,
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(DrainRpc, host, answer);
}

async fn answer(host: Arc<StreamHost>, Proto(request): Proto<Request>) -> Option<Proto<Response>> {
    let LeaderHandle { replica, leader } = host.local_leader(GroupId(request.group))?;
    let (fenced, republishing) = (GroupId(request.fenced), &leader.ingest.republishing);
    let is_frozen = replica.read(|machine, _| machine.site().is_frozen());
    if request.resumes || is_frozen {
        if let Some(refusal) = request.refusal.filter(|_| !is_frozen) {
            republishing.refuse_until_probed(
                Arc::downgrade(&host),
                fenced,
                ApiError::replication_refused(refusal),
            );
        }
        republishing.end_drain(fenced);
        return Some(Proto(Response { blocks_copied: Some(0), error: None }));
    }
    republishing.begin_drain(fenced, monotonic() + LEASE);
    let flushed = async {
        leader.ingest.barrier().await.map_err(|_| {
            unavailable::because("draining a stream for a switchover", "its leader stepped down")
        })?;
        while republishing.has_own_writes() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        republishing.flush(&host).await
    };
    Some(Proto(match tokio::time::timeout(DRAIN_TIMEOUT, flushed).await.ok()? {
        Ok(blocks) => Response { blocks_copied: Some(blocks), error: None },
        Err(error) => Response { blocks_copied: None, error: Some(error.description) },
    }))
}
