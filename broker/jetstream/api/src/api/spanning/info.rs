//! Info, list and names of spanning consumers. Clients request an info before they consume, so a partition without a leader is left
//! out of the sums, and named in the metadata.

use std::collections::BTreeMap;

use levee_protocol::api::consumer_span::MISSING_KEY;
use levee_protocol::api::envelope;
use levee_protocol::api::lanes::ConsumerLanes;
use levee_protocol::api::response::{ConsumerList, ConsumerNames, NAMES_PAGE};
use levee_protocol::api::{ApiError, ConsumerConfig, ConsumerInfo, NamesRequest, SpanState, StreamInfo};
use levee_protocol::ids::ConsumerName;

use super::parts::{self, NAMES_MAX, Names, Operation, Partitioned};
use crate::api::context::{ApiResult, Context};

pub(super) async fn one(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    Ok(cx.request.endpoint.success(&of(cx, stream, &cx.consumer()?).await?))
}

/// The info for a response. A consumer is shown only once every partition keeps messages for it.
pub(super) async fn of(
    cx: &Context<'_>,
    stream: &Partitioned,
    name: &ConsumerName,
) -> Result<ConsumerInfo, ApiError> {
    match sums(cx, stream, std::slice::from_ref(name)).await?.pop() {
        Some((SpanState::Active, mut info)) => {
            info.config = info.config.map(|config| config.shown());
            Ok(info)
        }
        Some((SpanState::Creating, _)) => Err(ApiError::not_available()),
        Some((SpanState::Deleting, _)) | None => Err(ApiError::consumer_not_found()),
    }
}

/// Unlike an info, it fails unless every partition responds, because the missing one may have the flood.
pub(super) async fn lanes(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let operation = Operation::Lanes(cx.consumer()?);
    let responses = stream.call_all::<ConsumerLanes>(cx.jetstream, &operation).await;
    let mut parts = responses.into_iter().map(|(_, part)| part);
    let mut sum = parts.next().ok_or_else(ApiError::not_available)??;
    for part in parts {
        sum.add_part(part?);
    }
    sum.keep_largest();
    Ok(cx.request.endpoint.success(&sum))
}

pub(super) async fn names(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    let (offset, names) = requested(cx, stream).await?;
    let consumers = names.iter().skip(offset).take(NAMES_PAGE).map(ToString::to_string).collect();
    Ok(cx.request.endpoint.success(&ConsumerNames {
        total: names.len(),
        offset,
        limit: NAMES_PAGE,
        consumers,
    }))
}

pub(super) async fn list(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    let (offset, names) = requested(cx, stream).await?;
    let page = &names[offset..names.len().min(offset + NAMES_MAX)];
    let consumers = if page.is_empty() { Vec::new() } else { sums(cx, stream, page).await? };
    Ok(cx.request.endpoint.success(&ConsumerList {
        total: names.len(),
        offset,
        limit: NAMES_MAX,
        consumers: consumers.into_iter().map(|(_, info)| info).collect(),
        missing: Vec::new(),
        offline: BTreeMap::new(),
    }))
}

/// Corrects the sum of the partitions' consumers, which has each spanning one many times.
pub(in crate::api) async fn count_once(cx: &Context<'_>, info: &mut StreamInfo) {
    let stream = Partitioned::find(cx.jetstream, cx.account, &info.config.name);
    let Some(stream) = stream.filter(|_| info.state.consumer_count > 0) else { return };
    let responses = stream.call_all::<Names>(cx.jetstream, &Operation::Names).await;
    // They count in the lowest partition that responds.
    for names in responses.into_iter().filter_map(|(_, names)| names.ok()).skip(1) {
        info.state.consumer_count = info.state.consumer_count.saturating_sub(names.parts.len() as u64);
    }
}

/// The offset of a request, and all names. They come from the first partition, or else from any other.
async fn requested(cx: &Context<'_>, stream: &Partitioned) -> Result<(usize, Vec<ConsumerName>), ApiError> {
    let request: NamesRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let mut found: Option<Names> = None;
    if let Some(first) = stream.first() {
        found = parts::call(cx.jetstream, first, &Operation::Names).await.ok();
    }
    if found.is_none() {
        let all = stream.call_all::<Names>(cx.jetstream, &Operation::Names).await;
        found = all.into_iter().find_map(|(_, names)| names.ok());
    }
    let parts = found.ok_or_else(ApiError::not_available)?.parts.into_iter();
    let names: Vec<ConsumerName> =
        parts.filter(|(_, state)| *state != SpanState::Deleting).map(|(name, _)| name).collect();
    Ok((usize::try_from(request.offset).unwrap_or(0).min(names.len()), names))
}

/// The states and infos of those of these consumers that exist, by name. The lowest partition supplies all but the counts.
async fn sums(
    cx: &Context<'_>,
    stream: &Partitioned,
    names: &[ConsumerName],
) -> Result<Vec<(SpanState, ConsumerInfo)>, ApiError> {
    let responses =
        stream.call_all::<Vec<ConsumerInfo>>(cx.jetstream, &Operation::Infos(names.to_vec())).await;
    if responses.iter().all(|(_, infos)| infos.is_err()) {
        return Err(ApiError::not_available());
    }
    let mut sums: BTreeMap<String, (ConsumerInfo, Vec<u32>)> = BTreeMap::new();
    for (index, infos) in responses {
        for part in infos.unwrap_or_default() {
            if let Some((sum, counted)) = sums.get_mut(&part.name) {
                sum.add_part(&part);
                counted.push(index);
            } else {
                sums.insert(part.name.clone(), (part, vec![index]));
            }
        }
    }
    let finish = |(mut sum, counted): (ConsumerInfo, Vec<u32>)| {
        let state = sum.config.as_ref().and_then(ConsumerConfig::span).unwrap_or(SpanState::Active);
        let missing =
            (0..stream.config.partition_count()).filter(|index| counted.binary_search(index).is_err());
        let missing: Vec<String> = missing.map(|index| index.to_string()).collect();
        sum.config = sum.config.as_ref().map(ConsumerConfig::shared);
        if let Some(config) = sum.config.as_mut().filter(|_| !missing.is_empty()) {
            config.metadata.insert(MISSING_KEY.to_owned(), missing.join(","));
        }
        cx.request.stream.clone_into(&mut sum.stream_name);
        (state, sum)
    };
    Ok(sums.into_values().map(finish).collect())
}
