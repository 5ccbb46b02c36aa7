//! The table of reports. Each is built here once, for the monitoring port and for the system account.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use levee_reports::accountz::{Account, AccountStats, Accountz, Accstatz};
use levee_reports::connz::Connz;
use levee_reports::gatewayz::Gatewayz;
use levee_reports::healthz::Healthz;
use levee_reports::ipqueuesz::Ipqueuesz;
use levee_reports::jsz::{Account as JetStreamAccount, Jsz};
use levee_reports::leafz::Leafz;
use levee_reports::problemz::Problemz;
use levee_reports::raftz::Raftz;
use levee_reports::routez::Routez;
use levee_reports::statsz::Statsz;
use levee_reports::subsz::Subsz;
use levee_reports::varz::Varz;
use serde::Serialize;

use super::{
    InvalidParameter, Monitoring, Parameters, accountz, connz, gatewayz, healthz, ipqueuesz, jsz, leafz,
    raftz, routez, statsz, subsz, varz,
};

/// A kind of report.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Report {
    Accountz,
    Accstatz,
    Connz,
    Gatewayz,
    /// With `status_code`, in place of the status of an HTTP response. It includes `Problemz` on request, because
    /// a subject of its own would need a new permission.
    Healthz,
    Ipqueuesz,
    Jsz,
    Leafz,
    Problemz,
    Raftz,
    Routez,
    Statsz,
    Subsz,
    Varz,
}

/// A report, which is written without its kind.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Document {
    /// The part of `Accountz` that answers a request about one account.
    Account(Box<Account>),
    Accountz(Box<Accountz>),
    Accstatz(Accstatz),
    Connz(Connz),
    Gatewayz(Gatewayz),
    Healthz(Healthz),
    Ipqueuesz(Ipqueuesz),
    /// The part of `Jsz` that answers a request about one account.
    JetStreamAccount(JetStreamAccount),
    Jsz(Box<Jsz>),
    Leafz(Leafz),
    Problemz(Problemz),
    Raftz(Raftz),
    Routez(Routez),
    Statsz(Box<Statsz>),
    Subsz(Subsz),
    Varz(Box<Varz>),
}

/// The reason why there is no report.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ReportError {
    /// A parameter is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidParameter),
    /// Only the meta leader was to answer.
    #[error("filtered response: not leader")]
    NotLeader,
}

impl Monitoring {
    /// Builds a report. Call it on a blocking thread: it is slow with a million subscriptions or thousands of
    /// streams, and details may require reads.
    pub(crate) fn report(&self, report: Report, parameters: &Parameters) -> Result<Document, ReportError> {
        let source = self.source.as_ref();
        Ok(match report {
            Report::Accountz => Document::Accountz(accountz::document(source, parameters)?.into()),
            Report::Accstatz => Document::Accstatz(accountz::statistics(source, parameters)?),
            Report::Connz => Document::Connz(connz::document(source, parameters)?),
            Report::Gatewayz => Document::Gatewayz(gatewayz::document(source, parameters)?),
            Report::Healthz => {
                let (status, health) = healthz::document(source, parameters)?;
                let problemz = parameters.boolean("problemz")?.then(|| source.problem_list());
                Document::Healthz(Healthz { status_code: Some(status.as_u16()), problemz, ..health })
            }
            Report::Ipqueuesz => Document::Ipqueuesz(ipqueuesz::document(source, parameters)?),
            Report::Jsz => Document::Jsz(jsz::document(source, parameters)?.into()),
            Report::Leafz => Document::Leafz(leafz::document(source, parameters)?),
            Report::Problemz => Document::Problemz(source.problem_list()),
            Report::Raftz => Document::Raftz(raftz::document(source, parameters)),
            Report::Routez => Document::Routez(routez::document(source, parameters)?),
            Report::Statsz => Document::Statsz(self.statsz().into()),
            Report::Subsz => Document::Subsz(subsz::document(source, parameters)?),
            Report::Varz => {
                let mut varz = varz::document(source, &self.process, self.request_counts());
                varz.frontends = (self.protocol_varz)(&source.server().config);
                Document::Varz(varz.into())
            }
        })
    }

    /// The counters of a heartbeat.
    pub(crate) fn statsz(&self) -> Statsz {
        statsz::document(self.source.as_ref(), &self.process)
    }

    /// The counters of those of these accounts that exist.
    pub(crate) fn account_stats(&self, names: &[&str]) -> Vec<AccountStats> {
        accountz::stats_of(self.source.as_ref(), &self.source.server(), Some(names))
    }

    /// Resident memory in bytes.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        self.process.memory_bytes()
    }

    fn request_counts(&self) -> BTreeMap<String, u64> {
        let counts =
            self.requests.iter().map(|(path, count)| ((*path).to_owned(), count.load(Ordering::Relaxed)));
        counts.filter(|(_, count)| *count > 0).collect()
    }
}
