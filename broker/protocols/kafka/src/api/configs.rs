//! DescribeConfigs, AlterConfigs and IncrementalAlterConfigs. A broker's configs are read-only.

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult as Described, DescribeConfigsResult,
};
use kafka_protocol::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use levee_kafka_wire::configs::in_effect;
use levee_protocol::api::StreamConfig;
use levee_protocol::api::endpoints::Endpoint;

use crate::api::admin;
use crate::error::{Code, Refusal};
use crate::server::Server;
use crate::topic_config::{self, Configs, Kind, MESSAGE_BYTES_DEFAULT, items};
use crate::topics::stream_name;
use crate::user::User;

/// Types of resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// Where a value comes from.
const SET_ON_TOPIC: i8 = 1;
const SET_IN_FILE: i8 = 4;
const DEFAULT: i8 = 5;
/// Operations.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
/// The items of lists are compared pairwise.
const VALUE_BYTES_MAX: usize = 1024;
/// Of the values in one response. A stream's metadata may have long ones, and a request may repeat a topic.
const DESCRIBED_BYTES_MAX: usize = 8 << 20;

pub(super) fn invalid(why: String) -> Refusal {
    Refusal::new(Code::InvalidConfig, why)
}

fn described(name: &'static str, kind: Kind, value: String, source: i8) -> Described {
    Described::default()
        .with_name(name.into())
        .with_config_type(kind.number())
        .with_value(Some(value.into()))
        .with_config_source(source)
}

pub(super) fn of_topic(stream: &StreamConfig) -> Vec<Described> {
    let source = |is_set| if is_set { SET_ON_TOPIC } else { DEFAULT };
    in_effect(stream).map(|one| described(one.name, one.kind, one.value, source(one.is_set))).collect()
}

fn of_broker(server: &Server) -> Vec<Described> {
    let settings = server.settings.load();
    let all = [
        ("auto.create.topics.enable", Kind::Boolean, settings.auto_create_topics.to_string()),
        ("default.replication.factor", Kind::Int, server.default_replicas().to_string()),
        ("delete.topic.enable", Kind::Boolean, true.to_string()),
        ("message.max.bytes", Kind::Int, MESSAGE_BYTES_DEFAULT.to_string()),
        ("num.partitions", Kind::Int, settings.default_partitions.to_string()),
    ];
    all.map(|(name, kind, value)| described(name, kind, value, SET_IN_FILE).with_read_only(true)).into()
}

pub(super) fn describe(user: &User, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let (count, mut bytes) = (request.resources.len(), 0);
    let results = request.resources.into_iter().map(|resource| {
        let outcome = admin::check_resource_count(count).and_then(|()| {
            if bytes > DESCRIBED_BYTES_MAX {
                return Err(Refusal::new(
                    Code::InvalidRequest,
                    "the response is too large; ask for fewer resources",
                ));
            }
            describe_one(user, &resource)
        });
        let values = outcome.iter().flatten().filter_map(|config| config.value.as_ref());
        bytes += values.map(|value| value.len()).sum::<usize>();
        let (code, message) = Refusal::fields(&outcome);
        DescribeConfigsResult::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name)
            .with_error_code(code)
            .with_error_message(message)
            .with_configs(outcome.unwrap_or_default())
    });
    DescribeConfigsResponse::default().with_results(results.collect())
}

fn describe_one(user: &User, resource: &DescribeConfigsResource) -> Result<Vec<Described>, Refusal> {
    let (server, name) = (&user.server, &resource.resource_name);
    let mut configs = match resource.resource_type {
        TOPIC => {
            user.require(Endpoint::StreamInfo, &[&stream_name(name)?])?;
            of_topic(&server.config(&server.topic(&user.account.name, name)?)?)
        }
        BROKER => of_broker(server),
        _ => return Err(Refusal::new(Code::InvalidRequest, "only topics and brokers have configs")),
    };
    if let Some(wanted) = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
        configs.retain(|config| wanted.contains(&config.name));
    }
    Ok(configs)
}

async fn change(
    user: &User,
    kind: i8,
    name: &str,
    is_dry_run: bool,
    edit: impl FnOnce(&mut Configs) -> Result<(), String>,
) -> Result<(), Refusal> {
    if kind != TOPIC {
        return Err(Refusal::new(
            Code::InvalidRequest,
            "only a topic's configs can be changed; a server's are in its configuration file",
        ));
    }
    let apply = |stream: &mut StreamConfig| {
        let mut configs = topic_config::of_stream(stream);
        edit(&mut configs).and_then(|()| topic_config::replace(stream, configs)).map_err(invalid)
    };
    admin::update(user, name, is_dry_run, None, apply).await
}

pub(super) async fn alter(user: &User, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut response = AlterConfigsResponse::default();
    for resource in request.resources {
        let replace = |configs: &mut Configs| {
            *configs = resource
                .configs
                .iter()
                .filter_map(|one| Some((one.name.to_string(), one.value.as_ref()?.to_string())))
                .collect();
            Ok(())
        };
        let (kind, name) = (resource.resource_type, resource.resource_name);
        let (code, message) =
            Refusal::fields(&change(user, kind, &name, request.validate_only, replace).await);
        let result = alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(kind)
            .with_resource_name(name);
        response.responses.push(result.with_error_code(code).with_error_message(message));
    }
    response
}

pub(super) async fn alter_incrementally(
    user: &User,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut response = IncrementalAlterConfigsResponse::default();
    for resource in request.resources {
        let edit = |configs: &mut Configs| resource.configs.iter().try_for_each(|one| operate(configs, one));
        let (kind, name) = (resource.resource_type, resource.resource_name);
        let (code, message) = Refusal::fields(&change(user, kind, &name, request.validate_only, edit).await);
        let result = incremental_alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(kind)
            .with_resource_name(name);
        response.responses.push(result.with_error_code(code).with_error_message(message));
    }
    response
}

fn operate(
    configs: &mut Configs,
    AlterableConfig { name, config_operation, value, .. }: &AlterableConfig,
) -> Result<(), String> {
    let ((kind, default), value) = (topic_config::describe(name)?, value.as_deref().unwrap_or_default());
    let before = configs.remove(name.as_str()).unwrap_or_else(|| default.to_owned());
    if before.len() + value.len() > VALUE_BYTES_MAX {
        return Err(format!("the topic config {name} has more than {VALUE_BYTES_MAX} bytes"));
    }
    let others = items(&before).filter(|old| items(value).all(|new| new != *old));
    let after = match (*config_operation, kind) {
        (SET, _) => value.to_owned(),
        (DELETE, _) => return Ok(()),
        (APPEND, Kind::ListOf(_)) => others.chain(items(value)).collect::<Vec<_>>().join(","),
        (SUBTRACT, Kind::ListOf(_)) => others.collect::<Vec<_>>().join(","),
        _ => return Err(format!("the topic config {name} can only be set or deleted")),
    };
    configs.insert(name.to_string(), after);
    Ok(())
}
