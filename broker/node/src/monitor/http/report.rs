//! The table of reports. Each is built here once, for the monitoring port and for the system account.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::{
    Monitoring, MonitoringSource, Parameters, ServerFacts, accountz, connz, healthz, ipqueuesz, jsz, leafz,
    raftz, routez, statsz, subsz, varz,
};

/// A monitoring document.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Report {
    Accountz,
    Accstatz,
    Connz,
    Gatewayz,
    /// With `status_code`, in place of the status of an HTTP response.
    Healthz,
    Ipqueuesz,
    Jsz,
    Leafz,
    Raftz,
    Routez,
    Statsz,
    Subsz,
    Varz,
}

/// The reason why there is no report.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ReportError {
    /// A parameter is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Only the meta leader was to answer.
    #[error("filtered response: not leader")]
    NotLeader,
}

impl From<String> for ReportError {
    fn from(message: String) -> Self {
        Self::Invalid(message)
    }
}

impl Monitoring {
    /// Builds a report. Call it on a blocking thread: it is slow with a million subscriptions or thousands of
    /// streams, and details may require reads.
    pub(crate) fn report(&self, report: Report, parameters: &Parameters) -> Result<Value, ReportError> {
        let source = self.source.as_ref();
        Ok(match report {
            Report::Accountz => accountz::document(source, parameters)?,
            Report::Accstatz => accountz::statistics(source, parameters)?,
            Report::Connz => connz::document(source, parameters)?,
            Report::Gatewayz => gatewayz(source),
            Report::Healthz => {
                let (status, mut document) = healthz::document(source, parameters)?;
                document["status_code"] = json!(status.as_u16());
                document
            }
            Report::Ipqueuesz => ipqueuesz::document(source, parameters)?,
            Report::Jsz => jsz::document(source, parameters)?,
            Report::Leafz => leafz::document(source, parameters)?,
            Report::Raftz => raftz::document(source, parameters),
            Report::Routez => routez::document(source),
            Report::Statsz => statsz::document(source, &self.process),
            Report::Subsz => subsz::document(source, parameters)?,
            Report::Varz => Value::Object(varz::document(source, &self.process, &self.request_counts())),
        })
    }

    /// Resident memory in bytes.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        self.process.memory_bytes()
    }

    fn request_counts(&self) -> BTreeMap<&str, u64> {
        let counts = self.requests.iter().map(|(path, count)| (*path, count.load(Ordering::Relaxed)));
        counts.filter(|(_, count)| *count > 0).collect()
    }
}

/// There are no gateways, and the document says so as nats-server's does.
fn gatewayz(source: &dyn MonitoringSource) -> Value {
    let ServerFacts { id, now, .. } = source.server();
    json!({ "server_id": id, "now": now, "outbound_gateways": {}, "inbound_gateways": {} })
}
