//! `LEVEE.SITE.RESOURCES`, from the meta leader.

use levee_meta::resources::copier::{self, Report};
use levee_protocol::api::site::resources::{RESOURCE_PAGE, ResourcePage, ResourcesRequest};

use crate::api::context::{ApiResult, Context};
use crate::api::site::{body, require_link};

pub(super) async fn resources(cx: &Context<'_>) -> ApiResult {
    let ResourcesRequest { from, offset } = body(cx)?;
    require_link(cx, &from)?;
    let copied = copier::copy_for_request(&cx.jetstream.resources, cx.account, &from).await;
    let is_copying = copied.is_none();
    let report = copied.unwrap_or_else(|| {
        Report { statuses: copier::unverified(&cx.jetstream.nodes, cx.account, &from), unfetched: None }
            .into()
    });
    let warning = match &report.unfetched {
        None if is_copying => format!("site {from} is slow to respond, or has many changes to copy"),
        None => String::new(),
        Some(error) => error.description.clone(),
    };
    let resources = report.statuses.iter().skip(offset).take(RESOURCE_PAGE).cloned().collect();
    let page = ResourcePage { total: report.statuses.len(), resources, warning, is_copying };
    Ok(cx.request.endpoint.success(&page))
}
