//! `$JS.API.LEVEE.SITE.RESOURCES` and `$JS.API.LEVEE.SITE.MQTT`: what the event gateway and MQTT need to fail over. No
//! response has the document of a resource, because documents hold secrets.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::envelope::RequestBody;

/// Resources in one [`ResourcePage`].
pub const RESOURCE_PAGE: usize = 512;
/// The start of the names of MQTT's streams.
pub const MQTT_PREFIX: &str = "$MQTT_";
/// The stream of an account's MQTT sessions.
pub const MQTT_SESSIONS: &str = "$MQTT_sessions";
/// The stream of its QoS 1 and 2 messages.
pub const MQTT_MESSAGES: &str = "$MQTT_messages";
/// The stream of its retained messages.
pub const MQTT_RETAINED: &str = "$MQTT_retained";
/// The stream of the refused messages of MQTT 3.1.1 clients.
pub const MQTT_REFUSED: &str = "$MQTT_refused";

/// If the stream queues the originals of messages that a bus may mask, a subject that none of its consumers matches.
#[inline]
#[must_use]
pub fn unwanted_subject(stream: &str) -> Option<&'static [u8]> {
    (stream == MQTT_MESSAGES).then_some(b"$MQTT.unwanted")
}

/// Copies what has changed in another site, and asks for the result.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ResourcesRequest {
    /// The site with the origins.
    pub from: String,
    /// How many resources to skip, in the order of their paths.
    pub offset: usize,
}

impl RequestBody for ResourcesRequest {
    /// The site endpoints ignore unknown fields.
    fn read(document: Value, _unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
        serde_json::from_value(document)
    }
}

/// The event gateway resources of another site, and how far this site could take over with each.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ResourcePage {
    /// How many there are.
    pub total: usize,
    /// Up to [`RESOURCE_PAGE`] of them.
    pub resources: Vec<ResourceStatus>,
    /// Why the other site's resources are unknown. Only the copies here are listed then.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
    /// The copying has not finished, and continues with the next request.
    pub is_copying: bool,
}

/// One bus, trigger, event type or hook.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ResourceStatus {
    /// Its path, such as `buses/orders/triggers/mail`.
    pub resource: String,
    /// The stream that it fails over with.
    pub stream: String,
    /// Whether a promotion would continue with it.
    pub state: ResourceState,
    /// Why it is not current, and what to do.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// How a resource here relates to that of the other site.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ResourceState {
    /// The copy equals it.
    Current,
    /// A change or the deletion has not been copied.
    Behind,
    /// This site has a resource of its own under the name, and keeps it.
    Conflict,
    /// It is not copied.
    Unprotected,
    /// There is a copy, and the other site did not respond.
    Unverified,
}

/// Deletes the MQTT streams that this site has created itself, if they hold nothing and keep those of another site from
/// getting standbys.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ReplaceMqttRequest {
    /// The site with the origins.
    pub from: String,
    /// Report what would happen, and change nothing.
    pub dry_run: bool,
}

impl RequestBody for ReplaceMqttRequest {
    /// The site endpoints ignore unknown fields.
    fn read(document: Value, _unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
        serde_json::from_value(document)
    }
}

/// The result of a [`ReplaceMqttRequest`].
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct MqttReplaced {
    /// The streams that were deleted.
    pub deleted: Vec<String>,
    /// Those that are still in the way.
    pub kept: Vec<String>,
    /// Why they were kept, and what to do.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub conflict: String,
}
