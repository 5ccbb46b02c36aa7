//! `$JS.API.STREAM.NAMES` and `$JS.API.STREAM.LIST`, from the meta leader.
//!
//! Some clients fail on a list that reports a stream as missing, so any replica may describe a leaderless
//! stream.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::envelope;
use levee_protocol::api::response::{LIST_PAGE, NAMES_PAGE, StreamList, StreamNames};
use levee_protocol::api::{ApiError, NamesRequest};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::subject::Filter;
use levee_replica::stream::{members, remote_info};

use crate::api::context::{ApiResult, Context};
use crate::api::stream_info;

/// Clients ask for the one stream of a subject to create a consumer on it, so they get the name of a partitioned stream. Without
/// a subject its partitions are listed, because tools go on to copy or inspect each.
pub(super) fn names(cx: &Context<'_>) -> ApiResult {
    let (request, streams) = requested(cx)?;
    let is_lookup = !request.subject.is_empty();
    let names: BTreeSet<&str> = streams
        .iter()
        .map(|one| if is_lookup { one.config.whole_name() } else { &one.config.name })
        .collect();
    let (total, offset) = (names.len(), offset_in(&request, names.len()));
    let page = names.into_iter().skip(offset).take(NAMES_PAGE).map(str::to_owned).collect();
    Ok(cx.request.endpoint.success(&StreamNames { total, offset, limit: NAMES_PAGE, streams: page }))
}

pub(super) async fn infos(cx: &Context<'_>) -> ApiResult {
    let (request, streams) = requested(cx)?;
    let offset = offset_in(&request, streams.len());
    let page: Vec<&StreamAssignment> = streams.iter().skip(offset).take(LIST_PAGE).collect();
    let led = page.iter().filter(|stream| members::may_be_led(&cx.jetstream.nodes, stream));
    let wanted = led.map(|stream| (stream.group, 0)).collect();
    let mut found = remote_info::from_leaders(&cx.jetstream.host, wanted, stream_info::LIST_TIMEOUT).await;
    let unled: Vec<&StreamAssignment> =
        page.iter().copied().filter(|stream| !found.contains_key(&stream.group)).collect();
    found.extend(remote_info::from_replicas(&cx.jetstream.host, &unled).await);
    let mut infos = Vec::new();
    let mut missing = Vec::new();
    for stream in page {
        match found.remove(&stream.group) {
            Some(info) => infos.push(info),
            // Clients advance the offset by the entries received, so omitting a stream would make them loop.
            None => {
                missing.push(stream.config.name.clone());
                infos.push(stream_info::without_leader(cx.jetstream, stream));
            }
        }
    }
    let (total, offline) = (streams.len(), BTreeMap::new());
    Ok(cx.request.endpoint.success(&StreamList {
        total,
        offset,
        limit: LIST_PAGE,
        streams: infos,
        missing,
        offline,
    }))
}

/// The request, and the account's streams that match the requested subject, sorted by name.
fn requested(cx: &Context<'_>) -> Result<(NamesRequest, Vec<StreamAssignment>), ApiError> {
    let request: NamesRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let wanted = Filter::parse(&request.subject);
    let has_subject = |stream: &StreamAssignment| {
        if request.subject.is_empty() {
            return true;
        }
        // An invalid subject matches no stream.
        let Ok(wanted) = &wanted else { return false };
        let mut subjects = stream.config.subjects.iter();
        subjects.any(|subject| Filter::parse(subject).is_ok_and(|subject| subject.collides(wanted)))
    };
    let mut streams: Vec<StreamAssignment> =
        cx.jetstream.nodes.meta().read(|machine| {
            machine.streams(cx.account).filter(|stream| has_subject(stream)).cloned().collect()
        });
    streams.sort_by(|a, b| a.config.name.cmp(&b.config.name));
    Ok((request, streams))
}

fn offset_in(request: &NamesRequest, total: usize) -> usize {
    usize::try_from(request.offset).unwrap_or(0).min(total)
}
