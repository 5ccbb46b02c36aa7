//! Messages that leave their subject or their account: subject mappings, imports, and the responses of imported
//! services.
//!
//! The publisher's server resolves them when it builds a route. A [`Crossing`] holds the route of the new
//! subject in the other account, with that account's subscribers, peers and streams. A peer therefore receives
//! an ordinary message of that account, and an account without imports or mappings pays nothing per message.
//!
//! | a message that | is mapped | reaches importers of streams | reaches imported services |
//! |---|---|---|---|
//! | a client publishes | yes | yes | yes |
//! | the node publishes | no | yes | yes |
//! | is an imported request | yes | no | yes |
//! | comes from another cluster | no | yes | no |
//! | is a response, or part of an imported stream | no | no | no |
//!
//! | file | contents |
//! |---|---|
//! | [`rules`] | one account's mappings and active imports, indexed by subject |
//! | [`registry`] | builds the rules of all accounts from the configuration |
//! | [`imported_api`] | imports of the JetStream API under its own subjects |
//! | [`reach`] | the subjects of another account on which a publisher may write |
//! | [`replies`] | the reply subjects of imported requests |
//! | [`caller`] | the `Nats-Request-Info` header |
//! | [`latency`] | latency samples |

pub mod caller;
mod imported_api;
pub(crate) mod latency;
mod reach;
pub(crate) mod registry;
pub(crate) mod replies;
pub(crate) mod rules;

use std::borrow::Cow;
use std::sync::Arc;

use levee_auth::permissions::{PermissionChecker, Verdict};
use levee_protocol::api::dead_letter_request;
use levee_protocol::permission::change_of_whole;
use levee_runtime::rng::Rng;

use self::replies::{PendingReply, ReplyTable};
use self::rules::{AccountRules, ActiveMapping, ServiceImport};
use crate::repeat;
use crate::route::{Cacheable, Route, RouteScope};
use crate::stage::Stage;
use crate::{AccountTable, Router};

/// The most service imports that one request passes. Accounts may chain imports so that each step multiplies
/// the copies.
const SERVICE_IMPORTS_MAX: usize = 256;
/// The most crossings that one message passes in a row. It bounds the recursion.
const DEPTH_MAX: usize = 32;
/// The longest subject that streams and peers can carry.
const SUBJECT_BYTES_MAX: usize = u16::MAX as usize;

/// The continuation of a route under another subject or in another account.
pub(crate) struct Crossing {
    pub(crate) kind: CrossingKind,
    pub(crate) table: Arc<AccountTable>,
    pub(crate) subject: Vec<u8>,
    pub(crate) route: Route,
}

pub(crate) enum CrossingKind {
    /// A destination of a mapping. It takes the messages whose roll of 0 to 99 is in this range.
    Mapped(std::ops::Range<u8>),
    /// An importer of a stream.
    Stream,
    /// The exporter of a service. `first` is the import of the requester's own account.
    Request { import: Arc<ServiceImport>, first: Arc<ServiceImport> },
    /// The requester that waits on a reply subject. A reply subject of the response goes into `reverse`.
    Response { pending: Arc<PendingReply>, replies: Arc<ReplyTable>, reverse: Arc<ReplyTable> },
}

/// How a message entered an account.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Entry {
    /// A client or a leaf link published it.
    Client,
    /// The node published it, or a mapping renamed a client's message.
    Unmapped,
    /// A peer routed it here.
    Peer,
    /// Another cluster routed it here.
    Cluster,
    /// A service import.
    Request,
    /// A mapping renamed an imported request.
    MappedRequest,
    /// A stream import.
    Stream,
    /// The response of an imported service.
    Response,
}

/// Builds one route with its crossings.
pub(crate) struct RouteBuilder<'a> {
    router: &'a Router,
    stage: &'a mut Stage,
    scope: RouteScope,
    keep: Cacheable,
    /// The service imports that lead to the current account.
    path: Vec<Arc<ServiceImport>>,
    imports_left: usize,
    depth: usize,
    /// The number of table entries and imports examined.
    pub(crate) looked_up: usize,
    /// For a cacheable route: the other subjects whose interest it depends on.
    pub(crate) crossed: Vec<Box<[u8]>>,
    /// Whether a mapping drew a random subject, so that the route is valid for one message only.
    pub(crate) is_random: bool,
}

impl<'a> RouteBuilder<'a> {
    pub(crate) fn new(router: &'a Router, stage: &'a mut Stage, scope: RouteScope, keep: Cacheable) -> Self {
        Self {
            router,
            stage,
            scope,
            keep,
            path: Vec::new(),
            imports_left: SERVICE_IMPORTS_MAX,
            depth: 0,
            looked_up: 0,
            crossed: Vec::new(),
            is_random: false,
        }
    }

    /// Fills `route`. `guard` has the publisher's permissions, which apply to the subject after mapping.
    pub(crate) fn build(
        &mut self,
        route: &mut Route,
        table: &AccountTable,
        subject: &[u8],
        entry: Entry,
        guard: Option<&PermissionChecker>,
    ) {
        route.verdict = guard.map_or(Verdict::Allowed, |guard| self.verdict(guard, subject));
        let is_declaration = guard.is_some() && dead_letter_request::declaration(subject).is_some();
        let rules = table.rules.load();
        if let (Some(rules), Entry::Client | Entry::Request) = (&*rules, entry)
            && let Some(mapping) = rules.mapping(subject)
        {
            self.map(route, &rules.table, subject, mapping, entry, guard);
            route.checks_dead_letters = is_declaration;
            return;
        }
        self.looked_up += route.fill(self.router, table, subject, self.scope, self.keep, self.stage);
        // No user of this account chose to call one of its services, such as the JetStream API.
        let is_unchosen = matches!(entry, Entry::Stream | Entry::Response);
        if is_unchosen || rules.as_ref().is_some_and(|rules| rules.replaces_api(subject)) {
            route.sinks.retain(|sink| self.stage.is_stream(*sink));
            route.responders &= !route.sinks.is_empty();
        }
        if let Some(rules) = rules.as_ref().filter(|_| route.verdict != Verdict::Denied) {
            let is_first = self.stage.crossing.origin.is_none();
            self.stage.crossing.origin.get_or_insert_with(|| table.name.clone());
            self.add_crossings(route, rules, subject, entry);
            self.stage.crossing.origin.take_if(|_| is_first);
        }
        // Behind an import, the dead-letter subject has another name.
        route.checks_dead_letters =
            is_declaration && route.crossings.iter().all(|next| matches!(next.kind, CrossingKind::Stream));
        route.prefer_this_cluster(self.router, &table.name, subject, self.stage.has_own() && !is_unchosen);
        if let Some(guard) = guard
            && let Some((stream, whole)) = change_of_whole(subject)
            && self.verdict(guard, &whole) != Verdict::Allowed
            && self.reaches_partition(route, table, stream)
        {
            route.clear();
            route.verdict = Verdict::Denied;
        }
    }

    /// A server without JetStream may learn its cluster's domain after the client has connected, so `guard` may not know it.
    fn verdict(&self, guard: &PermissionChecker, subject: &[u8]) -> Verdict {
        let Some(domain) = self.router.services().learned_domain() else {
            return guard.authorize_publish(subject);
        };
        guard.learn_domain(domain);
        let call = subject
            .strip_prefix(b"$JS.")
            .and_then(|rest| rest.strip_prefix(domain.as_bytes())?.strip_prefix(b".API."));
        if call.is_some_and(|call| guard.denies_call(call)) {
            Verdict::Denied
        } else {
            guard.authorize_publish(subject)
        }
    }

    /// Whether `stream` is a partition in an account whose services get the route's requests.
    fn reaches_partition(&self, route: &Route, table: &AccountTable, stream: &str) -> bool {
        (!route.sinks.is_empty() && self.router.services().is_partition(&table.name, stream))
            || route.crossings.iter().any(|next| self.reaches_partition(&next.route, &next.table, stream))
    }

    fn map(
        &mut self,
        route: &mut Route,
        table: &Arc<AccountTable>,
        subject: &[u8],
        mapping: &ActiveMapping,
        entry: Entry,
        guard: Option<&PermissionChecker>,
    ) {
        route.clear();
        route.is_mapped = true;
        let entry = if entry == Entry::Client { Entry::Unmapped } else { Entry::MappedRequest };
        for (rolls, transform) in &mapping.choices {
            let mut draw = || {
                self.is_random = true;
                Rng::new().draw()
            };
            let mapped = match transform {
                Some(transform) => transform.apply(subject, &mut draw),
                None => Some(subject.to_vec()),
            };
            let kind = CrossingKind::Mapped(rolls.clone());
            route.crossings.extend(mapped.and_then(|mapped| self.cross(kind, table, mapped, entry, guard)));
        }
    }

    fn add_crossings(&mut self, route: &mut Route, rules: &AccountRules, subject: &[u8], entry: Entry) {
        let is_published = matches!(entry, Entry::Client | Entry::Unmapped);
        if (is_published || matches!(entry, Entry::Peer | Entry::Cluster | Entry::Response))
            && let Some((replies, pending)) = rules.pending_reply(subject)
            && let Some(reverse) = &rules.own_replies
            && let Some(to) = pending.destination(subject).map(Cow::into_owned)
        {
            // A response starts a new way through the cluster, wherever it came from.
            let fresh = RouteScope { without: self.scope.without, ..RouteScope::default() };
            let scope = std::mem::replace(&mut self.scope, fresh);
            let reverse = Arc::clone(reverse);
            let kind = CrossingKind::Response { pending, replies: Arc::clone(replies), reverse };
            route.crossings.extend(self.cross(kind, &replies.table, to, Entry::Response, None));
            self.scope = scope;
        }
        if is_published || entry == Entry::Cluster {
            rules.stream_importers.for_each_match(subject, |import| {
                let local = import.subjects.to_local(subject);
                let crossing = self.cross(CrossingKind::Stream, &import.importer, local, Entry::Stream, None);
                if let Some(mut crossing) = crossing.filter(|crossing| !crossing.route.is_empty()) {
                    crossing.route.imports_any_stream =
                        repeat::takes_any_stream(import.subjects.exported().as_bytes(), subject);
                    route.crossings.push(crossing);
                }
            });
        }
        if is_published || matches!(entry, Entry::Request | Entry::MappedRequest) {
            let plain = rules.without_domain(subject);
            let subject = plain.as_deref().unwrap_or(subject);
            rules
                .service_imports
                .for_each_match(subject, |import| route.crossings.extend(self.request(import, subject)));
        }
    }

    fn request(&mut self, import: &Arc<ServiceImport>, subject: &[u8]) -> Option<Crossing> {
        // A mapping can close a cycle that the imports alone do not form.
        if self.path.iter().any(|passed| Arc::ptr_eq(passed, import)) {
            return None;
        }
        self.imports_left = self.imports_left.checked_sub(1)?;
        let first = Arc::clone(self.path.first().unwrap_or(import));
        let kind = CrossingKind::Request { import: Arc::clone(import), first };
        self.path.push(Arc::clone(import));
        let crossing =
            self.cross(kind, &import.exporter, import.subjects.to_exported(subject), Entry::Request, None);
        self.path.pop();
        crossing
    }

    fn cross(
        &mut self,
        kind: CrossingKind,
        table: &Arc<AccountTable>,
        subject: Vec<u8>,
        entry: Entry,
        guard: Option<&PermissionChecker>,
    ) -> Option<Crossing> {
        if subject.len() > SUBJECT_BYTES_MAX || self.depth == DEPTH_MAX {
            return None;
        }
        self.looked_up += 1;
        if self.keep == Cacheable::Yes {
            self.crossed.push(subject.as_slice().into());
        }
        let mut route = Route::default();
        let scope = self.scope;
        // A hub sends every node a copy of a stream's message, and one node a request or a mapped message.
        self.scope.from_hub &= matches!(kind, CrossingKind::Stream);
        self.scope.is_imported |= matches!(kind, CrossingKind::Stream);
        self.depth += 1;
        self.build(&mut route, table, &subject, entry, guard);
        self.depth -= 1;
        self.scope = scope;
        Some(Crossing { kind, table: Arc::clone(table), subject, route })
    }
}

impl Route {
    /// The destination of this subject's mapping for a roll of 0 to 99; `None` if the message is dropped.
    pub(crate) fn mapped(&mut self, roll: u8) -> Option<&mut Crossing> {
        let takes = |crossing: &&mut Crossing| matches!(&crossing.kind, CrossingKind::Mapped(rolls) if rolls.contains(&roll));
        self.crossings.iter_mut().find(takes)
    }
}
