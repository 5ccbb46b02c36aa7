//! `/leaves`: the open leaf links, by the name of the server at their other end.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::leaf_report;
use levee_reports::leafz;
use serde::{Deserialize, Serialize};

use super::merged::{Part, Selection};
use super::{Query, Report, Scope};
use crate::console::Console;
use crate::input::{Listing, Paging, Params, Search};

/// A link as `/leafz` shows it, with the server that has it.
#[derive(Deserialize, Serialize)]
pub(crate) struct Link {
    #[serde(flatten)]
    link: leafz::Link,
    server: String,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Link>>, Problem> {
    let query = Query::Leaves(Selection::of(&scope, &paging)?);
    let Part { total, first: mut links } = Part::<Link>::of_all(&console, scope.reach(), query).await?;
    links.sort_by(|one, other| one.order().cmp(&other.order()));
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(links) } }))
}

pub(super) fn local_links(monitor: &Monitor, selection: &Selection) -> Part<Link> {
    let search = Search::new(&selection.search);
    let is_wanted = |link: &leafz::Link| {
        selection.has_account(&link.account)
            && (search.matches(&link.name)
                || search.matches(&link.account)
                || search.matches_address(&link.ip, link.port))
    };
    let links = monitor.leaves.views(false).into_iter().map(leaf_report).filter(is_wanted);
    let mut links: Vec<Link> = links.map(|link| Link { link, server: monitor.name.clone() }).collect();
    links.sort_by(|one, other| one.order().cmp(&other.order()));
    let total = links.len();
    links.truncate(selection.count);
    Part { total, first: links }
}

impl Link {
    fn order(&self) -> (&str, &str, u64) {
        (&self.link.name, &self.server, self.link.id)
    }
}
