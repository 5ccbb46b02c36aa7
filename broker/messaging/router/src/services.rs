//! Hot path: the registry of services, which receive publishes besides subscribers: streams, the JetStream API,
//! system requests. A publisher consults it when it builds a route, and checks its generation once per read chunk.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::ids::AccountName;

use crate::Sink;

/// A provider of sinks for the subjects that it is registered for.
pub trait Services: Any + Send + Sync {
    /// The sinks of a subject. Called once per subject and connection while [`Self::generation`] is
    /// unchanged, or per message for subjects that rarely repeat.
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved;

    /// Whether a stream lists exactly this subject, without wildcards.
    fn is_stream_subject(&self, _account: &AccountName, _subject: &[u8]) -> bool {
        false
    }

    /// Whether a stream is a partition, and is not merely named like one.
    fn is_partition(&self, _account: &AccountName, _stream: &str) -> bool {
        false
    }

    /// The JetStream domain that a server without JetStream has learned from its cluster.
    fn learned_domain(&self) -> Option<&str> {
        None
    }

    /// Whether its sinks for a subject would only refuse the message, so that another cluster's service comes first.
    fn defers(&self, _account: &AccountName, _subject: &[u8]) -> bool {
        false
    }

    /// If a protocol with acknowledgments of its own must wait for the stream of this subject: the size of the largest message
    /// that the stream takes.
    fn confirms(&self, _account: &AccountName, _subject: &[u8]) -> Option<usize> {
        None
    }

    /// Whether the stream of this subject belongs to a bus with a transform.
    fn transforms(&self, _account: &AccountName, _subject: &[u8]) -> bool {
        false
    }

    /// The fenced stream or standby that a publish is meant for.
    fn passive_capturing(&self, _account: &AccountName, _subject: &[u8]) -> Option<String> {
        None
    }

    /// Any stream of the account whose writes another site takes, or only the one of this name.
    fn passive_stream(&self, _account: &AccountName, _only: Option<&str>) -> Option<String> {
        None
    }

    /// Increases when a result of [`Self::resolve`] may have changed.
    fn generation(&self) -> u64 {
        0
    }

    /// An account has got its first leaf link or cluster gateway, over which only announced subjects arrive. Services that are to be reached
    /// that way report their subjects to the router's leaf announcer, now and whenever they change.
    fn announce(&self, _account: &AccountName) {}

    /// A [session](crate::ClientInfo::is_session) has ended, and has no subscriptions left.
    fn on_disconnect(&self, _cid: u64) {}

    /// Whether a session has pulled from a consumer.
    fn is_worker(&self, _cid: u64) -> bool {
        false
    }

    /// Visits each consumer from which an open session has pulled, once for each such session.
    fn visit_workers(&self, _visit: &mut dyn FnMut(WorkerView<'_>)) {}
}

/// A session that has pulled from a consumer.
#[derive(Clone, Copy)]
pub struct WorkerView<'a> {
    /// The session's number.
    pub cid: u64,
    /// Its account.
    pub account: &'a AccountName,
    /// The consumer's stream.
    pub stream: &'a str,
    /// The consumer.
    pub consumer: &'a str,
    /// The time since its last pull request or ack.
    pub idle: Duration,
}

/// The sinks of a publish.
#[derive(Clone, Default)]
pub struct Resolved {
    /// Each of them receives it.
    pub sinks: Vec<Arc<dyn Sink>>,
    /// Whether a sink counts as a responder for "no responders". A stream without a leader does not.
    pub responders: bool,
}

/// The services of a node, by account and subject prefix. Entries are never removed, so the list is read without a
/// lock.
#[derive(Default)]
pub struct ServiceRegistry {
    first: OnceLock<Box<Entry>>,
}

struct Entry {
    /// `None` for all accounts.
    account: Option<AccountName>,
    prefix: Box<[u8]>,
    services: Arc<dyn Services>,
    next: OnceLock<Box<Self>>,
}

impl ServiceRegistry {
    pub(super) fn register(&self, account: Option<AccountName>, prefix: &[u8], services: Arc<dyn Services>) {
        let mut entry = Box::new(Entry { account, prefix: prefix.into(), services, next: OnceLock::new() });
        let mut link = &self.first;
        while let Err(refused) = link.set(entry) {
            entry = refused;
            link = &link.get().expect("a link that refuses an entry has one").next;
        }
    }

    /// The sinks of all services that are registered for a subject.
    pub fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        let mut all = Resolved::default();
        for entry in self.entries() {
            if !subject.starts_with(&entry.prefix)
                || entry.account.as_ref().is_some_and(|only| only != account)
            {
                continue;
            }
            let Resolved { sinks, responders } = entry.services.resolve(account, subject);
            all.responders |= responders;
            if all.sinks.is_empty() {
                all.sinks = sinks;
            } else {
                all.sinks.extend(sinks);
            }
        }
        all
    }

    pub(super) fn find<T: Services>(&self) -> Option<Arc<T>> {
        self.entries().find_map(|entry| {
            let services: Arc<dyn Services> = Arc::clone(&entry.services);
            (services as Arc<dyn Any + Send + Sync>).downcast().ok()
        })
    }

    pub(super) fn is_stream_subject(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.entries().any(|entry| entry.services.is_stream_subject(account, subject))
    }

    pub(super) fn is_partition(&self, account: &AccountName, stream: &str) -> bool {
        self.entries().any(|entry| entry.services.is_partition(account, stream))
    }

    pub(super) fn learned_domain(&self) -> Option<&str> {
        self.entries().find_map(|entry| entry.services.learned_domain())
    }

    /// See [`Services::defers`].
    pub(super) fn defers(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.entries().any(|entry| entry.services.defers(account, subject))
    }

    pub(super) fn confirms(&self, account: &AccountName, subject: &[u8]) -> Option<usize> {
        self.entries().find_map(|entry| entry.services.confirms(account, subject))
    }

    /// See [`Services::transforms`].
    #[must_use]
    pub fn transforms(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.entries().any(|entry| entry.services.transforms(account, subject))
    }

    pub(super) fn passive_capturing(&self, account: &AccountName, subject: &[u8]) -> Option<String> {
        let mut of_streams = self.entries().filter(|entry| entry.prefix.is_empty());
        of_streams.find_map(|entry| entry.services.passive_capturing(account, subject))
    }

    pub(super) fn passive_stream(&self, account: &AccountName, only: Option<&str>) -> Option<String> {
        self.entries().find_map(|entry| entry.services.passive_stream(account, only))
    }

    /// Changes when a result of [`Self::resolve`] may have changed, other than by a registration.
    pub(super) fn generation(&self) -> u64 {
        self.entries().fold(0, |sum, entry| sum.wrapping_add(entry.services.generation()))
    }

    /// See [`Services::announce`].
    pub(super) fn announce(&self, account: &AccountName) {
        let entries =
            self.entries().filter(|entry| entry.account.as_ref().is_none_or(|only| only == account));
        entries.for_each(|entry| entry.services.announce(account));
    }

    pub(super) fn on_disconnect(&self, cid: u64) {
        self.entries().for_each(|entry| entry.services.on_disconnect(cid));
    }

    pub(super) fn is_worker(&self, cid: u64) -> bool {
        self.entries().any(|entry| entry.services.is_worker(cid))
    }

    /// See [`Services::visit_workers`].
    pub fn visit_workers(&self, visit: &mut dyn FnMut(WorkerView<'_>)) {
        self.entries().for_each(|entry| entry.services.visit_workers(visit));
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        std::iter::successors(self.first.get(), |entry| entry.next.get()).map(|entry| &**entry)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::BoxFuture;

    use super::*;
    use crate::{ClientInfo, Inbound};

    struct Named(&'static str, AtomicU64);

    fn named(name: &'static str) -> Arc<Named> {
        Arc::new(Named(name, AtomicU64::new(0)))
    }

    impl Services for Named {
        fn resolve(&self, _: &AccountName, _: &[u8]) -> Resolved {
            Resolved { sinks: vec![named(self.0)], responders: true }
        }

        fn generation(&self) -> u64 {
            self.1.load(Ordering::Relaxed)
        }
    }

    impl Sink for Named {
        fn accept(&self, _: &Arc<ClientInfo>, _: Inbound) -> Option<BoxFuture<'static, ()>> {
            None
        }

        fn stream(&self) -> Option<String> {
            Some(self.0.to_owned())
        }
    }

    #[test]
    fn a_subject_reaches_the_services_of_its_account_and_prefix() {
        let (registry, system) = (ServiceRegistry::default(), AccountName::parse("SYS").unwrap());
        registry.register(None, b"$SYS.REQ.USER.", named("user"));
        registry.register(Some(system.clone()), b"$SYS.REQ.", named("system"));
        let reached = |account: &AccountName, subject: &str| -> Vec<String> {
            let sinks = registry.resolve(account, subject.as_bytes()).sinks;
            sinks.iter().filter_map(|sink| sink.stream()).collect()
        };

        assert_eq!(reached(&AccountName::global(), "$SYS.REQ.USER.INFO"), ["user"]);
        assert_eq!(reached(&system, "$SYS.REQ.USER.INFO"), ["user", "system"]);
        assert_eq!(reached(&system, "$SYS.REQ.SERVER.PING"), ["system"]);
        assert!(!registry.resolve(&AccountName::global(), b"$SYS.REQ.SERVER.PING").responders);
    }

    #[test]
    fn the_generation_follows_every_service() {
        let (registry, last) = (ServiceRegistry::default(), named("last"));
        registry.register(None, b"a", named("first"));
        registry.register(None, b"b", Arc::<Named>::clone(&last));
        let before = registry.generation();

        last.1.fetch_add(1, Ordering::Relaxed);

        assert_ne!(registry.generation(), before);
    }
}
