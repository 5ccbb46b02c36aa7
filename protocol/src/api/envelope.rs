//! The JSON envelope of responses, and the parsing of request bodies.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::ser::{Formatter, Serializer};
use serde_json::{Map, Value};

use crate::api::ack::NakOptions;
use crate::api::consumer_request::{
    ConsumerCreateRequest, ConsumerPauseRequest, ConsumerResetRequest, UnpinRequest,
};
use crate::api::error::ApiError;
use crate::api::json_syntax::describe_syntax_error;
use crate::api::message::{GetRequest, MessageDeleteRequest};
use crate::api::pull::PullRequest;
use crate::api::rebalance::ReplicaMove;
use crate::api::recovery::{RecoveryRequest, RescueRequest};
use crate::api::scrub::ScrubRequest;
use crate::api::site::{
    FenceRequest, InfoRequest, LeaderNotice, PromoteRequest, ProtectRule, RefreshRequest, RejoinRequest,
    StatusRequest,
};
use crate::api::stream_config::StreamConfig;
use crate::api::stream_request::{
    MoveRequest, NamesRequest, PeerRequest, PurgeRequest, RestoreRequest, ServerPeerRequest, SnapshotRequest,
    StepDownRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::tiering::TierAdoptRequest;

/// How unknown request fields are handled.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Strictness {
    /// The request is refused. The default of servers.
    #[default]
    Strict,
    /// They are ignored.
    Lenient,
}

/// Reads the body of a request. An empty body is a request with nothing set. `null` is the same as absent.
pub fn parse_request<T: RequestBody>(body: &[u8], strictness: Strictness) -> Result<T, ApiError> {
    let value = read_value(body).map_err(ApiError::invalid_json)?;
    let mut unknown = None;
    let request = T::read(value, &mut unknown).map_err(|error| ApiError::invalid_json(type_error(&error)))?;
    match (strictness, unknown) {
        (Strictness::Strict, Some(field)) => {
            Err(ApiError::invalid_json(format_args!("json: unknown field \"{field}\"")))
        }
        (Strictness::Strict | Strictness::Lenient, _) => Ok(request),
    }
}

/// Parses a frequent request. The form that clients usually send is decoded directly, without an intermediate
/// JSON value. Nulls, capitals in field names and errors fall back to [`parse_request`].
pub(crate) fn parse_frequent<T: RequestBody + DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    if body.starts_with(b"{")
        && !has_capital_fields(body)
        && let Ok(request) = serde_json::from_slice(body)
    {
        return Ok(request);
    }
    parse_request(body, Strictness::Lenient)
}

/// Whether a field name may contain a capital. Any body with an escape counts as one that may.
fn has_capital_fields(body: &[u8]) -> bool {
    if body.contains(&b'\\') {
        return true;
    }
    let mut pieces = body.split(|byte| *byte == b'"').skip(1);
    while let (Some(text), Some(after)) = (pieces.next(), pieces.next()) {
        if after.trim_ascii_start().starts_with(b":") && text.iter().any(u8::is_ascii_uppercase) {
            return true;
        }
    }
    false
}

/// Whether a body counts as empty for calls that take none.
#[must_use]
pub fn is_empty_request(body: &[u8]) -> bool {
    body.is_empty() || body.trim_ascii().strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii() == b"}")
}

/// A successful response: the type, then the fields of `body`.
#[must_use]
pub fn success(response_type: &str, body: &impl Serialize) -> Vec<u8> {
    let mut out = open(response_type);
    push_fields(&mut out, body);
    out.push(b'}');
    out
}

/// An error response. `tail` holds the extra fields of this response type, such as `"total":0`.
#[must_use]
pub fn failure(response_type: &str, error: &ApiError, tail: &str) -> Vec<u8> {
    let mut out = open(response_type);
    out.extend_from_slice(b",\"error\":");
    push_json(&mut out, error);
    if !tail.is_empty() {
        out.push(b',');
        out.extend_from_slice(tail.as_bytes());
    }
    out.push(b'}');
    out
}

/// Whether a response is an error.
#[must_use]
pub fn is_failure(answer: &[u8]) -> bool {
    let fields = answer.iter().position(|byte| *byte == b',').map(|comma| &answer[comma..]);
    fields.is_some_and(|fields| fields.starts_with(b",\"error\":"))
}

fn open(response_type: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    out.extend_from_slice(b"{\"type\":\"io.nats.jetstream.api.v1.");
    out.extend_from_slice(response_type.as_bytes());
    out.push(b'"');
    out
}

/// Appends the fields of an object after others, without its braces.
fn push_fields(out: &mut Vec<u8>, body: &impl Serialize) {
    let start = out.len();
    push_json(out, body);
    debug_assert!(out[start..].starts_with(b"{") && out.ends_with(b"}"), "responses are objects");
    out.pop();
    if out.len() == start + 1 {
        out.pop();
    } else {
        out[start] = b',';
    }
}

/// Appends a document as NATS writes it.
pub(crate) fn push_json(out: &mut Vec<u8>, document: &impl Serialize) {
    document
        .serialize(&mut Serializer::with_formatter(&mut *out, NatsFormatter))
        .expect("API documents have string keys and memory does not fail");
}

/// Compact JSON with `<`, `>` and `&` escaped, as NATS has always sent it: some clients compare bytes.
struct NatsFormatter;

impl Formatter for NatsFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let mut rest = fragment;
        while let Some(at) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            writer.write_all(&rest.as_bytes()[..at])?;
            let escaped = rest[at..].chars().next().expect("found there");
            write!(writer, "\\u{:04x}", u32::from(escaped))?;
            rest = &rest[at + escaped.len_utf8()..];
        }
        writer.write_all(rest.as_bytes())
    }
}

/// A type that is the body of a request.
pub trait RequestBody: Sized {
    /// Decodes it from a JSON value and reports the first unknown field.
    fn read(document: Value, unknown: &mut Option<String>) -> Result<Self, serde_json::Error>;
}

macro_rules! plain_bodies {
    ($($name:ident),* $(,)?) => {$(
        impl RequestBody for $name {
            fn read(document: Value, unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
                read_noting_unknown(document, unknown)
            }
        }
    )*};
}
plain_bodies!(
    FenceRequest,
    InfoRequest,
    LeaderNotice,
    PromoteRequest,
    ProtectRule,
    RefreshRequest,
    RejoinRequest,
    StatusRequest,
    ConsumerCreateRequest,
    ConsumerPauseRequest,
    ConsumerResetRequest,
    GetRequest,
    MessageDeleteRequest,
    MoveRequest,
    NakOptions,
    NamesRequest,
    PeerRequest,
    PullRequest,
    PurgeRequest,
    RecoveryRequest,
    ReplicaMove,
    RescueRequest,
    RestoreRequest,
    ScrubRequest,
    ServerPeerRequest,
    SnapshotRequest,
    StepDownRequest,
    StreamConfig,
    StreamInfoRequest,
    TierAdoptRequest,
    UnpinRequest,
);

impl RequestBody for StreamConfigRequest {
    /// `pedantic` is a sibling of the configuration's fields. A flattened struct could not detect unknown
    /// fields.
    fn read(mut document: Value, unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
        let pedantic = document.as_object_mut().and_then(|fields| fields.shift_remove("pedantic"));
        Ok(Self {
            pedantic: pedantic.map(serde_json::from_value).transpose()?.unwrap_or_default(),
            config: read_noting_unknown(document, unknown)?,
        })
    }
}

fn read_noting_unknown<T: DeserializeOwned>(
    document: Value,
    unknown: &mut Option<String>,
) -> Result<T, serde_json::Error> {
    // The type of a closure would depend on `T`, so request bodies would share no decoder of a field.
    let note: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut |path| {
        if unknown.is_none() {
            let path = path.to_string();
            *unknown = Some(path.rsplit('.').next().unwrap_or_default().to_owned());
        }
    };
    serde_ignored::deserialize(document, note)
}

/// The document of a body, without its nulls and with the names of fields in lower case: NATS ignores their
/// case. Several documents one after the other are merged.
fn read_value(body: &[u8]) -> Result<Value, String> {
    let mut merged = Map::new();
    for document in serde_json::Deserializer::from_slice(body).into_iter::<Value>() {
        let document =
            document.map_err(|error| describe_syntax_error(body).unwrap_or_else(|| error.to_string()))?;
        // A struct could also be read from a list of its fields.
        let found = match document {
            Value::Object(fields) => {
                merged.extend(plain_fields(fields));
                continue;
            }
            Value::Null => continue,
            Value::Array(_) => "array",
            Value::String(_) => "string",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
        };
        return Err(format!("json: cannot unmarshal {found} into Go value of type object"));
    }
    Ok(Value::Object(merged))
}

/// Objects whose names are not those of fields.
const MAPS: [&str; 2] = ["metadata", "subjects"];

fn plain_fields(fields: Map<String, Value>) -> Map<String, Value> {
    let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
    let plain = fields.map(|(mut name, value)| {
        name.make_ascii_lowercase();
        let value = match value {
            Value::Object(entries) if MAPS.contains(&name.as_str()) => {
                let entries = entries.into_iter().filter(|(_, value)| !value.is_null());
                let is_metadata = name == "metadata";
                entries
                    .map(|(key, value)| (key, if is_metadata { metadata_value(value) } else { value }))
                    .collect()
            }
            value => plain(value),
        };
        (name, value)
    });
    plain.collect()
}

/// An integer or a boolean stands for its text. A number with a fraction does not, because `1.10` would become `1.1`.
#[must_use]
pub fn metadata_value(value: Value) -> Value {
    match value {
        Value::Number(number) if !number.is_f64() => number.to_string().into(),
        Value::Bool(flag) => flag.to_string().into(),
        other => other,
    }
}

fn plain(value: Value) -> Value {
    match value {
        Value::Object(fields) => Value::Object(plain_fields(fields)),
        Value::Array(items) => Value::Array(items.into_iter().map(plain).collect()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}

/// A value of the wrong type, in words close to those of NATS.
fn type_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let Some((found, expected)) = text
        .strip_prefix("invalid type: ")
        .or_else(|| text.strip_prefix("invalid value: "))
        .and_then(|rest| rest.split_once(", expected "))
    else {
        return text;
    };
    // `found` is the kind and, between backticks, the value.
    let found = match found.split(' ').next().unwrap_or_default() {
        "string" => "string".to_owned(),
        "boolean" => "bool".to_owned(),
        "sequence" => "array".to_owned(),
        "map" => "object".to_owned(),
        // A number that does not fit the integer type is quoted in the error.
        _ if matches!(expected, "i64" | "u64" | "i32" | "u32") => {
            format!("number {}", found.split('`').nth(1).unwrap_or_default())
        }
        _ => "number".to_owned(),
    };
    let expected = match expected {
        "i64" => "int64",
        "u64" => "uint64",
        "i32" => "int32",
        "u32" => "uint32",
        "a string" => "string",
        "a boolean" => "bool",
        "a sequence" => "[]string",
        "a map" => "map[string]string",
        other => other,
    };
    format!("json: cannot unmarshal {found} into Go value of type {expected}")
}

/// Declares an enum whose values are JSON strings. The name may be followed by a function that builds the
/// error text for an unknown value.
macro_rules! json_words {
    ($(#[$meta:meta])* pub enum $name:ident $(: $refused:path)? { $($(#[$variant_meta:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$meta])*
        pub enum $name {
            $($(#[$variant_meta])* $variant,)*
        }

        impl $name {
            /// The JSON strings of all values.
            pub const WORDS: &'static [&'static str] = &[$($word,)*];

            /// The JSON string for this value.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let value = serde_json::Value::deserialize(deserializer)?;
                match value.as_str() {
                    $(Some($word) => Ok(Self::$variant),)*
                    _ => Err(serde::de::Error::custom(json_words!(@refused value $($refused)?))),
                }
            }
        }
    };
    (@refused $value:ident) => { $crate::api::envelope::refused_word(&$value) };
    (@refused $value:ident $refused:path) => { $refused(&$value) };
}
pub(crate) use json_words;

/// The error text for an unknown enum value. Quoted twice, as NATS does.
pub(crate) fn refused_word(value: &Value) -> String {
    format!("can not unmarshal {:?}", value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal<T: RequestBody + std::fmt::Debug>(body: &str) -> String {
        parse_request::<T>(body.as_bytes(), Strictness::Strict).unwrap_err().description
    }

    #[test]
    fn unknown_fields_are_refused_by_name_unless_lenient() {
        let body = r#"{"name": "GE", "subjects": ["ge"], "bogus": 1}"#;

        assert_eq!(refusal::<StreamConfigRequest>(body), r#"invalid JSON: json: unknown field "bogus""#);
        assert_eq!(
            refusal::<ConsumerCreateRequest>(
                r#"{"stream_name": "C1", "config": {"name": "bad", "nope": 1}}"#
            ),
            r#"invalid JSON: json: unknown field "nope""#
        );
        let lenient: StreamConfigRequest = parse_request(body.as_bytes(), Strictness::Lenient).unwrap();
        assert_eq!(lenient.config.name, "GE");
    }

    #[test]
    fn unknown_enum_values_are_quoted_twice() {
        assert_eq!(
            refusal::<StreamConfigRequest>(r#"{"name": "GE", "retention": "x"}"#),
            r#"invalid JSON: can not unmarshal "\"x\"""#
        );
    }

    #[test]
    fn syntax_errors_report_the_offset_and_type_errors_the_types() {
        assert_eq!(
            refusal::<PurgeRequest>("{x"),
            "invalid JSON: invalid character 'x' looking for beginning of object key string at offset 2"
        );
        assert_eq!(
            refusal::<PurgeRequest>(r#"{"seq": "1"}"#),
            "invalid JSON: json: cannot unmarshal string into Go value of type uint64"
        );
        for number in ["-1", "1.5"] {
            assert_eq!(
                refusal::<PurgeRequest>(&format!("{{\"seq\": {number}}}")),
                format!("invalid JSON: json: cannot unmarshal number {number} into Go value of type uint64")
            );
        }
    }

    #[test]
    fn an_empty_body_and_nulls_are_nothing_set() {
        let check = |body: &str| {
            let request: PurgeRequest = parse_request(body.as_bytes(), Strictness::Strict).unwrap();
            assert_eq!(request, PurgeRequest::default(), "{body:?}");
        };

        check("");
        check("  ");
        check("{}");
        check("null");
        check(r#"{"filter": null}"#);
    }

    #[test]
    fn only_an_object_is_a_request() {
        for (body, found) in [("[]", "array"), ("[] {}", "array"), ("{} []", "array"), ("1", "number")] {
            let refused = refusal::<PurgeRequest>(body);
            assert!(refused.contains(&format!("cannot unmarshal {found} into")), "{body}: {refused}");
        }
        assert!(parse_frequent::<GetRequest>(b"[3]").is_err());
    }

    #[test]
    fn an_integer_or_a_boolean_in_metadata_stands_for_its_text() {
        let body = br#"{"metadata": {"a": 6, "b": true}}"#;

        let config: StreamConfig = parse_request(body, Strictness::Strict).unwrap();

        assert_eq!(Vec::from_iter(config.metadata.values()), ["6", "true"]);
        assert!(parse_request::<StreamConfig>(br#"{"metadata": {"a": 1.10}}"#, Strictness::Strict).is_err());
    }

    #[test]
    fn names_of_fields_may_have_capitals_and_metadata_keep_theirs() {
        let body = br#"{"Name": "A", "SUBJECTS": ["Aa"], "Metadata": {"Key": "Value"}, "Placement": {"Tags": ["T"]}}"#;
        let request: StreamConfigRequest = parse_request(body, Strictness::Strict).unwrap();

        let StreamConfig { name, subjects, metadata, placement, .. } = request.config;
        assert_eq!((name.as_str(), subjects), ("A", vec!["Aa".to_owned()]));
        assert_eq!(metadata.into_iter().collect::<Vec<_>>(), [("Key".to_owned(), "Value".to_owned())]);
        assert_eq!(placement.unwrap().tags, ["T"]);
    }

    #[test]
    fn only_capitals_in_field_names_take_the_slow_path() {
        let check = |body: &str, expected| {
            assert_eq!(has_capital_fields(body.as_bytes()), expected, "{body}");
        };

        check(r#"{"batch": 5, "no_wait": true}"#, false);
        check(r#"{"last_by_subj": "ORDERS.new", "start_time": "2026-01-02T03:04:05Z"}"#, false);
        check(r#"{"batch": 5, "No_Wait" : true}"#, true);
        check(r#"{"id": "\"", "Batch": 5}"#, true);
    }

    #[test]
    fn pedantic_stands_between_the_fields_of_a_configuration() {
        let request: StreamConfigRequest =
            parse_request(br#"{"name": "A", "pedantic": true, "max_msgs": 4}"#, Strictness::Strict).unwrap();

        assert!(request.pedantic);
        assert_eq!((request.config.name.as_str(), request.config.max_msgs), ("A", 4));
    }

    #[test]
    fn responses_begin_with_their_type_and_escape_angle_brackets() {
        #[derive(Serialize)]
        struct Body {
            subject: &'static str,
        }
        #[derive(Serialize)]
        struct Empty {}

        assert_eq!(
            success("x_response", &Body { subject: "g1.>" }),
            br#"{"type":"io.nats.jetstream.api.v1.x_response","subject":"g1.\u003e"}"#
        );
        assert_eq!(success("x_response", &Empty {}), br#"{"type":"io.nats.jetstream.api.v1.x_response"}"#);
        assert!(is_failure(&failure("x_response", &ApiError::bad_request(), "")));
        assert!(!is_failure(&success("x_response", &Body { subject: "error" })));
        assert_eq!(
            failure("stream_purge_response", &ApiError::bad_request(), "\"purged\":0"),
            br#"{"type":"io.nats.jetstream.api.v1.stream_purge_response","error":{"code":400,"err_code":10003,"description":"bad request"},"purged":0}"#
        );
    }

    #[test]
    fn only_nothing_and_an_empty_object_are_empty_requests() {
        for body in ["", "{}", "{ }", " {\n} "] {
            assert!(is_empty_request(body.as_bytes()), "{body:?}");
        }
        for body in [" ", "{\"x\": 1}", "{", "[]", "0"] {
            assert!(!is_empty_request(body.as_bytes()), "{body:?}");
        }
    }
}
