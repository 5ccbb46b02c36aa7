//! The route of inbound webhooks. The signature authenticates the request, and so selects the account.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::Response;
use http::StatusCode;
use levee_events::hook::Delivery;
use levee_events::resource::HookSpec;
use levee_protocol::ids::AccountName;
use levee_runtime::clock;

use super::store::{Carried, Stored};
use super::{fresh_id, publish_one};
use crate::catalog::{self, Entry, Snapshot};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::{body, shares};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Receive a provider's webhook.
///
/// It needs no NATS credentials. The signature is verified over the raw body, and the provider's delivery id deduplicates.
#[utoipa::path(
    post, path = "/v1/hooks/{name}", tag = "events", operation_id = "receive_webhook", security(()),
    params(("name" = String, Path)),
    request_body(content(("*/*"))),
    responses(
        (status = 202, description = "Committed", body = Stored),
        (status = "default", description = "Not stored", body = Problem, content_type = "application/problem+json"),
    )
)]
pub(crate) async fn receive(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    let hooks = find(&gateway, &name).await?;
    let (head, body) = request.into_parts();
    let (limit, now) = (gateway.sessions.limits().max_payload, gateway.sessions.now());
    let body = body::read_unverified(&gateway.shares, body, limit).await?;
    let (account, hook, _body, event) = {
        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        let is_signed = |hook: &HookSpec| {
            hook.secrets.iter().any(|secret| {
                hook.dialect.verifies(secret, &Delivery { header: &header, body: &body.bytes, now })
            })
        };
        let signed = hooks.iter().find(|(_, hook)| is_signed(&hook.value)).cloned();
        let (account, hook) = signed.ok_or_else(|| refuse_unsigned(&gateway, &name, &hooks))?;
        shares::request::authenticated(&gateway.shares, &head.extensions, &account)?;
        let body = body.verified(&gateway.shares, &account)?.decoded(&head.headers, limit)?;
        let event = hook.value.dialect.event(
            &name,
            &Delivery { header: &header, body: &body.bytes, now },
            &fresh_id(),
        )?;
        (account, hook, body, event)
    };
    let client = gateway.settings().access.on_behalf_of(&account, &hook).await?;
    let bus = catalog::bus(&gateway, &account, &hook.value.bus).await?;
    let response = publish_one(&gateway, &client, &bus, event, &Carried::of_request(&head.headers)?).await;
    response.inspect_err(|problem| bus.bus.value.metrics.count_refusal(problem.status))
}

/// Counts and logs a wrong signature. Only a right one selects an account, so this concerns every hook of the name.
fn refuse_unsigned(gateway: &Gateway, name: &str, hooks: &[(AccountName, Arc<Entry<HookSpec>>)]) -> Problem {
    let problem = Problem::new(StatusCode::UNAUTHORIZED, "the signature is missing, wrong or expired");
    let catalog = gateway.catalog.snapshot();
    for (account, hook) in hooks {
        if let Some(node) = catalog.find_bus(account, &hook.value.bus) {
            node.bus.value.metrics.count_refusal(problem.status);
        }
        let last = hook.warned_at.load(Ordering::Relaxed);
        if last == 0 || clock::since(last) >= WARNING_INTERVAL {
            hook.warned_at.store(clock::ticks().max(1), Ordering::Relaxed);
            tracing::warn!("hook '{account} > {name}' refused a request: {}", problem.detail);
        }
    }
    problem
}

/// The hooks of this name, in any account; at least one.
pub(super) async fn find(
    gateway: &Arc<Gateway>,
    name: &str,
) -> Result<Vec<(AccountName, Arc<Entry<HookSpec>>)>, Problem> {
    let mut hooks = named(&gateway.catalog.snapshot(), name);
    if hooks.is_empty() {
        hooks = named(&*catalog::current(gateway).await?, name);
    }
    if hooks.is_empty() {
        return Err(Problem::not_found("hook", name));
    }
    Ok(hooks)
}

fn named(snapshot: &Snapshot, name: &str) -> Vec<(AccountName, Arc<Entry<HookSpec>>)> {
    snapshot
        .0
        .iter()
        .filter_map(|(account, resources)| Some((account.clone(), Arc::clone(resources.hooks.get(name)?))))
        .collect()
}
