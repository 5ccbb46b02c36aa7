//! The requests of [`levee_protocol::api::site::clients`], from the meta leader.

use std::collections::BTreeSet;

use futures::future::join;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::clients::{
    Census, ClientsQuery, ClientsStatus, Detail, Home, MoveRequest, Moved, OTHERS_MAX,
};

use crate::api::context::{ApiResult, Context};
use crate::api::site::require_link;
use crate::homes::{self, IfUnreadable};
use crate::waiting_readers;

pub(super) async fn status(cx: &Context<'_>, ClientsQuery { clients }: ClientsQuery) -> ApiResult {
    let server = &cx.jetstream.server;
    let census = match clients {
        Detail::Home => Census::default(),
        Detail::Census => homes::call_servers(server, cx.account, None).await,
    };
    Ok(cx.request.endpoint.success(&ClientsStatus { home: homes::current(server, cx.account)?, census }))
}

pub(super) async fn move_clients(cx: &Context<'_>, request: MoveRequest) -> ApiResult {
    let server = &cx.jetstream.server;
    // A move replaces a stored home that does not parse.
    let before =
        homes::current(server, cx.account).unwrap_or_else(|_| server.router().homes().of(cx.account));
    let other = other_site(cx, &request, before.as_ref())?;
    let mut others: BTreeSet<String> = before.iter().flat_map(Home::sites).map(str::to_owned).collect();
    others.insert(request.from.clone());
    others.remove(&request.to);
    let home = Home {
        version: server
            .clock()
            .now()
            .0
            .max(before.as_ref().map_or(0, |before| before.version.saturating_add(1))),
        site: request.to.clone(),
        others,
        state: request.clients,
    };
    if home.others.len() > OTHERS_MAX {
        return Err(ApiError::replication_refused(format_args!(
            "the clients have left {OTHERS_MAX} sites already"
        )));
    }
    homes::store(server, cx.account, &home, IfUnreadable::Replace).await?;
    let confirmation = async {
        if request.confirm { homes::exchange(server, other, cx.account, Some(&home)).await } else { Ok(()) }
    };
    let (_, confirmed) = join(homes::call_servers(server, cx.account, Some(&home)), confirmation).await;
    if homes::current(server, cx.account)?.as_ref() != Some(&home) {
        // The other site had a later version. The request is retried, and then outbids it.
        return Err(ApiError::not_available());
    }
    if request.confirm && confirmed.is_ok() && home.site != other && home.refusal(other).is_some() {
        waiting_readers::fetch(cx.jetstream, other, cx.account).await;
    }
    Ok(cx.request.endpoint.success(&Moved { unconfirmed: confirmed.err().map(|error| error.description) }))
}

fn other_site<'a>(
    cx: &Context<'_>,
    request: &'a MoveRequest,
    before: Option<&Home>,
) -> Result<&'a str, ApiError> {
    let (here, from, to) = (cx.jetstream.nodes.domain(), request.from.as_str(), request.to.as_str());
    if (from == here) == (to == here) {
        return Err(ApiError::replication_refused(format_args!(
            "the clients must move between this site, {here}, and another one"
        )));
    }
    let other = if to == here { from } else { to };
    // A site that is lost for good may have been removed from the configuration.
    let is_known =
        before.is_some_and(|before| before.names(other))
            || cx.jetstream.nodes.meta().read(|meta| {
                meta.streams(cx.account).any(|stream| stream.config.standby_of() == Some(other))
            });
    if !is_known {
        require_link(cx, other)?;
    }
    Ok(other)
}
