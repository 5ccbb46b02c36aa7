//! One request: its checks, its operation, and its response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_frontend::nats::ClientControlError;
use levee_protocol::ids::AccountName;
use levee_router::MessageRef;
use levee_runtime::tasks;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::lane::{ADMITTED_MAX, Lane};
use super::options::Options;
use super::subjects::{Endpoint, Subject, Target};
use super::{ReloadRequest, System, encoding};
use crate::monitor::http::{Report, ReportError};

/// Header and payload of a request. Options take a few hundred bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// A response as it is sent: half of what a client or a peer may have pending by default.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// How long the program may take to reload. It starts listening only when the server is ready.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests that a client may send.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Access {
    /// All: it is in the system account.
    System,
    /// All but commands: it is an unrestricted client of a server without accounts.
    Reports,
    /// Only those about its own account.
    OwnAccount,
}

/// A request from any node.
#[derive(Debug)]
pub(super) struct Request {
    /// The account in which it was published, and is answered.
    pub(super) account: AccountName,
    pub(super) access: Access,
    pub(super) subject: Bytes,
    pub(super) reply: Bytes,
    pub(super) header: Bytes,
    pub(super) payload: Bytes,
}

impl Request {
    /// Checks its size and its sender's access.
    pub(super) fn check(&self) -> Result<Subject<'_>, Failure> {
        let subject =
            Subject::parse(&self.subject).ok_or_else(|| Failure::new(404, "unknown system request"))?;
        let denial = match self.access {
            Access::Reports if subject.is_command() => {
                Some("this request needs a user of the system account")
            }
            Access::OwnAccount if !subject.is_for_every_account() => {
                Some("this request needs a user of the system account, or a user without permissions")
            }
            Access::System | Access::Reports | Access::OwnAccount => None,
        };
        if let Some(denial) = denial {
            return Err(Failure::new(403, denial));
        }
        if self.header.len() + self.payload.len() > REQUEST_BYTES_MAX {
            return Err(Failure::new(400, format!("the request is larger than {REQUEST_BYTES_MAX} bytes")));
        }
        Ok(subject)
    }

    /// The only account that the response may show, if it is restricted to one.
    fn only_account<'a>(&'a self, target: Target<'a>) -> Option<&'a str> {
        match (self.access, target) {
            (Access::OwnAccount, _) | (_, Target::OwnAccount) => Some(self.account.as_str()),
            (_, Target::Account(account)) => Some(account),
            (_, Target::All | Target::Server(_)) => None,
        }
    }
}

/// The `error` of a response. As in nats-server, its code is 400 for malformed options and 500 for a failed operation.
#[derive(Debug)]
pub(super) struct Failure {
    code: u16,
    description: String,
}

impl Failure {
    fn new(code: u16, description: impl ToString) -> Self {
        Self { code, description: description.to_string() }
    }

    fn malformed(description: String) -> Self {
        Self { code: 400, description }
    }

    fn failed(description: impl ToString) -> Self {
        Self::new(500, description)
    }
}

impl From<ClientControlError> for Failure {
    fn from(error: ClientControlError) -> Self {
        Self::failed(error)
    }
}

impl System {
    pub(super) fn lane(&self, request: &Request) -> &Lane {
        match request.access {
            Access::System | Access::Reports => &self.operators,
            Access::OwnAccount => &self.tenants,
        }
    }

    /// Answers a request in the background, or refuses it at once if it is invalid or its lane is full.
    pub(super) fn submit_or_refuse(self: &Arc<Self>, request: Request) {
        let busy = || Failure::new(429, format!("the server has {ADMITTED_MAX} system requests in progress"));
        match request.check().and_then(|_| self.lane(&request).try_admit().ok_or_else(busy)) {
            Ok(permit) => self.submit(request, permit),
            Err(failure) => self.refuse(&request, &failure),
        }
    }

    /// Answers an admitted request in the background.
    pub(super) fn submit(self: &Arc<Self>, request: Request, admitted: OwnedSemaphorePermit) {
        let system = Arc::clone(self);
        tasks::spawn("system request", async move {
            let _permits = (admitted, system.lane(&request).run().await);
            let responder = Arc::clone(&system);
            // The panic hook logs a failure.
            let _ = tokio::task::spawn_blocking(move || responder.respond(&request)).await;
        });
    }

    /// Responds with an error.
    pub(super) fn refuse(&self, request: &Request, Failure { code, description }: &Failure) {
        let response =
            json!({ "server": self.server(), "error": { "code": code, "description": description } });
        self.send(request, b"", response.to_string().as_bytes());
    }

    fn respond(&self, request: &Request) {
        match self.response(request) {
            Ok(None) => {}
            Ok(Some(response)) => {
                let (header, body) = encoding::encode(&request.header, response.to_string().into_bytes());
                if body.len() <= RESPONSE_BYTES_MAX {
                    return self.send(request, &header, &body);
                }
                let advice = "request one account, a page, or a compressed response";
                let failure = format!("the response is larger than {RESPONSE_BYTES_MAX} bytes; {advice}");
                self.refuse(request, &Failure::failed(failure));
            }
            Err(failure) => self.refuse(request, &failure),
        }
    }

    fn send(&self, request: &Request, header: &[u8], payload: &[u8]) {
        if !request.reply.is_empty() {
            let message = MessageRef { subject: &request.reply, header, payload, ..MessageRef::default() };
            self.router().send_one(&request.account, &request.reply, message);
        }
    }

    /// Performs a request. `None` if this server does not respond.
    fn response(&self, request: &Request) -> Result<Option<Value>, Failure> {
        let Subject { endpoint, target } = request.check()?;
        if matches!(target, Target::Server(id) if id != self.monitor.id) {
            return Ok(None);
        }
        let options = Options::parse(&request.payload).map_err(Failure::malformed)?;
        let (sessions, config) =
            (&self.monitor.sessions, Arc::clone(&self.monitor.active_config.load().config));
        let server = sessions.server_summary();
        if !options.selects(&server, &config.server_tags).map_err(Failure::malformed)? {
            return Ok(None);
        }
        if request.reply.is_empty() {
            // A ping without a reply subject asks for a heartbeat. Any other request is ignored.
            if endpoint == Endpoint::Report(Report::Statsz) {
                self.send_heartbeat();
            }
            return Ok(None);
        }
        let account = request.only_account(target);
        let cid = || options.cid().map_err(Failure::malformed);
        let with_data = |data: Value| json!({ "server": self.server(), "data": data });
        let done = |()| Some(json!({ "server": self.server() }));
        Ok(match endpoint {
            Endpoint::Report(Report::Statsz) => self.heartbeat(),
            Endpoint::Report(report) => self.report(report, &options, account)?.map(with_data),
            Endpoint::Identity => {
                Some(json!({ "name": server["name"], "host": server["host"], "id": server["id"] }))
            }
            Endpoint::Profile => {
                let error = "Levee has no Go runtime to profile; use a system profiler such as perf";
                Some(with_data(json!({ "profile": null, "error": error })))
            }
            Endpoint::Expvar => {
                // Without the arguments, which may hold passwords.
                let program = std::env::args_os().next().unwrap_or_default();
                let memory = json!({ "Sys": self.reports.memory_bytes() });
                Some(with_data(json!({ "memstats": memory, "cmdline": [program.to_string_lossy()] })))
            }
            Endpoint::Connections => account
                .and_then(|account| self.connection_counts(account).pop())
                .filter(|count| count["total_conns"] != 0),
            Endpoint::Kick => done(sessions.kick(cid()?)?),
            Endpoint::LameDuck => done(sessions.send_lame_duck(cid()?)?),
            Endpoint::Reload => done(self.reload()?),
        })
    }

    /// Builds a report, about one account if `account` is given. `None` if this server has nothing to report.
    fn report(
        &self,
        report: Report,
        options: &Options,
        account: Option<&str>,
    ) -> Result<Option<Value>, Failure> {
        let mut parameters = options.parameters(report).map_err(Failure::malformed)?;
        if let Some(account) = account {
            parameters.set("acc", account);
            if report == Report::Subsz {
                parameters.set("subs", "true");
            }
        }
        let mut data = match self.reports.report(report, &parameters) {
            Ok(data) => data,
            Err(ReportError::NotLeader) => return Ok(None),
            Err(ReportError::Invalid(description)) => return Err(Failure::failed(description)),
        };
        if report == Report::Jsz {
            name_missing_clusters(&mut data);
        }
        Ok(match (report, account) {
            (Report::Accstatz, _) => {
                let is_empty = data["account_statz"].as_array().is_none_or(Vec::is_empty);
                (!is_empty || options.flag("include_unused").map_err(Failure::malformed)?).then_some(data)
            }
            (Report::Accountz, Some(_)) => Some(data["account_detail"].take()),
            (Report::Jsz, Some(account)) => {
                let details = data.pointer_mut("/account_details/0").map(Value::take);
                Some(
                    details.ok_or_else(|| {
                        Failure::failed(format!("account {account:?} not jetstream enabled"))
                    })?,
                )
            }
            _ => Some(data),
        })
    }

    /// Has the program reload the configuration, and blocks until it has.
    fn reload(&self) -> Result<(), Failure> {
        let (respond, outcome) = oneshot::channel();
        let requested = self.reloads.try_send(ReloadRequest(respond));
        requested.map_err(|_| Failure::new(429, "earlier reloads are still waiting"))?;
        let outcome =
            tokio::runtime::Handle::current().block_on(tokio::time::timeout(RELOAD_TIMEOUT, outcome));
        match outcome {
            Ok(Ok(outcome)) => outcome.map_err(Failure::failed),
            Ok(Err(_)) | Err(_) => Err(Failure::failed("the reload has not finished; see the server's log")),
        }
    }
}

/// `nats audit gather` fails on a stream whose cluster has no name, as on a standalone server. This is the name that
/// its archives use for such a server.
fn name_missing_clusters(jsz: &mut Value) {
    fn items<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
    }
    for stream in items(jsz, "account_details").flat_map(|account| items(account, "stream_detail")) {
        if let Some(cluster) = stream.get_mut("cluster").and_then(Value::as_object_mut) {
            cluster.entry("name").or_insert_with(|| json!("unclustered"));
        }
    }
}
