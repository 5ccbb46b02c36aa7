//! Which streams an erasure goes through, and which others may have copies of its messages.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use levee_protocol::api::consumer_policy::DEFAULT_DEAD_LETTER;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::erasure::{Copies, NAMED_STREAMS_MAX, Plan, PlanRequest, Selection, Step};
use levee_protocol::api::response::MessageFound;
use levee_protocol::api::site::DIVERGED_FROM_KEY;
use levee_protocol::api::{ApiError, BucketKind, StreamConfig, code};
use levee_protocol::graph::{self, EdgeKind, Graph, Node, Trigger};
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{self, Filter};
use levee_protocol::topic::is_or_partition_of;
use levee_upkeep::erasure;
use serde::Deserialize;
use serde_json::json;

use super::{account, body, streams};
use crate::api::context::{ApiResult, Context};
use crate::api::site;

pub(in crate::api) async fn plan(cx: &Context<'_>) -> ApiResult {
    let (account, PlanRequest { subject, dead_letters: named }) = (account(cx)?, body(cx)?);
    let (name, selection) = (cx.request.stream, Selection::of_subject(&subject));
    let filter = selection.check()?;
    if named.len() > NAMED_STREAMS_MAX {
        let reason = format_args!("it names more than {NAMED_STREAMS_MAX} streams of dead letters");
        return Err(ApiError::erasure_refused(reason));
    }
    let own = streams(cx, &account, name)?;
    let surveys: Vec<_> =
        own.iter().map(|stream| erasure::survey(&cx.jetstream.server, stream.group, &selection)).collect();
    let surveys = try_join_all(surveys).await?;

    let config = &own[0].config;
    let mut steps: Vec<Step> = chunks(cx, &account, config, &filter).await?.into_iter().collect();
    let mut subjects = Vec::new();
    for (stream, survey) in own.iter().zip(surveys) {
        let (stream, selection) = (stream.config.name.clone(), selection.clone());
        steps.push(Step { stream, selection, messages: survey.messages });
        subjects.extend(survey.dead_letters);
    }
    subjects.extend(config.metadata.get(DEFAULT_DEAD_LETTER).cloned());

    let (configs, resources, last_backup) = cx.jetstream.nodes.meta().read(|meta| {
        let configs: Vec<StreamConfig> = meta.streams(&account).map(|one| one.config.clone()).collect();
        (configs, site::buses_and_triggers(meta, &account), meta.last_backup())
    });
    let buses = resources.iter().filter(|one| one.stream == config.whole_name());
    let buses: Vec<&str> = buses.filter_map(graph::bus_name).collect();
    if let Some(unknown) = named.iter().find(|name| !configs.iter().any(|one| is_named(one, name))) {
        return Err(ApiError::erasure_refused(format_args!("there is no stream {unknown:?}")));
    }
    let letters = Selection { dead_letters_of: name.to_owned(), ..selection.clone() };
    let attempts = Selection { is_attempts: true, ..selection };
    for other in &configs {
        let is_of_bus = |stream: fn(&str) -> String| buses.iter().any(|bus| is_named(other, &stream(bus)));
        let has_letters = subjects.iter().any(|subject| captures(other, subject))
            || named.iter().any(|name| is_named(other, name))
            || is_of_bus(graph::dead_letter_stream);
        let selections = [(has_letters, &letters), (is_of_bus(graph::attempts_stream), &attempts)];
        for (_, selection) in selections.into_iter().filter(|(applies, _)| *applies) {
            steps.push(Step { stream: other.name.clone(), selection: selection.clone(), messages: None });
        }
    }

    let nodes = configs.iter().map(|config| Node { config, dead_letters: &[] });
    let graph = Graph::new(cx.jetstream.nodes.domain(), nodes, &Trigger::among(&resources));
    let has_matches = steps.iter().any(|step| step.messages > Some(0));
    let is_captured = has_matches || may_store(config, &subject);
    let copies = copies(&graph, &configs, &steps).into_iter().collect();
    Ok(cx.request.endpoint.success(&Plan { steps, copies, is_captured, last_backup }))
}

fn is_named(config: &StreamConfig, name: &str) -> bool {
    is_or_partition_of(&config.name, name)
}

fn captures(config: &StreamConfig, filter: &str) -> bool {
    config.subjects.iter().any(|own| subject::collides(own.as_bytes(), filter.as_bytes()))
}

/// Whether the stream could store a message under such a subject.
fn may_store(config: &StreamConfig, filter: &str) -> bool {
    let is_transformed = config.subject_transform.as_ref().map(|transform| {
        transform.src.is_empty() || subject::is_subset(filter.as_bytes(), transform.src.as_bytes())
    });
    config.origins().next().is_some() || is_transformed.map_or_else(|| captures(config, filter), |is| !is)
}

/// In an object store, the step for the chunks of the object that `filter` names. It comes first, because only the object's
/// description names them.
async fn chunks(
    cx: &Context<'_>,
    account: &AccountName,
    config: &StreamConfig,
    filter: &Filter,
) -> Result<Option<Step>, ApiError> {
    #[derive(Deserialize)]
    struct Description {
        nuid: String,
    }

    let covers = |own: &String| subject::is_subset(own.as_bytes(), filter.as_bytes());
    if config.bucket_kind() != Some(BucketKind::ObjectStore) || config.subjects.iter().all(covers) {
        return Ok(None);
    }
    let tokens: Vec<&str> = filter.tokens().collect();
    let (["$O", bucket, "M", name, ..], true) = (&tokens[..], filter.is_literal()) else {
        return Err(ApiError::erasure_refused(
            "in an object store, name one object as $O.<bucket>.M.<its name in base64url>, or all with >",
        ));
    };
    let request = json!({ "last_by_subj": filter.as_str() });
    let found = match cx.jetstream.local_api.send(account, Endpoint::MessageGet, &config.name, &request).await
    {
        Ok(MessageFound { message }) => message,
        // Many encoders leave out the padding, and the client libraries do not.
        Err(error) if error.err_code == code::NO_MESSAGE_FOUND && !name.len().is_multiple_of(4) => {
            return Err(ApiError::erasure_refused(
                "no object has this subject: pad its name in base64url with = to a multiple of four characters",
            ));
        }
        Err(error) if error.err_code == code::NO_MESSAGE_FOUND => return Ok(None),
        Err(error) => return Err(error),
    };
    let Ok(Description { nuid }) = serde_json::from_slice(&found.payload) else { return Ok(None) };
    // A client wrote the description, and a wildcard would erase the chunks of other objects.
    let subject = format!("$O.{bucket}.C.{nuid}");
    let step =
        Step { stream: config.name.clone(), selection: Selection::of_subject(&subject), messages: None };
    Ok(subject::is_valid_literal(subject.as_bytes()).then_some(step))
}

/// The streams that get messages from those of the steps, directly or through others.
fn copies(graph: &Graph, configs: &[StreamConfig], steps: &[Step]) -> BTreeSet<Copies> {
    let whole = |name: &str| {
        configs.iter().find(|one| one.name == name).map_or(name, StreamConfig::whole_name).to_owned()
    };
    let erased: BTreeSet<&str> = steps.iter().map(|step| step.stream.as_str()).collect();
    let (mut seen, mut copies) = (erased.clone(), BTreeSet::new());
    let mut ahead: Vec<&str> = erased.iter().copied().collect();
    while let Some(from) = ahead.pop() {
        let edges = graph.edges().filter(|edge| edge.from == from).filter_map(|edge| {
            let relation = match edge.kind {
                EdgeKind::Reader(reading) if reading.mirrors => "mirrors",
                EdgeKind::Reader(_) => "sources",
                EdgeKind::Republish => "stores what is republished by",
                EdgeKind::Trigger => "is the sink of a trigger on",
                EdgeKind::DeadLetter if !erased.contains(edge.to.as_str()) => "has dead letters of",
                // The other edges carry no message.
                _ => return None,
            };
            Some((edge.to.as_str(), relation))
        });
        let has_diverged = |one: &&StreamConfig| {
            one.metadata.get(DIVERGED_FROM_KEY).is_some_and(|former| is_or_partition_of(from, former))
        };
        let diverged =
            configs.iter().filter(has_diverged).map(|one| (one.name.as_str(), "has diverged from"));
        for (to, relation) in edges.chain(diverged) {
            copies.insert(Copies { stream: whole(to), relation: format!("{relation} {}", whole(from)) });
            ahead.extend(seen.insert(to).then_some(to));
        }
    }
    copies
}
