//! This server's state for one other site: its connections, its allowed accounts and its traffic.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use levee_config::Listen;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks::{Scope, Stop};
use parking_lot::Mutex;

use super::bandwidth::BandwidthLimit;
use super::connection::Connection;
use super::error::{Code, Failure};
use super::refusal::{Reason, Refusals};
use super::status::{self, Meter};
use super::{LinkError, Service};

pub(super) struct Remote {
    pub(super) site: String,
    pub(super) tls_name: String,
    pub(super) traffic: Arc<Traffic>,
    pub(super) meter: Mutex<Meter>,
    refusals: Arc<Refusals>,
    state: Mutex<State>,
}

/// The bytes of channels on this server's connections to a site.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
    pub(super) pacer: BandwidthLimit,
}

#[derive(Default)]
struct State {
    /// The allowed accounts, each with the signal that fails its channels.
    accounts: BTreeMap<AccountName, Stop>,
    max_bandwidth: Option<u64>,
    /// By URL.
    dialers: BTreeMap<String, Scope>,
    connections: Vec<Arc<Connection>>,
    /// Spreads channels over the connections.
    opened: usize,
    error: Option<String>,
    /// Why no connection is accepted any more.
    closed: Option<&'static str>,
}

impl Remote {
    pub(super) fn new(settings: &levee_config::levee::Remote, refusals: Arc<Refusals>) -> Arc<Self> {
        Arc::new(Self {
            site: settings.site.clone(),
            tls_name: settings.tls_name.clone(),
            traffic: Arc::default(),
            meter: Mutex::default(),
            refusals,
            state: Mutex::default(),
        })
    }

    /// Applies new settings. Connections and channels that they still allow are not disturbed.
    pub(super) fn configure(&self, settings: &levee_config::levee::Remote, dial: impl Fn(&Listen) -> Scope) {
        let mut state = self.state.lock();
        state.accounts.retain(|account, revoked| {
            if !settings.accounts.contains(account) {
                revoked.stop();
            }
            !revoked.is_stopped()
        });
        for account in &settings.accounts {
            state.accounts.entry(account.clone()).or_default();
        }
        if std::mem::replace(&mut state.max_bandwidth, settings.max_bandwidth) != settings.max_bandwidth {
            self.traffic.pacer.set_rate(settings.max_bandwidth);
        }
        let mut old = std::mem::take(&mut state.dialers);
        for url in &settings.urls {
            let dialer = old.remove(&url.to_string()).unwrap_or_else(|| dial(url));
            state.dialers.insert(url.to_string(), dialer);
        }
    }

    /// Ends the link for good and fails its channels, relayed ones too.
    pub(super) fn close(&self, reason: &'static str) {
        self.disconnect(reason);
        std::mem::take(&mut self.state.lock().accounts).values().for_each(Stop::stop);
        status::clear_metrics(&self.site);
    }

    /// Closes all connections and makes no new ones.
    pub(super) fn disconnect(&self, reason: &'static str) {
        let mut state = self.state.lock();
        state.closed = Some(reason);
        for connection in state.connections.drain(..) {
            connection.close(reason);
        }
        state.dialers.clear();
    }

    pub(super) fn allows(&self, account: &AccountName) -> bool {
        self.state.lock().accounts.contains_key(account)
    }

    /// The permission for a channel of this account. Records a refusal if there is none.
    pub(super) fn grant(self: &Arc<Self>, account: &AccountName) -> Result<Grant, LinkError> {
        let revoked = self.state.lock().accounts.get(account).cloned();
        let Some(revoked) = revoked else {
            let site = &self.site;
            let what = format_args!(
                "a channel: account {account} is not listed for site {site} in levee.links.remotes"
            );
            self.refuse(Reason::Account, what);
            return Err(self.not_allowed(account));
        };
        Ok(Grant { remote: Arc::clone(self), account: account.clone(), revoked })
    }

    pub(super) fn refuse(&self, reason: Reason, what: impl Display) {
        self.refusals.record(&self.site, reason, what);
    }

    /// Registers a connection. Returns whether it is the first to its server.
    pub(super) fn add(&self, new: &Arc<Connection>) -> bool {
        let mut state = self.state.lock();
        if let Some(reason) = state.closed {
            new.close(reason);
            return false;
        }
        // Connections to the server's previous process would only time out.
        state.connections.retain(|old| {
            let is_stale = old.server == new.server && old.incarnation != new.incarnation;
            if is_stale {
                old.close("another process connected with the same server name");
            }
            !is_stale
        });
        let is_first = state.connections.iter().all(|old| old.server != new.server);
        state.connections.push(Arc::clone(new));
        is_first
    }

    /// Unregisters a connection. Returns whether it was the last to its server.
    pub(super) fn remove(&self, gone: &Arc<Connection>) -> bool {
        let mut state = self.state.lock();
        state.connections.retain(|connection| !Arc::ptr_eq(connection, gone));
        state.connections.iter().all(|connection| connection.server != gone.server)
    }

    /// A connection for a new channel, to `server` if one is named.
    pub(super) fn connection(&self, service: Service, server: Option<&str>) -> Option<Arc<Connection>> {
        let mut fitting = self.connections();
        fitting.retain(|one| one.service == service && server.is_none_or(|server| one.server == server));
        let turn = {
            let mut state = self.state.lock();
            state.opened = state.opened.wrapping_add(1);
            state.opened
        };
        let first = turn.checked_rem(fitting.len())?;
        fitting.rotate_left(first);
        fitting.into_iter().min_by_key(|one| one.is_unresponsive())
    }

    pub(super) fn connections(&self) -> Vec<Arc<Connection>> {
        self.state.lock().connections.clone()
    }

    pub(super) fn max_bandwidth(&self) -> Option<u64> {
        self.state.lock().max_bandwidth
    }

    pub(super) fn set_error(&self, error: String) {
        self.state.lock().error = Some(error);
    }

    /// Why there is no connection.
    pub(super) fn last_error(&self) -> String {
        let state = self.state.lock();
        let waiting = if state.dialers.is_empty() {
            "it has no URLs, and no connection from it is open"
        } else {
            "connecting"
        };
        state.closed.or(state.error.as_deref()).unwrap_or(waiting).to_owned()
    }

    fn not_allowed(&self, account: &AccountName) -> LinkError {
        LinkError::AccountNotAllowed { site: self.site.clone(), account: account.clone(), by_remote: false }
    }
}

/// The permission for an account's channels to one site. A reload can revoke it.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) remote: Arc<Remote>,
    account: AccountName,
    revoked: Stop,
}

impl Grant {
    pub(super) fn is_revoked(&self) -> bool {
        self.revoked.is_stopped()
    }

    /// Waits until the account or the site is removed. Cancel safe.
    pub(super) async fn revoked(&self) -> LinkError {
        self.revoked.stopped().await;
        if self.remote.state.lock().closed.is_some() {
            return LinkError::UnknownSite { site: self.remote.site.clone() };
        }
        self.remote.not_allowed(&self.account)
    }

    /// The caller's view of a failed stream.
    pub(super) fn error(&self, failure: &Failure) -> LinkError {
        let site = self.remote.site.clone();
        match failure {
            Failure::Lost(cause) => LinkError::Unreachable { site, cause: cause.clone() },
            Failure::Remote(Code::Lost) => {
                LinkError::Unreachable { site, cause: "a relaying server lost its connection".to_owned() }
            }
            Failure::Remote(Code::Closed) => LinkError::Closed { site },
            Failure::Remote(Code::AccountNotAllowed) => {
                LinkError::AccountNotAllowed { site, account: self.account.clone(), by_remote: true }
            }
            Failure::Remote(Code::NotReady) => LinkError::NotReady { site },
            Failure::Remote(Code::FrameTooLarge) => LinkError::FrameTooLarge { site },
            Failure::Remote(Code::Malformed) => LinkError::Malformed { site },
        }
    }
}
