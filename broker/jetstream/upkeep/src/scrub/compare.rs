//! Compares the replicas of a stream range by range, and requests the rebuild of one that differs from a quorum.
//!
//! One of the stream's servers coordinates. It need not be the leader, so the choice does not change with elections.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::server::Server;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::metric_names::SCRUB_MISMATCHES;
use metrics::counter;
use prost::Message;

use super::digest::{self, Digest, DigestRequest, DigestResponse, DigestRpc};
use super::pass::name;
use super::progress::{Part, Progress};
use super::verdict::{self, Observed, Verdict};
use crate::scrub::Scrubber;

/// How often a range is tried before the comparison goes on without a replica that fails.
const ATTEMPTS: u32 = 5;
/// The time between attempts, and before a difference is checked again. A repair usually takes less.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REBUILD_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this server compares the stream: the servers that can take part share their streams by group number.
pub(super) fn is_coordinator(server: &Server, stream: &StreamAssignment) -> bool {
    let mut nodes: Vec<NodeId> =
        stream.replicas.iter().copied().filter(|node| server.nodes.is_connected(*node)).collect();
    nodes.sort_unstable();
    let turn = stream.group.0.checked_rem(nodes.len() as u64);
    stream.replicas.len() > 1 && turn.is_some_and(|turn| nodes[turn as usize] == server.nodes.node())
}

/// Compares the stream if this server coordinates it.
pub(super) async fn run(
    scrubber: &Scrubber,
    progress: &Progress,
    part: &mut Part<'_>,
    stream: &StreamAssignment,
) {
    let problems = &scrubber.problems;
    if !is_coordinator(&scrubber.host.server, stream) {
        return problems.forget_disagreement(stream.group);
    }
    if stream.restoring || stream.moving.is_some() {
        return progress.skip(format!("{} was not compared: it is being moved or restored", name(stream)));
    }
    let mut comparison = Comparison { scrubber, stream, nodes: stream.replicas.clone(), dropped: Vec::new() };
    let verdict = comparison.compare_all(part).await;
    let replicas_now =
        scrubber.host.nodes.meta().read(|meta| Some(meta.stream_of_group(stream.group)?.replicas.clone()));
    match replicas_now {
        None => return,
        // The verdict is that of a quorum that no longer counts.
        Some(replicas) if replicas != stream.replicas => {
            return progress.skip(format!("{} was not compared: its replicas have changed", name(stream)));
        }
        Some(_) => {}
    }
    let server = |node| scrubber.host.nodes.name(node);
    for (node, reason) in &comparison.dropped {
        progress.skip(format!("{} was not compared with server {}: {reason}", name(stream), server(*node)));
    }
    let Some(verdict) = verdict else { return };
    progress.update(|report| report.streams_compared += 1);
    match verdict {
        Verdict::Agree if comparison.dropped.is_empty() => problems.forget_disagreement(stream.group),
        Verdict::Agree => {}
        Verdict::Outlier { node, seq } => {
            problems.forget_disagreement(stream.group);
            let request = Proto(Outlier { group: stream.group.0, seq });
            if !scrubber
                .host
                .nodes
                .peers()
                .call(node, RebuildOutlierRpc, request, REBUILD_TIMEOUT)
                .await
                .unwrap_or(false)
            {
                let (stream, server) = (name(stream), server(node));
                progress
                    .skip(format!("{stream} differs on server {server}, which has not begun to rebuild it"));
            }
        }
        Verdict::NoQuorum { nodes, seq } => {
            let [one, other] = nodes.map(server);
            tracing::error!(
                "{} differs at sequence {seq} between servers {one} and {other}, and no quorum agrees; nothing is rebuilt",
                name(stream)
            );
            counter!(SCRUB_MISMATCHES).increment(1);
            problems.record_disagreement(stream, seq, format!("servers {one} and {other}"));
        }
    }
}

struct Comparison<'a> {
    scrubber: &'a Scrubber,
    stream: &'a StreamAssignment,
    /// The replicas that still take part.
    nodes: Vec<NodeId>,
    /// The others, and why.
    dropped: Vec<(NodeId, String)>,
}

impl Comparison<'_> {
    /// Compares the messages up to the stream's current last sequence, and stops at the first difference. `None` if fewer
    /// than two replicas remain.
    async fn compare_all(&mut self, part: &mut Part<'_>) -> Option<Verdict> {
        let empty = DigestRequest { group: self.stream.group.0, first: 1, ..DigestRequest::default() };
        let start = self.round(empty).await?;
        let last = start.iter().map(|(_, digest)| digest.last_seq).max()?;
        let mut request = DigestRequest { last, applied_next: newest_position(&start), ..empty };
        loop {
            let digests = self.round(request).await?;
            let (_, one) = &digests[0];
            part.advance(one.bytes);
            let mut covered = one.covered;
            // The last sequences of a busy stream always differ, so they are examined only once.
            let is_same = |(_, other): &(NodeId, Digest)| {
                (other.covered, other.hash) == (one.covered, one.hash)
                    && (covered < last || other.last_seq == one.last_seq)
            };
            if !digests.iter().all(is_same) {
                let mut examined = self.examine(request).await?;
                if examined.0 != Verdict::Agree {
                    // A replica that has begun to install a snapshot can briefly lack messages.
                    tokio::time::sleep(RETRY_DELAY).await;
                    examined = self.examine(request).await?;
                }
                if examined.0 != Verdict::Agree {
                    return Some(examined.0);
                }
                covered = examined.1;
            }
            if covered >= last {
                return Some(Verdict::Agree);
            }
            request.first = covered.max(request.first) + 1;
        }
    }

    /// Compares a range message by message. Returns the verdict, and the last sequence that all digests covered.
    async fn examine(&mut self, request: DigestRequest) -> Option<(Verdict, u64)> {
        let request = DigestRequest { is_detailed: true, ..request };
        let earlier = self.round(request).await?;
        let later = self.round(DigestRequest { applied_next: newest_position(&earlier), ..request }).await?;
        let covered = earlier.iter().chain(&later).map(|(_, digest)| digest.covered).min()?;
        let earlier = earlier.into_iter().filter(|(node, _)| self.nodes.contains(node));
        let observed: Vec<Observed> = earlier
            .zip(later)
            .map(|((node, earlier), (_, later))| Observed { node, earlier, later })
            .collect();
        Some((verdict::decide(&observed, self.stream.replicas.len() / 2 + 1), covered))
    }

    /// Requests a digest from every replica that takes part, and drops those that fail. `None` if fewer than two remain.
    async fn round(&mut self, request: DigestRequest) -> Option<Vec<(NodeId, Digest)>> {
        let responses = join_all(self.nodes.iter().map(|node| self.request(*node, request))).await;
        let mut digests = Vec::new();
        for (node, response) in std::mem::take(&mut self.nodes).into_iter().zip(responses) {
            match response {
                Ok(digest) => {
                    self.nodes.push(node);
                    digests.push((node, digest));
                }
                Err(reason) => self.dropped.push((node, reason)),
            }
        }
        (digests.len() > 1).then_some(digests)
    }

    async fn request(&self, node: NodeId, request: DigestRequest) -> Result<Digest, String> {
        let mut reason = String::new();
        for attempt in 0..ATTEMPTS {
            if !self.scrubber.host.nodes.is_connected(node) {
                return Err("it is offline".to_owned());
            }
            if attempt > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            match self
                .scrubber
                .host
                .nodes
                .peers()
                .call(node, DigestRpc, Proto(request), digest::TIMEOUT)
                .await
            {
                Ok(Proto(DigestResponse { digest: Some(digest), .. })) => return Ok(digest),
                Ok(Proto(DigestResponse { error, .. })) if !error.is_empty() => reason = error,
                Ok(_) | Err(_) => return Err("it does not respond".to_owned()),
            }
        }
        Err(reason)
    }
}

fn newest_position(digests: &[(NodeId, Digest)]) -> u64 {
    digests.iter().map(|(_, digest)| digest.applied_next).max().unwrap_or(0)
}

/// Notifies a server that its replica differs from a quorum. The response is whether it has requested the rebuild.
struct RebuildOutlierRpc;

impl Rpc for RebuildOutlierRpc {
    const CALL: Call = Call::RebuildOutlier;
    type Request = Proto<Outlier>;
    type Response = bool;
}

#[derive(Message)]
struct Outlier {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// The first sequence that differs.
    #[prost(uint64, tag = "2")]
    seq: u64,
}

pub(super) fn register_rpcs(scrubber: &Arc<Scrubber>) {
    scrubber.host.nodes.peers().serve(RebuildOutlierRpc, scrubber, rebuild);
}

async fn rebuild(scrubber: Arc<Scrubber>, Proto(Outlier { group, seq }): Proto<Outlier>) -> bool {
    let Some(replica) = scrubber.host.replica(GroupId(group)) else { return false };
    counter!(SCRUB_MISMATCHES).increment(1);
    scrubber.problems.record_outlier(&replica, seq);
    let cause = format!("it differs from a quorum of the replicas at sequence {seq}");
    scrubber.host.server.groups().request_rebuild(GroupId(group), &cause);
    true
}
