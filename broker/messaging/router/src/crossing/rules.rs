//! One account's mappings and active imports, indexed by subject. A reload replaces them as a whole.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use levee_config::sharing::{Latency, Mapping, Renaming};
use levee_protocol::subject::{Transform, Trie};

use super::DEPTH_MAX;
use super::caller::ServerNames;
use super::imported_api::ImportedApi;
use super::replies::{PendingReply, REPLY_PREFIX, ReplyTable};
use crate::AccountTable;
use crate::leaf::{Reach, Served};

/// The ways in which a message leaves a subject of one account.
pub(crate) struct AccountRules {
    pub(super) table: Arc<AccountTable>,
    /// By source, each with its precedence.
    mappings: Trie<(usize, ActiveMapping)>,
    mapping_count: usize,
    /// Other accounts' imports of this account's streams, by exported subject.
    pub(super) stream_importers: Trie<StreamImport>,
    /// This account's service imports, by local subject.
    pub(super) service_imports: Trie<Arc<ServiceImport>>,
    pub(super) api: ImportedApi,
    /// The reply subjects of this account's requests. `None` unless it imports or exports a service.
    pub(super) own_replies: Option<Arc<ReplyTable>>,
    /// The reply tables of the accounts that this one may respond to, by their prefix.
    pub(super) requesters: BTreeMap<Box<[u8]>, Arc<ReplyTable>>,
}

/// The destinations of a mapping on this server.
pub(super) struct ActiveMapping {
    /// Each with its share of the rolls from 0 to 99. `None` keeps the subject.
    pub(super) choices: Vec<(Range<u8>, Option<Transform>)>,
}

/// An active stream import.
pub(super) struct StreamImport {
    pub(super) importer: Arc<AccountTable>,
    pub(super) subjects: Renaming,
}

/// An active service import, with the settings of its export.
pub(crate) struct ServiceImport {
    pub(crate) exporter: Arc<AccountTable>,
    pub(super) subjects: Renaming,
    /// The importer's table of reply subjects.
    pub(crate) replies: Arc<ReplyTable>,
    pub(crate) share: bool,
    pub(crate) is_singleton: bool,
    pub(crate) response_threshold: Duration,
    pub(crate) latency: Option<Latency>,
    pub(crate) server: Arc<ServerNames>,
}

impl AccountRules {
    pub(super) fn new(table: Arc<AccountTable>) -> Self {
        Self {
            table,
            mappings: Trie::new(),
            mapping_count: 0,
            stream_importers: Trie::new(),
            service_imports: Trie::new(),
            api: ImportedApi::default(),
            own_replies: None,
            requesters: BTreeMap::new(),
        }
    }

    /// Adds the mappings as a server of `cluster` applies them. Of two with wildcards, the one that was added first wins.
    pub(super) fn add_mappings(&mut self, mappings: &[Mapping], cluster: Option<&str>) {
        for mapping in mappings {
            self.mapping_count += 1;
            let mut total = 0;
            let choices = mapping.choices(cluster).into_iter().map(|(weight, transform)| {
                total += weight;
                (total - weight..total, transform)
            });
            let precedence = if mapping.source().is_literal() { 0 } else { self.mapping_count };
            let active = ActiveMapping { choices: choices.collect() };
            self.mappings.insert(mapping.source().as_bytes(), (precedence, active));
        }
    }

    /// The subjects that are mapped or lead to an imported service. They have no subscription to announce them.
    pub(super) fn served(&self) -> Vec<Served> {
        let mut served = Vec::new();
        let mut add = |filter: &[u8]| {
            served.push(Served {
                filter: String::from_utf8_lossy(filter).into_owned(),
                is_preferred_here: true,
                reach: Reach::Leaves,
            });
        };
        self.mappings.for_each(|filter, _| add(filter));
        self.service_imports.for_each(|filter, _| {
            add(filter);
            if let Some(in_domain) = self.with_domain(filter) {
                add(&in_domain);
            }
        });
        served
    }

    pub(super) fn mapping(&self, subject: &[u8]) -> Option<&ActiveMapping> {
        let mut first: Option<&(usize, ActiveMapping)> = None;
        self.mappings.for_each_match(subject, |found| {
            if first.is_none_or(|known| found.0 < known.0) {
                first = Some(found);
            }
        });
        first.map(|(_, mapping)| mapping)
    }

    /// The request that waits for this account's response on `subject`, and its table.
    pub(super) fn pending_reply(&self, subject: &[u8]) -> Option<(&Arc<ReplyTable>, Arc<PendingReply>)> {
        if !subject.starts_with(REPLY_PREFIX) {
            return None;
        }
        let (prefix, key) = ReplyTable::split(subject)?;
        let replies = self.requesters.get(prefix)?;
        Some((replies, replies.find(key, &self.table.name)?))
    }
}

impl AccountTable {
    /// Whether a mapping applies to a client's message on `subject`.
    pub fn is_mapped(&self, subject: &[u8]) -> bool {
        let rules = self.rules.load();
        rules.as_ref().is_some_and(|rules| rules.mapping(subject).is_some())
    }

    /// Whether `is_it` accepts a subject of another account that the node's message on `subject` would reach
    /// through a stream import or as a response.
    pub fn any_crossing(&self, subject: &[u8], is_it: &dyn Fn(&Self, &[u8]) -> bool) -> bool {
        let rules = self.rules.load();
        let Some(rules) = rules.as_ref() else { return false };
        let imports = |import: &StreamImport| is_it(&import.importer, &import.subjects.to_local(subject));
        rules.stream_importers.find_match(subject, imports).is_some()
            || self.any_requester(subject, DEPTH_MAX, is_it)
    }

    /// Whether a subscriber gets `subject` through a stream import, in an account that imports no service under `reply`.
    pub fn lacks_reply_import(&self, subject: &[u8], reply: &[u8]) -> bool {
        self.any_crossing(subject, &|importer, local| {
            importer.has_literal_interest(local) && !importer.imports_service(reply)
        })
    }

    fn any_requester(&self, subject: &[u8], depth: usize, is_it: &dyn Fn(&Self, &[u8]) -> bool) -> bool {
        let rules = self.rules.load();
        let found = rules.as_ref().filter(|_| depth > 0).and_then(|rules| rules.pending_reply(subject));
        found.is_some_and(|(replies, pending)| {
            pending.destination(subject).is_some_and(|to| {
                is_it(&replies.table, &to) || replies.table.any_requester(&to, depth - 1, is_it)
            })
        })
    }

    /// Whether the account imports exactly this subject as a service, or `is_it` accepts the subject that a wider
    /// import leads to.
    pub(crate) fn names_service(&self, subject: &[u8], is_it: &dyn Fn(&Self, &[u8]) -> bool) -> bool {
        let names = |import: &Arc<ServiceImport>| {
            import.subjects.local().is_literal()
                || is_it(&import.exporter, &import.subjects.to_exported(subject))
        };
        self.rules
            .load()
            .as_ref()
            .is_some_and(|rules| rules.service_imports.find_match(subject, names).is_some())
    }

    /// Whether the account imports a service under this subject.
    pub fn imports_service(&self, subject: &[u8]) -> bool {
        self.rules.load().as_ref().is_some_and(|rules| rules.imports_service(subject))
    }
}
