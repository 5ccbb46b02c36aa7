//! A trigger: which events of a bus go to which sink, and how.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use utoipa::{PartialSchema as _, ToSchema};

use super::{field, rotating};
use crate::Invalid;
use crate::delivery::{BACKOFF_MAX, Backoff, Policy, make_storable, parse_duration};
use crate::filter::Filter;
use crate::json::convert;
use crate::signature::Key;
use crate::sink::Sink;
use crate::transform::Transform;

const IN_FLIGHT_MAX: u32 = 1024;

/// A trigger.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TriggerSpec {
    /// All of them must match. Each has one dialect: `exact`, `prefix`, `suffix`, `all`, `any`, `not`, `cesql`, `subject` or `data`.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    pub filters: Vec<Value>,
    /// Knative's older form, which applies if `filters` is empty.
    #[schema(inline)]
    pub filter: Option<AttributeFilter>,
    /// An `http(s)://` URL, `bus:<name>` or `subject:<subject>`.
    pub sink: String,
    /// Retries and dead letters.
    #[serde(default)]
    pub delivery: DeliverySpec,
    /// How a webhook gets the event.
    #[serde(default)]
    pub format: Format,
    /// Where a new trigger starts.
    pub from: Option<StartSpec>,
    /// The limit on concurrent requests, from 1 to 1024. By default 64.
    pub max_in_flight: Option<u32>,
    /// Which events are delivered one after the other.
    #[serde(default)]
    pub order: Order,
    /// A jq program over the structured event.
    pub transform: Option<String>,
    /// The credentials for a webhook.
    pub auth: Option<Auth>,
    /// Signs requests as Standard Webhooks.
    pub signing: Option<Signing>,
}

impl TriggerSpec {
    /// Reads the document of a trigger.
    pub fn parse(document: &Value) -> Result<Self, Invalid> {
        let spec: Self = convert(document)?;
        spec.auth.iter().try_for_each(Auth::check)?;
        Ok(spec)
    }

    /// Gives the durations in a trigger's document their stored form.
    pub fn make_storable(document: &mut Value) {
        make_storable(document, &["/delivery/backoffDelay", "/delivery/timeout", "/delivery/retryAfterMax"]);
    }
}

/// Attributes and their exact values. An empty value matches any.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttributeFilter {
    #[serde(default)]
    attributes: BTreeMap<String, String>,
}

/// Retries and dead letters, in Knative's terms. Durations are ISO 8601 or short, such as `200ms`.
#[derive(Clone, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DeliverySpec {
    /// Retries after the first attempt. By default 10.
    pub retry: Option<u32>,
    /// How the delay grows.
    #[serde(default)]
    pub backoff_policy: Backoff,
    /// The delay before the first retry. By default `PT0.2S`.
    pub backoff_delay: Option<String>,
    /// The timeout of a request. By default `PT30S`.
    pub timeout: Option<String>,
    /// The cap on a sink's `Retry-After`.
    pub retry_after_max: Option<String>,
    /// Where failed events go. By default the bus's dead-letter stream.
    pub dead_letter_sink: Option<String>,
    /// What happens while the sink refuses all events.
    #[serde(default, deserialize_with = "not_null")]
    #[schema(schema_with = OnOutage::schema)]
    pub on_outage: Option<OnOutage>,
}

/// What happens to events while the sink refuses all of them. By default `hold`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum OnOutage {
    /// They use up their retries.
    DeadLetter,
    /// They wait, and the trigger probes the sink. An event becomes a dead letter if it is itself to blame, or past a limit of its stream.
    Hold,
}

/// The HTTP mode of deliveries.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Attributes in headers, data in the body.
    #[default]
    Binary,
    /// The whole event as JSON.
    Json,
}

/// The order of deliveries.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    /// Concurrent.
    #[default]
    None,
    /// One at a time among the events with the same `partitionkey`.
    Key,
}

/// `new`, `all`, an RFC 3339 time, or a sequence.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected new, all, a sequence or an RFC 3339 time")]
pub enum StartSpec {
    /// A sequence.
    Sequence(u64),
    /// A keyword or a time.
    Text(String),
}

/// Where reading a stream starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Start {
    /// After the last message.
    New,
    /// At the last message.
    Last,
    /// At the first message.
    All,
    /// At this sequence.
    Sequence(u64),
    /// At the first message of this time or later.
    Time(Timestamp),
}

impl Start {
    /// Parses a keyword, a sequence or an RFC 3339 time.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        match (text, text.parse()) {
            ("new", _) => Ok(Self::New),
            ("last", _) => Ok(Self::Last),
            ("all", _) | (_, Ok(0)) => Ok(Self::All),
            (_, Ok(seq)) => Ok(Self::Sequence(seq)),
            _ => Timestamp::parse(text)
                .map(Self::Time)
                .map_err(|_| Invalid::new("expected new, last, all, a sequence or an RFC 3339 time")),
        }
    }
}

/// The credentials for a webhook. They are not sent to the dead-letter sink.
#[derive(Clone, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Auth {
    /// A bearer token.
    #[schema(write_only)]
    pub bearer: Option<String>,
    /// A user and a password.
    pub basic: Option<BasicAuth>,
    /// Fixed headers.
    #[serde(default)]
    #[schema(write_only)]
    pub headers: BTreeMap<String, String>,
    /// A TLS client certificate.
    pub client_certificate: Option<ClientCertificate>,
    /// The authorities that the sink's certificate is verified with, in PEM. By default those of the system.
    pub ca: Option<String>,
    /// A token from an OAuth2 server.
    #[serde(default, deserialize_with = "not_null")]
    #[schema(schema_with = OAuth2::schema)]
    pub oauth2: Option<OAuth2>,
    /// A signature for AWS.
    #[serde(default, deserialize_with = "not_null")]
    #[schema(schema_with = AwsAuth::schema)]
    pub aws: Option<AwsAuth>,
}

impl Auth {
    fn check(&self) -> Result<(), Invalid> {
        self.aws.iter().try_for_each(AwsAuth::check).map_err(|error| error.within("auth"))?;
        let has_fixed = self.bearer.is_some()
            || self.basic.is_some()
            || self.headers.keys().any(|name| name.eq_ignore_ascii_case("authorization"));
        if u8::from(has_fixed) + u8::from(self.oauth2.is_some()) + u8::from(self.aws.is_some()) > 1 {
            return Err(Invalid::at("auth", "only one setting can give a request its Authorization header"));
        }
        Ok(())
    }
}

/// A `null` is refused: it would pass as unset, although an earlier release can not read the document.
fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}

/// OAuth2's client credentials grant.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OAuth2 {
    /// The token endpoint. It needs an address that a sink may have.
    pub token_url: String,
    /// The client.
    pub client_id: String,
    /// Its secret.
    #[schema(write_only)]
    pub client_secret: String,
    /// The scopes, separated by spaces.
    pub scope: Option<String>,
    /// The audience, which some providers require.
    pub audience: Option<String>,
    /// Sends the id and the secret in the form, instead of by Basic authentication.
    #[serde(default)]
    pub credentials_in_body: bool,
    /// The authorities of the token endpoint, in PEM. By default those of the system.
    pub ca: Option<String>,
}

/// AWS Signature Version 4, with either keys or `credentials`. The server's own role is never used.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwsAuth {
    /// Such as `lambda` or `kinesis`.
    pub service: String,
    /// Such as `eu-west-1`.
    pub region: String,
    /// The id of the access key.
    pub access_key_id: Option<String>,
    /// Its secret.
    #[schema(write_only)]
    pub secret_access_key: Option<String>,
    /// The token of temporary credentials.
    #[schema(write_only)]
    pub session_token: Option<String>,
    /// The name of an entry in the server's `event_gateway.aws_credentials`, whose keys are renewed.
    pub credentials: Option<String>,
}

impl AwsAuth {
    fn check(&self) -> Result<(), Invalid> {
        match (&self.credentials, &self.access_key_id, &self.secret_access_key, &self.session_token) {
            (None, Some(_), Some(_), _) | (Some(_), None, None, None) => Ok(()),
            _ => {
                Err(Invalid::at("aws", "expected either access_key_id and secret_access_key, or credentials"))
            }
        }
    }
}

/// HTTP Basic authentication.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BasicAuth {
    /// The user.
    pub username: String,
    /// The password.
    #[schema(write_only)]
    pub password: String,
}

/// A TLS client certificate.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientCertificate {
    /// The chain, in PEM.
    pub cert: String,
    /// The private key, in PEM.
    #[schema(write_only)]
    pub key: String,
}

/// The keys of Standard Webhooks.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Signing {
    /// One secret, or two while rotating: `whsec_` followed by Base64.
    #[schema(write_only)]
    pub secrets: Vec<String>,
}

/// A validated trigger.
pub struct Trigger {
    /// As it was written.
    pub spec: TriggerSpec,
    /// Selects its events.
    pub filter: Filter,
    /// Where they go.
    pub sink: Sink,
    /// Where failed ones go, if not to the bus's dead-letter stream.
    pub dead_letter_sink: Option<Sink>,
    /// Its retries.
    pub policy: Policy,
    /// Where it starts when it is created.
    pub start: Start,
    /// The limit on concurrent deliveries.
    pub max_in_flight: u32,
    /// Its transform.
    pub transform: Option<Transform>,
    /// Its signing keys; empty if it does not sign.
    pub keys: Vec<Key>,
}

/// Leaves the credentials out.
impl std::fmt::Debug for Trigger {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Trigger").field("filter", &self.filter).finish_non_exhaustive()
    }
}

impl Trigger {
    /// Validates a trigger.
    pub fn new(spec: TriggerSpec) -> Result<Self, Invalid> {
        let trigger = Self::deferred(spec)?;
        trigger.check_filter_size()?;
        field("transform", trigger.transform.as_ref(), Transform::check)?;
        Ok(trigger)
    }

    /// Refuses filters above their limit.
    pub fn check_filter_size(&self) -> Result<(), Invalid> {
        self.filter.check_size().map_err(|error| error.within("filters"))
    }

    /// Validates a trigger without [`Self::check_filter_size`], and without compiling its transform.
    pub fn deferred(spec: TriggerSpec) -> Result<Self, Invalid> {
        let sink = Sink::parse(&spec.sink).map_err(|error| error.within("sink"))?;
        let for_webhooks = [
            ("auth", spec.auth.is_some()),
            ("signing", spec.signing.is_some()),
            ("format", spec.format != Format::Binary),
        ];
        if let Some((name, _)) =
            for_webhooks.iter().find(|(_, is_set)| *is_set && !matches!(sink, Sink::Url(_)))
        {
            return Err(Invalid::at(name, "this applies only to a sink that is a URL"));
        }
        let max_in_flight = spec.max_in_flight.unwrap_or(64);
        if !(1..=IN_FLIGHT_MAX).contains(&max_in_flight) {
            return Err(Invalid::at("max_in_flight", format_args!("expected 1 to {IN_FLIGHT_MAX}")));
        }
        let start = field("from", spec.from.as_ref(), |from| match from {
            StartSpec::Sequence(seq) => Start::parse(&seq.to_string()),
            StartSpec::Text(text) => Start::parse(text),
        })?;
        let dead_letter_sink =
            field("deadLetterSink", spec.delivery.dead_letter_sink.as_deref(), Sink::parse);
        Ok(Self {
            filter: filter(&spec)?,
            sink,
            dead_letter_sink: dead_letter_sink.map_err(|error| error.within("delivery"))?,
            policy: policy(&spec.delivery).map_err(|error| error.within("delivery"))?,
            start: start.unwrap_or(Start::New),
            max_in_flight,
            transform: field("transform", spec.transform.as_deref(), Transform::deferred)?,
            keys: field("signing", spec.signing.as_ref(), |signing| {
                rotating(&signing.secrets, Key::standard)
            })?
            .unwrap_or_default(),
            spec,
        })
    }
}

fn filter(spec: &TriggerSpec) -> Result<Filter, Invalid> {
    let Some(older) = spec.filter.as_ref().filter(|_| spec.filters.is_empty()) else {
        return Filter::parse(&spec.filters).map_err(|error| error.within("filters"));
    };
    let mut filters = Vec::new();
    for (name, value) in older.attributes.iter().filter(|(_, value)| !value.is_empty()) {
        crate::event::check_name(name)
            .map_err(|error| error.within(name).within("attributes").within("filter"))?;
        filters.push(json!({"exact": {name: value}}));
    }
    Filter::parse(&filters).map_err(|error| Invalid::at("filter", error.detail))
}

fn policy(spec: &DeliverySpec) -> Result<Policy, Invalid> {
    let duration = |name, text: &Option<String>| field(name, text.as_deref(), parse_duration);
    let timeout = duration("timeout", &spec.timeout)?.unwrap_or(Duration::from_secs(30));
    if timeout.is_zero() || timeout > BACKOFF_MAX {
        return Err(Invalid::at("timeout", "expected a duration above zero and up to ten minutes"));
    }
    Ok(Policy {
        retry: spec.retry.unwrap_or(10),
        backoff: spec.backoff_policy,
        delay: duration("backoffDelay", &spec.backoff_delay)?.unwrap_or(Duration::from_millis(200)),
        timeout,
        retry_after_max: duration("retryAfterMax", &spec.retry_after_max)?,
    })
}
