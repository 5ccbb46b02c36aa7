//! One request: its checks, its operation, and its response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_frontend::nats::ClientControlError;
use levee_protocol::api::endpoints::Caller;
use levee_protocol::ids::AccountName;
use levee_reports::encode;
use levee_reports::jsz::Jsz;
use levee_reports::system::{self, Expvar, Identity, MemoryStats, Profile, Response, Server};
use levee_router::MessageRef;
use levee_runtime::tasks;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::lane::{ADMITTED_MAX, Lane};
use super::options::{InvalidOptions, Options};
use super::subjects::{Endpoint, Subject, Target};
use super::{ReloadRequest, System, encoding};
use crate::http::{Document, Report, ReportError};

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
            Access::Reports if Caller::of_system_subject(&self.subject) == Caller::SystemOnly => {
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

    fn failed(description: impl ToString) -> Self {
        Self::new(500, description)
    }
}

impl From<InvalidOptions> for Failure {
    fn from(error: InvalidOptions) -> Self {
        Self::new(400, error)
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
            let _ = tasks::offload(move || responder.respond(&request)).await;
        });
    }

    /// Responds with an error.
    pub(super) fn refuse(&self, request: &Request, Failure { code, description }: &Failure) {
        let error = system::Failure { code: *code, description: description.clone(), account: None };
        self.send(request, b"", encode(&Response::error(self.server(), error)).as_bytes());
    }

    fn respond(&self, request: &Request) {
        match self.response(request) {
            Ok(None) => {}
            Ok(Some(response)) => {
                let (header, body) = encoding::encode(&request.header, response.into_bytes());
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

    /// Performs a request, and returns the JSON of its response. `None` if this server does not respond.
    fn response(&self, request: &Request) -> Result<Option<String>, Failure> {
        let Subject { endpoint, target } = request.check()?;
        if matches!(target, Target::Server(id) if id != self.monitor.id) {
            return Ok(None);
        }
        let options = Options::parse(&request.payload)?;
        let (sessions, config) =
            (&self.monitor.sessions, Arc::clone(&self.monitor.active_config.load().config));
        let server = sessions.server_summary();
        if !options.selects(&server, &config.server_tags)? {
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
        let done = |()| Some(encode(&Response::done(self.server())));
        Ok(match endpoint {
            Endpoint::Report(Report::Statsz) => Some(encode(&self.heartbeat())),
            Endpoint::Report(report) => {
                self.report(report, &options, account)?.map(|data| self.with_data(data))
            }
            Endpoint::Identity => {
                let Server { name, host, id, .. } = server;
                Some(encode(&Identity { name, host, id }))
            }
            Endpoint::Profile => {
                let error = "Levee has no Go runtime to profile; use a system profiler such as perf";
                Some(self.with_data(Profile { profile: None, error: error.to_owned() }))
            }
            Endpoint::Expvar => {
                // Without the arguments, which may hold passwords.
                let program = std::env::args_os().next().unwrap_or_default();
                let memstats = MemoryStats { system_bytes: self.reports.memory_bytes() };
                Some(
                    self.with_data(Expvar {
                        memstats,
                        cmdline: vec![program.to_string_lossy().into_owned()],
                    }),
                )
            }
            Endpoint::Connections => {
                let stats = self.reports.account_stats(account.as_slice()).pop();
                stats.filter(|stats| stats.total_conns > 0).map(|stats| encode(&self.event(stats)))
            }
            Endpoint::Kick => done(sessions.kick(options.cid()?)?),
            Endpoint::LameDuck => done(sessions.send_lame_duck(options.cid()?)?),
            Endpoint::Reload => done(self.reload()?),
        })
    }

    fn with_data(&self, data: impl Serialize) -> String {
        encode(&Response::data(self.server(), data))
    }

    /// Builds a report, about one account if `account` is given. `None` if this server has nothing to report.
    fn report(
        &self,
        report: Report,
        options: &Options,
        account: Option<&str>,
    ) -> Result<Option<Document>, Failure> {
        let mut parameters = options.parameters(report)?;
        if let Some(account) = account {
            parameters.set("acc", account);
            if report == Report::Subsz {
                parameters.set("subs", "true");
            }
        }
        let mut document = match self.reports.report(report, &parameters) {
            Ok(document) => document,
            Err(ReportError::NotLeader) => return Ok(None),
            Err(ReportError::Invalid(error)) => return Err(Failure::failed(error)),
        };
        if let Document::Jsz(jsz) = &mut document {
            name_missing_clusters(jsz);
        }
        Ok(match (document, account) {
            (Document::Accstatz(stats), _) => {
                let is_wanted = !stats.account_statz.is_empty() || options.flag("include_unused")?;
                is_wanted.then_some(Document::Accstatz(stats))
            }
            (Document::Accountz(accountz), Some(_)) => {
                accountz.account_detail.map(|detail| Document::Account(detail.into()))
            }
            (Document::Jsz(jsz), Some(account)) => {
                let detail = jsz.account_details.into_iter().flatten().next();
                let disabled = || Failure::failed(format!("account {account:?} not jetstream enabled"));
                Some(Document::JetStreamAccount(detail.ok_or_else(disabled)?))
            }
            (document, _) => Some(document),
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
fn name_missing_clusters(jsz: &mut Jsz) {
    let accounts = jsz.account_details.iter_mut().flatten();
    let streams = accounts.flat_map(|account| account.stream_detail.iter_mut().flatten());
    for cluster in
        streams.filter_map(|stream| stream.cluster.as_mut()).filter(|cluster| cluster.name.is_empty())
    {
        "unclustered".clone_into(&mut cluster.name);
    }
}
