//! Metadata and DescribeCluster. Any server answers them, and acts as the controller.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse, TopicName,
};
use levee_protocol::ids::{GroupId, NodeId};
use uuid::Uuid;

use crate::api::admin::{self, NewTopic};
use crate::brokers::{Broker, id_of};
use crate::error::{Code, Refusal};
use crate::server::Server;
use crate::topics::{Positions, Topic, is_served, leader_epoch, stream_name};
use crate::user::User;

const NO_BROKER: BrokerId = BrokerId(-1);
/// The client asks again for the others.
const CREATED_PER_REQUEST_MAX: usize = 16;
/// In DescribeCluster. The other type is that of KRaft controllers.
const BROKER_ENDPOINTS: i8 = 1;

pub(super) async fn metadata(user: &User, version: i16, request: MetadataRequest) -> MetadataResponse {
    let server = &user.server;
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    if let Some(asked) = request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        let may_create = request.allow_auto_topic_creation && server.settings.load().auto_create_topics;
        let mut creations = if may_create { CREATED_PER_REQUEST_MAX } else { 0 };
        let ids = names_by_id(user, asked.iter().any(|topic| !topic.topic_id.is_nil())).await;
        let mut seen = BTreeSet::new();
        for topic in asked {
            let name = topic
                .name
                .filter(|name| !name.is_empty() || topic.topic_id.is_nil())
                .or_else(|| ids.get(&topic.topic_id).cloned());
            let outcome = match &name {
                Some(name) if !seen.insert(name.clone()) => continue,
                Some(name) => find_or_create(user, name, &mut creations).await,
                None => Err(Code::UnknownTopicId.into()),
            };
            let error = MetadataResponseTopic::default().with_name(name).with_topic_id(topic.topic_id);
            match outcome {
                Ok(topic) => found.push(topic),
                Err(refusal) => failed.push(error.with_error_code(refusal.code.code())),
            }
        }
    } else {
        found = visible_topics(user);
    }
    let positions = server.positions(found.iter().flat_map(Topic::groups).collect()).await;
    let live = user.brokers().await;
    let topics = found.into_iter().map(|topic| {
        let partitions = (0..)
            .zip(&topic.partitions)
            .map(|(index, group)| partition(server, *group, &positions, &live).with_partition_index(index));
        MetadataResponseTopic::default()
            .with_topic_id(topic.id(&positions).unwrap_or_default())
            .with_partitions(partitions.collect())
            .with_name(Some(TopicName(topic.name.into())))
    });
    let brokers = live.values().cloned().map(|Broker { id, host, port }| {
        MetadataResponseBroker::default().with_node_id(id).with_host(host).with_port(port)
    });
    MetadataResponse::default()
        .with_topics(topics.chain(failed).collect())
        .with_brokers(brokers.collect())
        .with_cluster_id(Some(server.cluster_id().into()))
        .with_controller_id(controller(server, &live))
}

fn is_visible(user: &User, topic: &Topic) -> bool {
    user.client.permissions.is_none()
        || user.server.config(topic).is_ok_and(|config| user.may_see(&topic.stream, &config))
}

fn visible_topics(user: &User) -> Vec<Topic> {
    user.server.topics(&user.account.name).into_iter().filter(|topic| is_visible(user, topic)).collect()
}

/// The names of the user's topics, or none unless a request `has_ids`.
pub(super) async fn names_by_id(user: &User, has_ids: bool) -> BTreeMap<Uuid, TopicName> {
    let topics = if has_ids { visible_topics(user) } else { Vec::new() };
    user.server
        .with_ids(topics)
        .await
        .into_iter()
        .filter_map(|(id, topic)| Some((id?, TopicName(topic.name.into()))))
        .collect()
}

async fn find_or_create(user: &User, name: &str, creations: &mut usize) -> Result<Topic, Refusal> {
    let (server, account) = (&user.server, &user.account.name);
    let mut topic = server.topic(account, name);
    let is_unknown = topic.as_ref().is_err_and(|refusal| refusal.code == Code::UnknownTopicOrPartition);
    let may_create = *creations > 0 && !admin::INTERNAL_TOPICS.contains(&name);
    if is_unknown && may_create && server.stands_by_for(account).is_none() {
        *creations -= 1;
        // A topic in its place would lack the bus's subjects, and keep a restore from bringing the stream back.
        let stream = stream_name(name)?;
        if server.jetstream.nodes.meta().read(|meta| meta.is_stream_of_bus(account, &stream)) {
            return topic;
        }
        match admin::create(user, name, NewTopic::default()).await {
            Err(refusal) if refusal.code == Code::RequestTimedOut => {
                return Err(Code::LeaderNotAvailable.into());
            }
            Err(refusal) if refusal.code != Code::TopicAlreadyExists => return Err(refusal),
            _ => topic = server.topic(account, name),
        }
    }
    Some(topic?).filter(|topic| is_visible(user, topic)).ok_or_else(|| Code::TopicAuthorizationFailed.into())
}

fn partition(
    server: &Server,
    group: Option<GroupId>,
    positions: &Positions,
    live: &BTreeMap<NodeId, Broker>,
) -> MetadataResponsePartition {
    let (jetstream, position) = (&server.jetstream, group.and_then(|group| positions.get(&group)));
    let stream = jetstream.nodes.meta().read(|meta| {
        let stream = meta.stream_of_group(group?)?;
        Some((
            stream.replicas.clone(),
            position.is_some_and(|position| is_served(&stream.config, position.role)),
        ))
    });
    let (mut replicas, is_served) = stream.unwrap_or_default();
    let leader =
        group.filter(|_| is_served).and_then(|group| jetstream.server.directory().ready_leader(group));
    // Tools flag a leader that is not the first replica, the preferred one. Levee balances leaders itself.
    replicas.sort_by_key(|node| Some(*node) != leader);
    let is_in_sync = |node| {
        Some(node) == leader
            || group.is_some_and(|group| server.broker_states.is_in_sync(jetstream, node, group))
    };
    let leader = leader.and_then(|leader| live.get(&leader));
    let ids = |is_wanted: &dyn Fn(NodeId) -> bool| {
        replicas.iter().filter(|node| is_wanted(**node)).filter_map(|node| id_of(jetstream, *node)).collect()
    };
    MetadataResponsePartition::default()
        .with_error_code(if leader.is_some() { 0 } else { Code::LeaderNotAvailable.code() })
        .with_leader_id(leader.map_or(NO_BROKER, |leader| leader.id))
        .with_leader_epoch(position.map_or(-1, |position| leader_epoch(position.lineage.epoch())))
        .with_replica_nodes(ids(&|_| true))
        .with_isr_nodes(ids(&|node| live.contains_key(&node) && is_in_sync(node)))
        .with_offline_replicas(ids(&|node| !live.contains_key(&node)))
}

/// The meta leader saves a hop, and any other server would do.
fn controller(server: &Server, live: &BTreeMap<NodeId, Broker>) -> BrokerId {
    let mut candidates =
        server.jetstream.nodes.meta().leader().into_iter().chain([server.jetstream.nodes.node()]);
    candidates
        .find_map(|node| live.get(&node))
        .or_else(|| live.values().next())
        .map_or(NO_BROKER, |broker| broker.id)
}

pub(super) async fn describe_cluster(
    user: &User,
    request: &DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != BROKER_ENDPOINTS {
        return DescribeClusterResponse::default().with_error_code(Code::MismatchedEndpointType.code());
    }
    let (server, live) = (&user.server, user.brokers().await);
    let brokers = live.values().cloned().map(|Broker { id, host, port }| {
        DescribeClusterBroker::default().with_broker_id(id).with_host(host).with_port(port)
    });
    DescribeClusterResponse::default()
        .with_cluster_id(server.cluster_id().into())
        .with_controller_id(controller(server, &live))
        .with_brokers(brokers.collect())
}
