//! `LEVEE.SITE.ACCOUNTS` and `LEVEE.SITE.ACCOUNT.*`: the system account runs the site commands for other accounts.
//!
//! A request for another site crosses the link in the account that it is for. So it reaches only the accounts that both sites
//! list, and the other site need not know these endpoints.

use std::collections::BTreeSet;

use bytes::Bytes;
use levee_meta::remote_request;
use levee_meta::remote_request::REQUEST_TIMEOUT;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::api::endpoints::{Caller, Endpoint, Request};
use levee_protocol::api::site::{ACCOUNTS_PAGE, AccountLinks, AccountList, AccountRequest, StatusRequest};
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::ids::AccountName;

use crate::api::context::{ApiResult, Context};
use crate::api::internal;
use crate::api::site::body;
use crate::homes;

pub(super) fn handle(cx: &Context<'_>) -> ApiResult {
    let StatusRequest { offset, .. } = body(cx)?;
    let known = cx.jetstream.server.accounts();
    let page = known.with_streams().skip(offset).take(ACCOUNTS_PAGE);
    let accounts = page.map(|(account, _)| links_of(cx, &account)).collect();
    let total = known.with_streams().count();
    let has_only_clients = |account: &&AccountName| {
        offset == 0 && !known.may_have_streams(account) && homes::may_move(&cx.jetstream.server, account)
    };
    let others = known.names().filter(has_only_clients).map(|account| links_of(cx, account));
    let without_jetstream = others.filter(|links| !links.linked.is_empty()).collect();
    Ok(cx.request.endpoint.success(&AccountList { total, accounts, without_jetstream }))
}

fn links_of(cx: &Context<'_>, account: &AccountName) -> AccountLinks {
    let follows: BTreeSet<String> = cx.jetstream.nodes.meta().read(|meta| {
        let rules =
            meta.protect_rules().filter(|(owner, _)| owner == account).map(|(_, rule)| rule.from.as_str());
        let standbys = meta.streams(account).filter_map(|stream| stream.config.standby_of());
        rules.chain(standbys).map(str::to_owned).collect()
    });
    AccountLinks {
        account: account.as_str().to_owned(),
        linked: cx.jetstream.server.links().sites_of(account),
        follows: follows.into_iter().collect(),
    }
}

pub(super) async fn request(cx: &Context<'_>) -> ApiResult {
    let AccountRequest { site, request, body } =
        serde_json::from_slice(cx.body).map_err(ApiError::invalid_json)?;
    let account = AccountName::parse(cx.request.account).ok();
    let account = account.filter(|account| homes::may_move(&cx.jetstream.server, account));
    let account = account.ok_or_else(ApiError::not_enabled_for_account)?;
    // In its own account, a user would get around the permissions for the enclosed request.
    if account == *cx.account {
        return Err(ApiError::replication_refused("send requests for the user's own account directly"));
    }
    let subject = format!("{SUBJECT_START}{request}");
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let enclosed = Endpoint::parse(&subject, None).filter(|request| is_of_site_command(*request, &body));
    let enclosed =
        enclosed.ok_or_else(|| ApiError::replication_refused("the site commands make no such request"))?;
    let is_about_clients =
        matches!(enclosed.identify(&body).endpoint, Endpoint::ClientsStatus | Endpoint::ClientsMove);
    if !is_about_clients && !cx.jetstream.server.accounts().may_have_streams(&account) {
        return Err(ApiError::not_enabled_for_account());
    }
    if site.is_empty() {
        let client = ClientInfo { acc: account.as_str().to_owned(), ..cx.client.clone() };
        return internal::exchange(cx.jetstream, &account, &client, &subject, &body).await;
    }
    match remote_request::request(
        &cx.jetstream.server,
        &site,
        &account,
        &subject,
        Bytes::from(body),
        REQUEST_TIMEOUT,
    )
    .await
    {
        Ok(response) => Ok(response.into()),
        // As a response, so that this server does not retry what the other site has given up on.
        Err(error) => Ok(cx.request.endpoint.failure(&error)),
    }
}

/// The system account gets no access to messages this way, and creates and deletes nothing but standbys.
fn is_of_site_command(request: Request<'_>, body: &[u8]) -> bool {
    let endpoint = request.endpoint;
    match endpoint {
        Endpoint::StreamInfo | Endpoint::ConsumerList => true,
        Endpoint::StreamCreate => {
            serde_json::from_slice::<StreamConfig>(body).is_ok_and(|config| config.standby_of().is_some())
        }
        Endpoint::StreamDelete => request.identify(body).endpoint == Endpoint::SitePrune,
        Endpoint::SiteImport | Endpoint::SiteLeader | Endpoint::SiteRefresh => false,
        _ => endpoint.words().starts_with("LEVEE.SITE.") && endpoint.caller() == Caller::Anyone,
    }
}
