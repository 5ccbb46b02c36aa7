//! The servers' lists of problems, merged, and the part of them that a viewer may see.

use std::collections::BTreeSet;

use levee_gateway::Problem as Refusal;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::feature_level::FeatureLevel;
use levee_reports::problemz::{self, Affected, Kind, Problem, Problemz, kinds};

use super::{Query, Reach, Scope, ask_all};
use crate::console::Console;

/// The kinds whose causes name only servers, which every user sees.
const PUBLIC_KINDS: [Kind; 6] = [
    kinds::SERVER_OFFLINE,
    kinds::NO_META_LEADER,
    kinds::SERVERS_PARTITIONED,
    kinds::LINK_SATURATED,
    kinds::DISK_SLOW,
    kinds::DISK_OUTLIER,
];

/// The problems of the servers within reach.
pub(super) struct Lists {
    pub(super) problems: Vec<Problem>,
    /// The servers that gave their lists.
    pub(super) servers: BTreeSet<String>,
}

pub(super) async fn collect(console: &Console, reach: Reach) -> Result<Lists, Refusal> {
    let mut reports: Vec<Problemz> = ask_all(console, reach, Query::Problems).await?;
    let servers: BTreeSet<String> = reports.iter().map(|report| report.server_name.clone()).collect();
    let cut_off: BTreeSet<String> =
        reports.iter().flat_map(|report| problemz::behind_broken_links(&report.problems)).collect();
    let mut silent = Problemz::default();
    // Otherwise the problems that only a silent server knows of would seem to have ended.
    let peers = &console.monitor.peers;
    for peer in peers.peers().into_iter().filter(|peer| !servers.contains(&peer.name)) {
        if reach == Reach::Cluster
            && peers.supports(peer.node, FeatureLevel::V3)
            && !cut_off.contains(&peer.name)
        {
            let cause = "it is connected, but did not report its problems";
            silent.problems.push(kinds::SERVER_UNHEALTHY.of(Affected::server(&peer.name), cause));
        }
    }
    reports.push(silent);
    Ok(Lists { problems: problemz::merge(reports), servers })
}

impl Scope {
    /// A problem as the viewer sees it. An ordinary user gets the causes only of its streams' problems, because other causes
    /// can name files, addresses and other accounts.
    pub(super) fn view_of(&self, problem: Problem) -> Option<Problem> {
        if !matches!(self, Self::Account(_)) {
            return Some(problem);
        }
        let cause = format!("{} (the system account sees the cause)", problem.kind.replace('_', " "));
        let affected = match &problem.affected {
            Affected { account: Some(account), stream: Some(stream), .. } => {
                return self.shows_stream(account, stream).then_some(problem);
            }
            Affected { account: Some(account), .. } => self
                .shows(account, &[(Endpoint::StreamList, &[])])
                .then(|| Affected { hub: None, remote_cluster: None, ..problem.affected.clone() })?,
            _ if PUBLIC_KINDS.iter().any(|kind| problem.is(*kind)) => {
                return Some(problem);
            }
            Affected { server, .. } => Affected { server: server.clone(), ..Affected::default() },
        };
        Some(Problem { affected, cause, ..problem })
    }
}
