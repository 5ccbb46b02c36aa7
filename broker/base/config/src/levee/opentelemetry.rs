//! The `levee.opentelemetry` block: where spans are exported, and which messages get them.

use http::Uri;

use crate::Config;
use crate::grammar::{Entry, Problem, Value};
use crate::options::{Read, all_or_problems, block_of, each, mismatch, other, text};

/// The export of spans.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OpenTelemetry {
    /// The collector's OTLP/gRPC address. Required.
    pub endpoint: Uri,
    /// The `service.name` of the spans. Default: `levee`.
    pub service_name: String,
    /// The share of messages without a trace context that get spans, in units of 2^-64. Default: none.
    pub sample_threshold: u64,
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<OpenTelemetry, Vec<Problem>> {
    let (mut address, mut service_name, mut sample_threshold) = (None, "levee".to_owned(), 0);
    all_or_problems(each(block_of(entry, "levee.opentelemetry")?, |entry, key| {
        let done = match key {
            "endpoint" => endpoint(entry).map(|uri| address = Some(uri)),
            "service_name" => text(entry).map(|name| service_name = name),
            "sample_ratio" => threshold(entry).map(|threshold| sample_threshold = threshold),
            _ => other(config, entry, key, &[], &[], "levee.opentelemetry."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let missing =
        || vec![entry.problem("levee.opentelemetry needs an endpoint, such as \"http://localhost:4317\"")];
    Ok(OpenTelemetry { endpoint: address.ok_or_else(missing)?, service_name, sample_threshold })
}

fn endpoint(entry: &Entry) -> Read<Uri> {
    let is_valid = |uri: &Uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.path() == "/"
            && uri.authority().is_some_and(|authority| !authority.as_str().contains('@'))
    };
    text(entry)?.parse().ok().filter(is_valid).ok_or_else(|| {
        entry.problem(
            "levee.opentelemetry.endpoint must be an OTLP/gRPC address without a path or user, such as \
             \"http://localhost:4317\"",
        )
    })
}

fn threshold(entry: &Entry) -> Read<u64> {
    let ratio = match entry.value {
        Value::Float(ratio) => ratio,
        Value::Integer(ratio) => ratio as f64,
        _ => return Err(mismatch(entry, "a number")),
    };
    if !(0.0..=1.0).contains(&ratio) {
        return Err(entry.problem("levee.opentelemetry.sample_ratio must be between 0 and 1"));
    }
    Ok((ratio * u64::MAX as f64) as u64)
}
