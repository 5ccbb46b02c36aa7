//! Latency samples of imported services. The requester's server measures them, and publishes the results in
//! the exporting account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_config::sharing::Sampling;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::Subject;
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::clock::{self, Clock};
use levee_runtime::nuid;
use levee_runtime::rng::Rng;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::caller::{Caller, ServerNames};
use super::rules::ServiceImport;
use crate::{MessageRef, RouteBatch};

/// The most measurements that wait to be published. Further ones are dropped.
const QUEUED_MAX: usize = 1 << 16;
/// Tracing headers that a measurement repeats: W3C Trace Context, Jaeger and Zipkin.
const TRACE_HEADERS: [&str; 8] = [
    "Traceparent",
    "Tracestate",
    "Uber-Trace-Id",
    "B3",
    "X-B3-Sampled",
    "X-B3-Traceid",
    "X-B3-Spanid",
    "X-B3-Parentspanid",
];
/// A longer tracing header is not repeated, so that a sample stays small.
const TRACE_HEADER_BYTES_MAX: usize = 512;

/// A request whose latency is measured.
pub(crate) struct Sample {
    exporter: AccountName,
    results: Subject,
    requester: Arc<Caller>,
    share: bool,
    trace_headers: BTreeMap<&'static str, [String; 1]>,
    /// In [`clock::ticks`].
    started: u64,
    pub(crate) server: Arc<ServerNames>,
}

/// How a sampled request ended.
pub(crate) enum Outcome {
    /// It got a response. The responder is known if it is a client of this node.
    Answered(Option<Arc<Caller>>),
    /// It had no reply subject.
    NoReplySubject,
    /// The requester no longer listened when the response came.
    RequesterGone,
    /// The service had no subscriber.
    NoResponders,
    /// No response came within the export's threshold.
    Timeout,
}

/// A finished sample.
pub(super) struct Measurement {
    sample: Box<Sample>,
    outcome: Outcome,
    elapsed: Duration,
}

/// Measurements on their way from publishers to the task that publishes them.
#[derive(Default)]
pub(crate) struct Queue {
    measurements: Mutex<Vec<Measurement>>,
    arrived: Notify,
}

impl Sample {
    /// Starts a sample, if the export's sampling selects this request.
    pub(crate) fn start(
        import: &ServiceImport,
        requester: &Arc<Caller>,
        share: bool,
        header: &[u8],
        rng: &mut Rng,
    ) -> Option<Box<Self>> {
        let latency = import.latency.as_ref()?;
        let trace_headers = match latency.sampling {
            Sampling::Percent(percent) => (rng.below(100) < usize::from(percent)).then(BTreeMap::new)?,
            Sampling::Headers => Some(trace_headers(header)).filter(asks_for_sampling)?,
        };
        Some(Box::new(Self {
            exporter: import.exporter.name.clone(),
            results: latency.results.clone(),
            requester: Arc::clone(requester),
            share,
            trace_headers,
            started: clock::ticks(),
            server: Arc::clone(&import.server),
        }))
    }
}

fn trace_headers(header: &[u8]) -> BTreeMap<&'static str, [String; 1]> {
    let lines = HeaderBlock(header).iter().filter(|(_, value)| value.len() <= TRACE_HEADER_BYTES_MAX);
    let known = lines.filter_map(|(name, value)| {
        let name = TRACE_HEADERS.into_iter().find(|known| known.as_bytes().eq_ignore_ascii_case(name))?;
        Some((name, [String::from_utf8_lossy(value.trim_ascii()).into_owned()]))
    });
    known.collect()
}

fn asks_for_sampling(headers: &BTreeMap<&'static str, [String; 1]>) -> bool {
    let value = |name: &str| headers.get(name).map(|[value]| value.as_str());
    let has_sampled_flag = |text: &str, separator: char| {
        let flags = text.split(separator).nth(3).and_then(|flags| u8::from_str_radix(flags, 16).ok());
        flags.is_some_and(|flags| flags & 1 == 1)
    };
    if let Some(jaeger) = value("Uber-Trace-Id") {
        return has_sampled_flag(jaeger, ':');
    }
    if let Some(sampled) = value("X-B3-Sampled") {
        return sampled == "1";
    }
    if let Some(zipkin) = value("B3") {
        return zipkin != "0" && zipkin.split('-').nth(2) != Some("0");
    }
    value("X-B3-Traceid").is_some() || value("Traceparent").is_some_and(|w3c| has_sampled_flag(w3c, '-'))
}

impl Queue {
    /// Finishes a sample.
    pub(crate) fn push(&self, sample: Box<Sample>, outcome: Outcome) {
        let elapsed = clock::since(sample.started);
        let mut measurements = self.measurements.lock();
        if measurements.len() < QUEUED_MAX {
            measurements.push(Measurement { sample, outcome, elapsed });
            self.arrived.notify_one();
        }
    }

    /// Returns when a measurement may have arrived. Cancel safe.
    pub(super) async fn arrival(&self) {
        self.arrived.notified().await;
    }

    pub(super) fn take(&self) -> Vec<Measurement> {
        std::mem::take(&mut self.measurements.lock())
    }
}

impl Measurement {
    /// Publishes it as nats-server's `service_latency` event.
    pub(super) fn publish(&self, batch: &mut RouteBatch, clock: &Clock) {
        let (sample, now) = (&self.sample, clock.now());
        let nanos = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
        let requester_trip = sample.requester.round_trip;
        let mut event = json!({
            "type": "io.nats.server.metric.v1.service_latency",
            "id": nuid::generate(22),
            "timestamp": now,
            "requestor": described(&sample.requester, sample.share),
            // The request left its client half a round trip before it arrived here.
            "start": now.plus(Nanos(-nanos(clock::since(sample.started) + requester_trip / 2))),
            "service": 0,
            "system": 0,
            "total": 0,
        });
        let (status, description) = match &self.outcome {
            Outcome::Answered(responder) => {
                let responder_trip = responder.as_ref().map_or(Duration::ZERO, |caller| caller.round_trip);
                event["responder"] = match responder {
                    Some(caller) => described(caller, true),
                    None => json!({ "acc": sample.exporter }),
                };
                event["service"] = nanos(self.elapsed.saturating_sub(responder_trip)).into();
                event["total"] = nanos(self.elapsed + requester_trip).into();
                (200, None)
            }
            Outcome::NoReplySubject => (400, Some("Bad Request")),
            Outcome::RequesterGone => (408, Some("Request Timeout")),
            Outcome::NoResponders => (503, Some("Service Unavailable")),
            Outcome::Timeout => (504, Some("Service Timeout")),
        };
        event["status"] = status.into();
        if let Some(description) = description {
            event["description"] = description.into();
        }
        if !sample.trace_headers.is_empty() {
            event["header"] = json!(sample.trace_headers);
        }
        let (subject, payload) = (sample.results.as_bytes(), event.to_string());
        batch.publish(
            &sample.exporter,
            MessageRef { subject, payload: payload.as_bytes(), ..MessageRef::default() },
        );
    }
}

fn described(caller: &Caller, share: bool) -> Value {
    let mut json = Vec::new();
    caller.put_json(&mut json, share, None);
    serde_json::from_slice(&json).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracing_headers_decide_whether_a_request_is_sampled() {
        for (line, is_sampled) in [
            ("traceparent: 00-4b-00f0-01", true),
            ("traceparent: 00-4b-00f0-00", false),
            ("Uber-Trace-Id: a:b:0:3", true),
            ("Uber-Trace-Id: a:b:0:0", false),
            ("X-B3-TraceId: a", true),
            ("X-B3-TraceId: a\r\nX-B3-Sampled: 0", false),
            ("b3: a-b-1", true),
            ("b3: 0", false),
            ("Other: 1", false),
        ] {
            let headers = trace_headers(format!("NATS/1.0\r\n{line}\r\n\r\n").as_bytes());
            assert_eq!(asks_for_sampling(&headers), is_sampled, "{line}");
        }
    }
}
