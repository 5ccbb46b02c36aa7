//! Exports spans to an OpenTelemetry collector by OTLP over gRPC.

use std::sync::Arc;
use std::time::Duration;

use hyper_rustls::HttpsConnectorBuilder;
use levee_config::LEVEE_VERSION;
use levee_config::levee::OpenTelemetry;
use levee_runtime::metric_names::{SPANS_DROPPED, SPANS_EXPORTED};
use levee_runtime::net::authorities;
use levee_runtime::spans::Tracer;
use levee_runtime::tasks;
use opentelemetry::KeyValue;
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use rustls::RootCertStore;
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

/// The most spans in one request, which keeps it below the 4 MiB that collectors accept by default.
const BATCH_MAX: usize = 1024;
/// How long spans accumulate after a batch that was not full.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);

/// Turns tracing on. The collector need not be reachable yet.
pub fn start(
    config: &OpenTelemetry,
    server_name: &str,
    tasks: &tasks::Scope,
) -> Result<(), ExporterBuildError> {
    let is_tls = config.endpoint.scheme_str() == Some("https");
    let trusted = if is_tls { authorities::system() } else { Arc::new(RootCertStore::empty()) };
    let connector = HttpsConnectorBuilder::new().with_tls_config(authorities::client_config(trusted));
    let channel = Endpoint::from(config.endpoint.clone())
        .connect_timeout(TIMEOUT)
        .timeout(TIMEOUT)
        .connect_with_connector_lazy(connector.https_or_http().enable_http2().build());
    let mut exporter = SpanExporter::builder().with_tonic().with_channel(channel).build()?;
    let resource = Resource::builder().with_service_name(config.service_name.clone()).with_attributes([
        KeyValue::new("service.instance.id", server_name.to_owned()),
        KeyValue::new("service.version", LEVEE_VERSION),
    ]);
    exporter.set_resource(&resource.build());
    if let Some(spans) = Tracer::install(config.sample_threshold) {
        tracing::info!("Exporting spans to {}", config.endpoint);
        tasks.spawn("span export", export(exporter, spans));
    }
    Ok(())
}

async fn export(exporter: SpanExporter, mut spans: mpsc::Receiver<SpanData>) {
    let mut is_failing = false;
    loop {
        let mut batch = Vec::new();
        let count = spans.recv_many(&mut batch, BATCH_MAX).await;
        let result = exporter.export(batch).await;
        metrics::counter!(if result.is_ok() { SPANS_EXPORTED } else { SPANS_DROPPED })
            .increment(count as u64);
        match (&result, is_failing) {
            (Err(error), false) => tracing::warn!("Spans cannot be exported and are dropped: {error}"),
            (Ok(()), true) => tracing::info!("Spans are exported again"),
            _ => {}
        }
        is_failing = result.is_err();
        if count < BATCH_MAX {
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
}
