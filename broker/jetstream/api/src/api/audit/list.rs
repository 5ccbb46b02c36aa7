//! `$JS.API.LEVEE.AUDIT`, `$JS.API.LEVEE.AUDIT.*` and `$JS.API.LEVEE.CLUSTER.AUDIT`. The client's server responds, because only it
//! knows the user's permissions.

use std::time::Duration;

use levee_meta::resources;
use levee_protocol::api::audit::{AuditPage, AuditRequest, PAGE_RECORDS_MAX, Record};
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::permission::Permissions;
use levee_router::ClientInfo;

use crate::JetStream;
use crate::api::context::ApiResult;

/// After this time the response has what this server knows, which helps in an outage too.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether an endpoint lists records.
pub(in crate::api) const fn serves(endpoint: Endpoint) -> bool {
    matches!(endpoint, Endpoint::AccountAudit | Endpoint::StreamAudit | Endpoint::ClusterAudit)
}

/// The response to a request.
pub(in crate::api) async fn respond(
    jetstream: &JetStream,
    from: &ClientInfo,
    request: Request<'_>,
    body: &[u8],
) -> Vec<u8> {
    let response = page(jetstream, from, request, body).await;
    jetstream.api_stats.record(&from.account, response.is_err());
    response.unwrap_or_else(|error| request.endpoint.failure(&error))
}

async fn page(jetstream: &JetStream, from: &ClientInfo, request: Request<'_>, body: &[u8]) -> ApiResult {
    let mut query: AuditRequest = match envelope::is_empty_request(body) {
        true => AuditRequest::default(),
        false => serde_json::from_slice(body).map_err(ApiError::invalid_json)?,
    };
    if request.endpoint == Endpoint::StreamAudit {
        query.stream = Some(request.stream.to_owned());
    } else if request.endpoint == Endpoint::AccountAudit
        && !from.is_unrestricted
        && from.permissions.is_none()
    {
        return Err(ApiError::audit_needs_stream());
    }
    let limit = query.limit.map_or(PAGE_RECORDS_MAX, |limit| limit.min(PAGE_RECORDS_MAX));
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, resources::catch_up(&jetstream.nodes)).await;
    let is_visible = |record: &Record| {
        request.endpoint == Endpoint::ClusterAudit
            || (record.account == from.account.as_str()
                && from.permissions.as_deref().is_none_or(|permissions| covers(permissions, record)))
    };
    let mut records: Vec<Record> = jetstream.nodes.meta().read(|meta| {
        let found =
            meta.audit_records().iter().rev().filter(|record| query.selects(record) && is_visible(record));
        found.take(limit + 1).cloned().collect()
    });
    let has_more = records.len() > limit;
    records.truncate(limit);
    Ok(request.endpoint.success(&AuditPage {
        records,
        has_more,
        is_current: matches!(caught_up, Ok(Ok(()))),
    }))
}

/// Whether a restricted user may see a record: it may get the info of the record's stream, and ask for that stream's records.
fn covers(permissions: &Permissions, record: &Record) -> bool {
    let stream = record.change.stream.as_str();
    let may_request =
        |endpoint: Endpoint| permissions.may_publish(endpoint.target(&[stream]).subject().as_bytes());
    !stream.is_empty() && may_request(Endpoint::StreamInfo) && may_request(Endpoint::StreamAudit)
}
