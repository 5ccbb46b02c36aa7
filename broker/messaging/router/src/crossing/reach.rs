//! The subjects on which a publisher may write. A route checks only its own subject, but a rollup with a wildcard and a
//! dead-letter subject change others.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_auth::permissions::PermissionChecker;
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use levee_protocol::subject::is_subset;

use super::{DEPTH_MAX, SERVICE_IMPORTS_MAX};
use crate::{AccountTable, ClientInfo, Router};

impl Router {
    /// Whether a publisher could itself publish on all subjects that `filter` matches in `from.account`. From another account, one
    /// import must cover them all, and the user's permissions apply to their names in its own account.
    #[must_use]
    pub fn may_publish_all(&self, from: &ClientInfo, filter: &[u8]) -> bool {
        let permits = |permissions: &Option<Arc<Permissions>>, filter: &[u8]| {
            permissions.as_ref().is_none_or(|permissions| {
                let guard = PermissionChecker::new(Arc::clone(permissions), None);
                if let Some(domain) = self.services().learned_domain() {
                    guard.learn_domain(domain);
                }
                guard.may_publish_all(filter)
            })
        };
        let Some(origin) = &from.imported_from else { return permits(&from.permissions, filter) };
        let (own, mut accounts_left) = (self.account(&origin.account), SERVICE_IMPORTS_MAX);
        let mut names = own.service_names(&from.account, filter, DEPTH_MAX, &mut accounts_left);
        names.extend(own.stream_names(&from.account, filter));
        names.iter().any(|name| permits(&origin.permissions, name))
    }
}

impl AccountTable {
    /// The filters of this account that its service imports, also in a chain, turn into `filter` in `target`.
    fn service_names(
        &self,
        target: &AccountName,
        filter: &[u8],
        depth: usize,
        accounts_left: &mut usize,
    ) -> Vec<Vec<u8>> {
        let (rules, mut names) = (self.rules.load_full(), Vec::new());
        let Some(rules) = rules.filter(|_| depth > 0 && *accounts_left > 0) else { return names };
        *accounts_left -= 1;
        // Many imports share an exporter, which is searched once.
        let mut searched = BTreeMap::new();
        rules.service_imports.for_each(|_, import| {
            let there = searched.entry(import.exporter.name.clone()).or_insert_with(|| {
                if import.exporter.name == *target {
                    return vec![filter.to_vec()];
                }
                import.exporter.service_names(target, filter, depth - 1, accounts_left)
            });
            let covered = there.iter().filter(|name| is_subset(name, import.subjects.exported().as_bytes()));
            names.extend(covered.map(|name| import.subjects.to_local(name)));
        });
        names.sort_unstable();
        names.dedup();
        names.truncate(SERVICE_IMPORTS_MAX);
        names
    }

    /// The filters of this account that the stream imports of `target` turn into `filter`.
    fn stream_names(&self, target: &AccountName, filter: &[u8]) -> Vec<Vec<u8>> {
        let mut names = Vec::new();
        if let Some(rules) = self.rules.load_full() {
            rules.stream_importers.for_each(|_, import| {
                if import.importer.name == *target && is_subset(filter, import.subjects.local().as_bytes()) {
                    names.push(import.subjects.to_exported(filter));
                }
            });
        }
        names
    }
}
