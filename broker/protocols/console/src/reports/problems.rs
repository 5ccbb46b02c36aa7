//! The problems of servers that give no list, and the part of all problems that a viewer may see.

use std::collections::BTreeSet;

use levee_protocol::api::endpoints::Endpoint;
use levee_reports::problemz::{self, Affected, Kind, Problem, Problemz, kinds};

use super::Scope;

/// The kinds whose causes name only servers, which every user sees.
const PUBLIC_KINDS: [Kind; 6] = [
    kinds::SERVER_OFFLINE,
    kinds::NO_META_LEADER,
    kinds::SERVERS_PARTITIONED,
    kinds::LINK_SATURATED,
    kinds::DISK_SLOW,
    kinds::DISK_OUTLIER,
];

/// Names the `reached` servers that gave none of the `lists`. Otherwise the problems that only they know of would seem to have ended.
pub(super) fn of_silent(reached: &BTreeSet<String>, lists: &[Problemz]) -> Problemz {
    let mut explained: BTreeSet<String> = lists.iter().map(|list| list.server_name.clone()).collect();
    explained.extend(lists.iter().flat_map(|list| problemz::behind_broken_links(&list.problems)));
    let cause = "it is connected, but did not report its problems";
    let silent = reached.difference(&explained);
    let problems = silent.map(|name| kinds::SERVER_UNHEALTHY.of(Affected::server(name), cause)).collect();
    Problemz { problems, ..Problemz::default() }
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
