//! `/writablez`: whether a load balancer should send an account's clients to this server.

use axum::http::StatusCode;
use levee_jetstream::health::write_failure;
use levee_protocol::api::site::clients::HomeState;
use levee_protocol::ids::AccountName;
use levee_reports::healthz::Healthz;

use super::{MonitoringSource, Parameters};
use crate::Monitor;

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> (StatusCode, Healthz) {
    let account =
        parameters.get("account").map_or_else(|| Ok(AccountName::global()), |name| AccountName::parse(name));
    let (code, status, error) = match account {
        Err(error) => (StatusCode::BAD_REQUEST, "error", Some(error.to_string())),
        Ok(account) => match source.write_refusal(&account, parameters.get("stream").map(String::as_str)) {
            None => (StatusCode::OK, "ok", None),
            refusal => (StatusCode::SERVICE_UNAVAILABLE, "unavailable", refusal),
        },
    };
    (code, Healthz { status: status.to_owned(), error, ..Healthz::default() })
}

pub(crate) fn write_refusal(
    monitor: &Monitor,
    account: &AccountName,
    stream: Option<&str>,
) -> Option<String> {
    let router = monitor.sessions.router();
    if !monitor.accept_gate.is_open() {
        return Some("the server is starting or stopping".to_owned());
    }
    if let Some(refusal) = router.homes().refusal(account) {
        return Some(refusal);
    }
    let is_home = router.homes().of(account).is_some_and(|home| home.state == HomeState::Moved);
    if let Some(jetstream) = &monitor.jetstream {
        let directory = jetstream.server.directory();
        let is_missing = |name: &&str| {
            directory.group(account, name).is_none() && directory.partitions(account, name).is_none()
        };
        if !jetstream.server.accounts().may_have_streams(account) {
            // The clients of such an account store nothing, and only need to find the site that admits them.
            return (!is_home || stream.is_some())
                .then(|| format!("there is no account {account} with JetStream"));
        } else if !*jetstream.nodes.meta().caught_up().borrow() {
            return Some("the server has not caught up with its cluster".to_owned());
        } else if let Some(name) = stream.filter(is_missing) {
            return Some(format!("there is no stream {name}"));
        } else if let Some(failure) = write_failure(jetstream, account, stream) {
            return Some(failure);
        }
    }
    // No other site admits them, so a stream that was left behind must not keep them out.
    if stream.is_none() && is_home {
        return None;
    }
    router.passive_stream(account, stream).map(|name| format!("stream {name} is fenced or a standby"))
}
