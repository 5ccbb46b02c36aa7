//! OpenTelemetry spans: which messages are traced, and the queue to the exporter (broker/design/operations.md). Without
//! an exporter, a hot path pays one atomic load in [`Tracer::installed`].

use std::borrow::Cow;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use crate::metric_names::SPANS_DROPPED;
use crate::rng::Rng;

/// The most spans that wait for the exporter. Further ones are dropped, so that a slow collector stalls no stream.
const QUEUE_MAX: usize = 16_384;

static TRACER: OnceLock<Tracer> = OnceLock::new();

/// Samples messages and queues their spans. A process has at most one.
pub struct Tracer {
    queue: mpsc::Sender<SpanData>,
    sample_threshold: u64,
    scope: InstrumentationScope,
}

/// The trace of one message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Trace {
    /// The message's `traceparent` header names the publisher's span.
    Propagated {
        /// The publisher's trace.
        trace: TraceId,
        /// The publisher's span.
        publisher: SpanId,
    },
    /// The server started the trace. Every server derives the same ids, so the message needs no header.
    Derived {
        /// The derived trace.
        trace: TraceId,
        /// The span of the publish.
        publish: SpanId,
    },
}

/// A finished span.
pub struct Span {
    /// What was done.
    pub name: Cow<'static, str>,
    /// Its role in the trace.
    pub kind: SpanKind,
    /// The trace that it belongs to.
    pub trace: TraceId,
    /// Its id.
    pub id: SpanId,
    /// Its parent.
    pub parent: Parent,
    /// When it began.
    pub start: Timestamp,
    /// When it ended.
    pub end: Timestamp,
    /// Its attributes.
    pub attributes: Vec<KeyValue>,
    /// Why it failed, if it did.
    pub error: Option<String>,
}

/// The parent of a span.
#[derive(Clone, Copy)]
pub enum Parent {
    /// It is the root of its trace.
    None,
    /// A span of this server.
    Local(SpanId),
    /// A span of another process.
    Remote(SpanId),
}

impl Tracer {
    /// Turns tracing on, and returns the queue of spans. `None` if another node of this process has done so.
    pub fn install(sample_threshold: u64) -> Option<mpsc::Receiver<SpanData>> {
        let (queue, spans) = mpsc::channel(QUEUE_MAX);
        let scope = InstrumentationScope::builder("levee").with_version(env!("CARGO_PKG_VERSION")).build();
        TRACER.set(Self { queue, sample_threshold, scope }).ok().map(|()| spans)
    }

    /// The tracer, if tracing is on.
    #[inline]
    pub fn installed() -> Option<&'static Self> {
        TRACER.get()
    }

    /// The trace of a message, if it is sampled. A valid `traceparent` decides; otherwise the sample ratio does, for
    /// messages that were stored at `stored`.
    pub fn sample(&self, header: &[u8], stream: &str, stored: Option<(Seq, Timestamp)>) -> Option<Trace> {
        if let Some((trace, publisher, is_sampled)) = traceparent(header) {
            return is_sampled.then_some(Trace::Propagated { trace, publisher });
        }
        let (seq, time) = stored?;
        if mix(seq.0 ^ mix(time.0.cast_unsigned())) >= self.sample_threshold {
            return None;
        }
        let hash = Sha256::new().chain_update(seq.0.to_le_bytes()).chain_update(time.0.to_le_bytes());
        let hash = hash.chain_update(stream).finalize();
        let (trace, rest) = hash.split_first_chunk()?;
        Some(Trace::Derived {
            trace: TraceId::from_bytes(*trace),
            publish: SpanId::from_bytes(*rest.first_chunk()?),
        })
    }

    /// Queues a span for export.
    pub fn record(&self, span: Span) {
        let (parent_span_id, parent_span_is_remote) = match span.parent {
            Parent::None => (SpanId::INVALID, false),
            Parent::Local(id) => (id, false),
            Parent::Remote(id) => (id, true),
        };
        let data = SpanData {
            span_context: SpanContext::new(span.trace, span.id, TraceFlags::SAMPLED, false, TraceState::NONE),
            parent_span_id,
            parent_span_is_remote,
            span_kind: span.kind,
            name: span.name,
            start_time: system_time(span.start),
            end_time: system_time(span.end.max(span.start)),
            attributes: span.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: self.scope.clone(),
        };
        if self.queue.try_send(data).is_err() {
            metrics::counter!(SPANS_DROPPED).increment(1);
        }
    }
}

/// A random span id.
pub fn new_span_id() -> SpanId {
    SpanId::from(Rng::new().draw().max(1))
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::try_from(time.0).unwrap_or(0))
}

/// The finalizer of SplitMix64: cheap enough for every message, and the same in every build.
fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The trace, parent span and sampled flag of a W3C trace context. Go clients capitalize the header's name, and
/// CloudEvents prefix it.
fn traceparent(header: &[u8]) -> Option<(TraceId, SpanId, bool)> {
    let is_context = |name: &[u8]| {
        name.eq_ignore_ascii_case(b"traceparent") || name.eq_ignore_ascii_case(b"ce-traceparent")
    };
    let (_, value) = HeaderBlock(header).iter().find(|(name, _)| is_context(name))?;
    let mut fields = std::str::from_utf8(value).ok()?.trim().split('-');
    let mut hex = |digits: usize| {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let field = fields.next().filter(|field| field.len() == digits && field.bytes().all(is_hex))?;
        u128::from_str_radix(field, 16).ok()
    };
    let (version, trace, parent, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Only later versions may have more fields.
    let is_valid = version != 0xff && trace != 0 && parent != 0 && (version > 0 || fields.next().is_none());
    is_valid.then(|| (TraceId::from(trace), SpanId::from(parent as u64), flags & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";

    fn sample(sample_threshold: u64, line: &str, seq: u64) -> Option<Trace> {
        let tracer =
            Tracer { queue: mpsc::channel(1).0, sample_threshold, scope: InstrumentationScope::default() };
        let header = format!("NATS/1.0\r\n{line}\r\n\r\n");
        tracer.sample(header.as_bytes(), "S", Some((Seq(seq), Timestamp(7))))
    }

    #[test]
    fn a_valid_trace_context_decides() {
        let expected = Trace::Propagated {
            trace: TraceId::from(0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736),
            publisher: SpanId::from(0x00f0_67aa_0ba9_02b7),
        };
        for name in ["traceparent", "Traceparent", "ce-traceparent"] {
            assert_eq!(sample(0, &format!("{name}: 00-{IDS}-01"), 1), Some(expected));
        }
        assert_eq!(sample(0, &format!("traceparent: 01-{IDS}-03-more"), 1), Some(expected));
        assert_eq!(sample(u64::MAX, &format!("traceparent: 00-{IDS}-00"), 1), None);
    }

    #[test]
    fn an_invalid_trace_context_is_ignored() {
        let zero = format!("00-{:032}-{:016}-01", 0, 1);
        for value in
            ["", "é", &zero, &format!("ff-{IDS}-01"), &format!("00-{IDS}-01-x"), &format!("00-{IDS}-+1")]
        {
            assert_eq!(sample(0, &format!("traceparent: {value}"), 1), None, "{value}");
        }
    }

    #[test]
    fn the_ratio_selects_its_share_of_other_messages() {
        let sampled = (1..=10_000).filter(|seq| sample(u64::MAX / 10, "a: b", *seq).is_some()).count();

        assert!((900..1100).contains(&sampled), "{sampled}");
    }
}
