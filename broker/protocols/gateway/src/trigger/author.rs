//! A trigger works only while its author could create it again, which also needs a sink whose address is allowed.
//!
//! [`watch_author`] checks that whenever it may have changed. Meanwhile a suspended dispatcher delivers nothing, and keeps
//! the events that it holds. Handing them back would count as an attempt. It pulls only to save events from a limit.

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_events::resource::Trigger;
use levee_events::sink::Sink;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{Filter, collides, is_subset};
use tokio::sync::watch;

use super::status::Progress;
use super::{Route, consumer, webhook};
use crate::access::author::{Author, UNKNOWN_RIGHTS, suspension};
use crate::access::{Access, Client};
use crate::catalog::{Entry, LiveBus};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// How often a trigger is checked that is suspended or will expire. Time windows open, and the clock may jump.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A route by which the trigger may read events.
#[derive(Clone)]
struct Approval {
    route: Arc<Route>,
    /// `None` if it is no longer a user.
    author: Option<Arc<Author>>,
    is_suspended: bool,
    /// Otherwise it is suspended, and skips the events for which a limit waits.
    is_reader: bool,
}

/// The dispatcher's side of [`watch_author`].
pub(super) struct Mandate {
    gateway: Arc<Gateway>,
    approvals: watch::Receiver<Option<Approval>>,
    approval: Option<Approval>,
}

impl Mandate {
    pub(super) fn new(gateway: &Arc<Gateway>, progress: &Progress) -> Self {
        let approvals = progress.approval.0.subscribe();
        let approval = approvals.borrow().clone();
        Self { gateway: Arc::clone(gateway), approvals, approval }
    }

    /// Whether the trigger may pull and deliver by this route. It is false from the moment of a reload or a revocation,
    /// without waiting for the next check.
    pub(super) fn covers(&self, route: &Arc<Route>) -> bool {
        self.approval.as_ref().is_some_and(|approval| {
            !approval.is_suspended
                && Arc::ptr_eq(&approval.route, route)
                && Arc::ptr_eq(&route.settings, &self.gateway.settings())
                && approval
                    .author
                    .as_ref()
                    .is_some_and(|author| route.settings.access.users.holds(&author.standing))
        })
    }

    /// Whether the trigger is suspended, and may still finish the events for which a limit waits.
    pub(super) fn may_only_save(&self, route: &Arc<Route>) -> bool {
        self.approval
            .as_ref()
            .is_some_and(|approval| approval.is_suspended && Arc::ptr_eq(&approval.route, route))
    }

    /// Whether the author may not read a subject.
    pub(super) fn withholds(&self, subject: &str) -> bool {
        let client = self.approval.as_ref().and_then(|approval| approval.author.as_ref()?.client.as_ref());
        self.approval.as_ref().is_some_and(|approval| !approval.is_reader)
            || client.is_some_and(|client| client.is_denied(subject.as_bytes()))
    }

    /// Waits for the next check. Cancel safe.
    pub(super) async fn changed(&mut self) {
        // The dispatcher keeps the sender alive.
        if self.approvals.changed().await.is_ok() {
            self.approval = self.approvals.borrow_and_update().clone();
        }
    }
}

/// Carries the outcomes of [`watch_author`] to the [`Mandate`].
pub(super) struct Approvals(watch::Sender<Option<Approval>>);

impl Default for Approvals {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

/// Checks a trigger's author again after each change, and reports the outcome. Runs until dropped.
pub(super) async fn watch_author(
    gateway: Arc<Gateway>,
    mut routes: watch::Receiver<Arc<Route>>,
    progress: Arc<Progress>,
) {
    let mut accounts = gateway.settings().access.users.changes();
    // Its name is not looked up again for every change of an account.
    let mut with_allowed_sink = Weak::<Route>::new();
    loop {
        let route = Arc::clone(&routes.borrow_and_update());
        let (access, account) = (&route.settings.access, &route.account);
        let mut obstacle = route.trigger.excess.as_ref().map(ToString::to_string);
        if obstacle.is_none() && !with_allowed_sink.ptr_eq(&Arc::downgrade(&route)) {
            obstacle = webhook::forbidden(&gateway, account, &route.trigger.value).await;
            if obstacle.is_none() {
                with_allowed_sink = Arc::downgrade(&route);
            }
        }
        let outcome = match obstacle {
            Some(obstacle) => Err(obstacle),
            None => check(&gateway, access, account, &route.bus.value, &route.consumer, &route.trigger)
                .await
                .map_err(|cause| suspension(&route.trigger.document, &cause.to_string())),
        };
        progress.set_suspension(gateway.sessions.now(), outcome.as_ref().err());
        let wait = match &outcome {
            Ok(author) => author.standing.until.map_or(Duration::MAX, |until| {
                until.since(gateway.sessions.now()).to_std().min(RECHECK_INTERVAL)
            }),
            Err(_) => RECHECK_INTERVAL,
        };
        let is_suspended = outcome.is_err();
        let author = match outcome {
            Ok(author) => Some(author),
            Err(_) => access.author(account, &route.trigger).await.ok(),
        };
        // Dead letters must not bring the events to an author who may no longer read the bus, nor may that user stop the bus.
        let client = author.as_ref().and_then(|author| author.client.as_ref()).filter(|_| is_suspended);
        let is_reader =
            client.is_none_or(|client| may_read(client, &route.bus.value, &route.consumer).is_ok());
        let approval = Approval { route: Arc::clone(&route), author, is_suspended, is_reader };
        progress.approval.0.send_replace(route.trigger.excess.is_none().then_some(approval));
        let pause = async {
            if is_suspended
                && let Ok(info) =
                    consumer::info(&access.own_client(account), route.stream(), &route.consumer).await
            {
                progress.metrics.lag.set(info.num_pending + info.num_ack_pending);
            }
            tokio::time::sleep(wait).await;
        };
        // Cancel safe: all only wait.
        tokio::select! {
            Ok(()) = routes.changed() => {}
            Ok(()) = accounts.changed() => {}
            () = pause => {}
        }
    }
}

/// Why a trigger may not act in its author's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAccess {
    #[error(transparent)]
    Rejected(#[from] levee_auth::Rejection),
    #[error("{UNKNOWN_RIGHTS}")]
    UnknownRights,
    #[error("{}", .0.detail)]
    Forbidden(Box<Problem>),
    #[error("its subscribe permissions deny {0:?}")]
    ReadDenied(String),
    #[error("this needs the permission to publish to {0:?}")]
    WriteDenied(String),
}

/// The author of a trigger, or why the trigger is suspended.
pub(super) async fn check(
    gateway: &Gateway,
    access: &Access,
    account: &AccountName,
    bus: &LiveBus,
    consumer: &str,
    trigger: &Entry<Trigger>,
) -> Result<Arc<Author>, NoAccess> {
    let author = access.author(account, trigger).await?;
    let sink = &trigger.value.sink;
    let permitted = match &author.client {
        Some(client) => may_read(client, bus, consumer).and_then(|()| may_write(gateway, client, sink)),
        None if matches!(sink, Sink::Url(_)) => Ok(()),
        None => Err(NoAccess::UnknownRights),
    };
    permitted.map(|()| author)
}

fn may_read(author: &Client, bus: &LiveBus, consumer: &str) -> Result<(), NoAccess> {
    let filter = bus.rules.template.filter();
    author
        .require_consumer(&bus.rules.stream, consumer, Some(&filter))
        .map_err(|problem| NoAccess::Forbidden(problem.into()))?;
    let mut denied = author.identity.permissions.iter().flat_map(|all| &all.grant().subscribe.deny);
    if denied.any(|entry| entry.queue.is_none() && is_subset(filter.as_bytes(), entry.filter.as_bytes())) {
        return Err(NoAccess::ReadDenied(filter));
    }
    Ok(())
}

/// Fails if the author may publish no event at all to the sink.
fn may_write(gateway: &Gateway, author: &Client, sink: &Sink) -> Result<(), NoAccess> {
    let name = match sink {
        Sink::Url(_) => return Ok(()),
        Sink::Subject(subject) => {
            return author.require(subject).map_err(|problem| NoAccess::Forbidden(problem.into()));
        }
        Sink::Bus(name) => name,
    };
    let catalog = gateway.catalog.snapshot();
    let Some((permissions, node)) =
        author.identity.permissions.as_ref().zip(catalog.find_bus(author.account(), name))
    else {
        return Ok(());
    };
    let (grant, filter) = (permissions.grant(), node.bus.value.rules.template.filter());
    let overlaps = |allowed: &Filter| collides(filter.as_bytes(), allowed.as_bytes());
    let allows_all = grant.publish.allow.is_empty() && grant.responses.is_none();
    if (allows_all || grant.publish.allow.iter().any(overlaps))
        && !grant.publish.deny.iter().any(|denied| is_subset(filter.as_bytes(), denied.as_bytes()))
    {
        return Ok(());
    }
    Err(NoAccess::WriteDenied(filter))
}
