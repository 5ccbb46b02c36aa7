//! Lists of connections and of what belongs to them. Each server sends its first items, and the page is cut from all of those.

use levee_gateway::Problem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Query, Reach, Scope, ask_all};
use crate::console::Console;
use crate::input::Paging;

/// Which of its items a server reports.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Selection {
    account: Option<String>,
    pub(super) search: String,
    pub(super) count: usize,
}

impl Selection {
    /// Fails if the viewer may not see connections.
    pub(super) fn of(scope: &Scope, paging: &Paging) -> Result<Self, Problem> {
        let count = paging.count_per_server()?;
        let account = scope.only_account("$SYS.REQ.ACCOUNT.PING.CONNZ")?;
        Ok(Self { account, search: paging.search.clone(), count })
    }

    pub(super) fn has_account(&self, account: &str) -> bool {
        self.account.as_ref().is_none_or(|only| only == account)
    }
}

/// The first items of a list, and the length of all of it.
#[derive(Deserialize, Serialize)]
pub(super) struct Part<T> {
    pub(super) total: usize,
    pub(super) first: Vec<T>,
}

impl<T: DeserializeOwned + Send + 'static> Part<T> {
    /// The parts of all servers within reach, joined in no particular order.
    pub(super) async fn of_all(console: &Console, reach: Reach, query: Query) -> Result<Self, Problem> {
        let parts: Vec<Self> = ask_all(console, reach, query).await?;
        let total = parts.iter().map(|part| part.total).sum();
        Ok(Self { total, first: parts.into_iter().flat_map(|part| part.first).collect() })
    }
}
