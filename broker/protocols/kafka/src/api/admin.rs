//! CreateTopics, DeleteTopics and CreatePartitions, as requests of the JetStream API.

use std::time::Duration;

use futures::future::join_all;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse,
};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::kept_options::Metadata;
use levee_protocol::api::{StreamConfig, call};
use levee_protocol::topic::{PARTITIONS_KEY, PARTITIONS_MAX, in_effect};
use levee_runtime::clock;
use tokio::time::Instant;
use uuid::Uuid;

use crate::api::{configs, metadata};
use crate::error::{Code, Refusal};
use crate::topic_config::{self, Configs};
use crate::topics::stream_name;
use crate::user::User;

/// Each one's response lists all its configs.
pub(super) const RESOURCES_MAX: usize = 4096;
/// The topics of a request share its timeout.
const CONCURRENT_TOPICS: usize = 8;
const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// An empty topic with such a name would let the tools that read it run, and find nothing.
pub(super) const INTERNAL_TOPICS: [&str; 3] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// What is not set has the server's default.
#[derive(Default)]
pub(super) struct NewTopic {
    partitions: Option<i64>,
    replicas: Option<i64>,
    configs: Configs,
    is_dry_run: bool,
    deadline: Option<Instant>,
}

pub(super) fn check_resource_count(count: usize) -> Result<(), Refusal> {
    if count <= RESOURCES_MAX {
        return Ok(());
    }
    Err(Refusal::new(Code::InvalidRequest, format_args!("a request names at most {RESOURCES_MAX} resources")))
}

pub(super) async fn create(user: &User, name: &str, new: NewTopic) -> Result<StreamConfig, Refusal> {
    let (server, stream) = (&user.server, stream_name(name)?);
    user.require(Endpoint::StreamCreate, &[&stream])?;
    if server.topic(&user.account.name, name).is_ok() {
        return Err(Refusal::new(Code::TopicAlreadyExists, format_args!("Topic '{name}' already exists.")));
    }
    if INTERNAL_TOPICS.contains(&name) {
        return Err(Refusal::new(
            Code::InvalidRequest,
            format_args!("{name} is internal to Kafka, and Levee does not have it"),
        ));
    }
    let partitions =
        partition_count(new.partitions.unwrap_or_else(|| server.settings.load().default_partitions), 1)?;
    let (replicas, servers) = (
        new.replicas.unwrap_or_else(|| server.default_replicas()),
        server.jetstream.nodes.cluster_size() as i64,
    );
    if !(1..=servers).contains(&replicas) {
        return Err(Refusal::new(
            Code::InvalidReplicationFactor,
            format_args!("the replication factor must be from 1 to {servers}, the number of servers"),
        ));
    }
    // Two replicas tolerate a failure in Kafka, and none under Raft.
    let replicas = if replicas == 2 { servers.min(3) } else { replicas };
    let config = topic_config::new_stream(&stream, partitions, replicas as i32, &new.configs)
        .map_err(configs::invalid)?;
    if !new.is_dry_run {
        let mut request = topic_config::request(&config, &Metadata::new());
        if new.replicas.or(server.settings.load().default_replicas).is_none() {
            request.num_replicas = 0;
        }
        user.call_until(&call::stream_create(&request), new.deadline).await?;
        report_unmet(user, name, &config, &StreamConfig::default());
    }
    Ok(config)
}

fn partition_count(count: i64, least: u32) -> Result<u32, Refusal> {
    let valid = u32::try_from(count).ok().filter(|count| (least..=PARTITIONS_MAX).contains(count));
    valid.ok_or_else(|| {
        Refusal::new(
            Code::InvalidPartitions,
            format_args!("the number of partitions must be from {least} to {PARTITIONS_MAX}"),
        )
    })
}

fn manual_placement() -> Refusal {
    Refusal::new(
        Code::InvalidReplicaAssignment,
        "Levee places replicas itself; use the stream's placement tags instead",
    )
}

pub(super) async fn create_topics(user: &User, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let (mut response, deadline) = (CreateTopicsResponse::default(), deadline(request.timeout_ms));
    let mut rest = &request.topics[..];
    while !rest.is_empty() {
        // A name that is repeated waits for its first creation, and then finds that the topic exists.
        let is_repeated = |at: &usize| rest[..*at].iter().any(|earlier| earlier.name == rest[*at].name);
        let count_max = rest.len().min(CONCURRENT_TOPICS);
        let (topics, later) = rest.split_at((1..count_max).find(is_repeated).unwrap_or(count_max));
        rest = later;
        let mut creations = Vec::new();
        for topic in topics {
            creations.push(create_topic(user, &request, topic, deadline));
        }
        for (outcome, topic) in join_all(creations).await.into_iter().zip(topics) {
            let (code, message) = Refusal::fields(&outcome);
            response.topics.push(
                outcome
                    .unwrap_or_default()
                    .with_name(topic.name.clone())
                    .with_error_code(code)
                    .with_error_message(message),
            );
        }
    }
    response
}

/// `None` if the client sets no timeout. It then gets the outcome of one attempt.
pub(super) fn deadline(timeout_ms: i32) -> Option<Instant> {
    let timeout = Duration::from_millis(u64::try_from(timeout_ms).ok().filter(|millis| *millis > 0)?);
    Some(clock::monotonic() + timeout.min(TIMEOUT_MAX))
}

async fn create_topic(
    user: &User,
    request: &CreateTopicsRequest,
    topic: &CreatableTopic,
    deadline: Option<Instant>,
) -> Result<CreatableTopicResult, Refusal> {
    check_resource_count(request.topics.len())?;
    if !topic.assignments.is_empty() {
        return Err(manual_placement());
    }
    let [partitions, replicas] = [topic.num_partitions.into(), topic.replication_factor.into()]
        .map(|count: i64| (count != -1).then_some(count));
    let configs = topic
        .configs
        .iter()
        .filter_map(|one| Some((one.name.to_string(), one.value.as_ref()?.to_string())))
        .collect();
    let config = create(
        user,
        &topic.name,
        NewTopic { partitions, replicas, configs, is_dry_run: request.validate_only, deadline },
    )
    .await?;
    let id = match user.server.topic(&user.account.name, &topic.name) {
        Ok(created) => created.id(&user.server.positions(created.groups().take(1).collect()).await),
        Err(_) => None,
    };
    let configs = configs::of_topic(&config).into_iter().map(|one| {
        CreatableTopicConfigs::default()
            .with_name(one.name)
            .with_value(one.value)
            .with_config_source(one.config_source)
    });
    Ok(CreatableTopicResult::default()
        .with_topic_id(id.unwrap_or_default())
        .with_num_partitions(config.partition_count().cast_signed())
        .with_replication_factor(config.num_replicas as i16)
        .with_configs(Some(configs.collect())))
}

pub(super) async fn delete_topics(user: &User, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let names = metadata::names_by_id(user, request.topics.iter().any(|topic| topic.name.is_none())).await;
    let mut asked: Vec<_> = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil())).collect();
    asked.extend(
        request
            .topics
            .into_iter()
            .map(|topic| (topic.name.or_else(|| names.get(&topic.topic_id).cloned()), topic.topic_id)),
    );
    let mut response = DeleteTopicsResponse::default();
    for (name, id) in asked {
        let deleted = async {
            let stream = stream_name(name.as_ref().ok_or(Code::UnknownTopicId)?)?;
            user.require(Endpoint::StreamDelete, &[&stream])?;
            user.call(&call::stream_delete(&stream)).await
        };
        let (code, message) = Refusal::fields(&deleted.await);
        response.responses.push(
            DeletableTopicResult::default()
                .with_name(name)
                .with_topic_id(id)
                .with_error_code(code)
                .with_error_message(message),
        );
    }
    response
}

pub(super) async fn create_partitions(
    user: &User,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let (mut response, deadline) = (CreatePartitionsResponse::default(), deadline(request.timeout_ms));
    for CreatePartitionsTopic { name, count, assignments, .. } in request.topics {
        let grow = |config: &mut StreamConfig| {
            let count = partition_count(count.into(), config.partition_count() + 1)?;
            config.metadata.insert(PARTITIONS_KEY.to_owned(), count.to_string());
            if assignments.is_some_and(|all| !all.is_empty()) { Err(manual_placement()) } else { Ok(()) }
        };
        let (code, message) =
            Refusal::fields(&update(user, &name, request.validate_only, deadline, grow).await);
        response.results.push(
            CreatePartitionsTopicResult::default()
                .with_name(name)
                .with_error_code(code)
                .with_error_message(message),
        );
    }
    response
}

/// Changes the configuration of a topic's stream.
pub(super) async fn update(
    user: &User,
    topic: &str,
    is_dry_run: bool,
    deadline: Option<Instant>,
    change: impl FnOnce(&mut StreamConfig) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    user.require(Endpoint::StreamUpdate, &[&stream_name(topic)?])?;
    let mut config = user.server.config(&user.server.topic(&user.account.name, topic)?)?;
    if let Some(site) = config.standby_of() {
        return Err(Refusal::new(
            Code::PolicyViolation,
            format_args!("the topic is a standby; change it in site {site}"),
        ));
    }
    let stored = config.clone();
    change(&mut config)?;
    levee_protocol::topic::check(&config).map_err(|error| configs::invalid(error.description))?;
    if !is_dry_run {
        let request = topic_config::request(&config, &stored.metadata);
        user.call_until(&call::stream_update(&request), deadline).await?;
        report_unmet(user, topic, &config, &stored);
    }
    Ok(())
}

/// Logs the new configs that promise more than the topic does, because Kafka's responses have no warnings.
fn report_unmet(user: &User, topic: &str, config: &StreamConfig, before: &StreamConfig) {
    let (account, max_payload) = (&user.account.name, user.max_payload);
    let reported = in_effect::ignored(before);
    for ignored in in_effect::ignored(config).iter().filter(|ignored| !reported.contains(ignored)) {
        tracing::warn!("Kafka topic {topic} of account {account}: {ignored}");
    }
    let [now, before] = [config, before].map(|one| topic_config::unreachable_message_bytes(one, max_payload));
    if let Some(bytes) = now.filter(|_| now != before) {
        tracing::warn!(
            "Kafka topic {topic} of account {account} has max.message.bytes={bytes}, but records over {max_payload} bytes are \
             refused: raise max_payload"
        );
    }
}
