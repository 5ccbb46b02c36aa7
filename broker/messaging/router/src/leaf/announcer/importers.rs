//! Interest through stream imports: a subscriber in an importing account is announced on the links of the
//! exporting account, under the exporter's subject. It is not passed further, because imported messages are not
//! exported again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_config::sharing::Renaming;
use levee_protocol::ids::AccountName;

use super::{Accounts, Announcer, LOOP_PREFIX, Reach, Role, Served, Source};
use crate::crossing::registry::StreamImports;
use crate::interest::parts;
use crate::super_cluster::IMPORTER_QUEUE;

/// The exporter and the subjects of a stream import.
pub(super) type Import = (AccountName, Renaming);

impl Announcer {
    /// Tracks the interest of an account that may have no link. If that is new, `existing` reports its current
    /// interest, and the result is true.
    pub(crate) fn track_importer(
        &self,
        account: &AccountName,
        existing: impl FnOnce(&mut dyn FnMut(Box<[u8]>, Source, u32)),
    ) -> bool {
        let mut accounts = self.accounts.lock();
        self.has_links.store(true, Ordering::SeqCst);
        let is_new = !accounts.contains_key(account);
        let interest = accounts.entry(account.clone()).or_default();
        interest.is_importer = true;
        if is_new {
            existing(&mut |key, source, weight| {
                interest.entries.entry(key).or_default().push((source, weight))
            });
        }
        is_new
    }

    /// Replaces the imports between tracked accounts, and announces the difference.
    pub(crate) fn set_imports(&self, all: &StreamImports) {
        let mut accounts = self.accounts.lock();
        let names: Vec<_> = accounts.keys().cloned().collect();
        for account in names {
            let wanted = all.get(&account).into_iter().flatten();
            let wanted: Arc<[Import]> =
                wanted.filter(|(exporter, _)| accounts.contains_key(exporter)).cloned().collect();
            let Some(interest) = accounts.get_mut(&account).filter(|known| known.imports != wanted) else {
                continue;
            };
            let before = std::mem::replace(&mut interest.imports, Arc::clone(&wanted));
            let entries = interest.entries.clone();
            let served: Vec<Served> = interest.served.values().flatten().cloned().collect();
            // Additions come first, so that a subject of both is never withdrawn.
            for (imports, is_added) in [(&wanted, true), (&before, false)] {
                pass_served(&mut accounts, &account, imports, &served, if is_added { 1 } else { -1 });
                for (key, weights) in &entries {
                    for &(source, weight) in weights {
                        let change = if is_added { (0, weight) } else { (weight, 0) };
                        pass_weight(&mut accounts, imports, parts(key), source, change);
                    }
                }
            }
        }
    }
}

/// Passes the change of an importer's weight on to its exporters.
pub(super) fn pass_weight(
    accounts: &mut Accounts,
    imports: &[Import],
    (filter, queue): (&[u8], &[u8]),
    source: Source,
    (before, weight): (u32, u32),
) {
    let (is_of_peer, is_of_hub) = match source {
        Source::Clients => (false, false),
        Source::Leaf { role, .. } => (false, role == Role::Leaf),
        Source::Peer { .. } => (true, false),
        // Another cluster announces its importers' interest in the exporter's account itself.
        Source::Cluster { .. } => return,
        Source::Served | Source::ServedHere | Source::ServedToClusters | Source::Importer { .. } => return,
    };
    // Of plain interest only the existence is known reliably.
    let most = if queue.is_empty() { 1 } else { u32::MAX };
    let changed = |count: u32| count.saturating_add(weight.min(most)).saturating_sub(before.min(most));
    // Under the exporter's name, a link's loop detection subject would look like a loop.
    for (exporter, subjects) in imports.iter().filter(|_| !filter.starts_with(LOOP_PREFIX)) {
        if let (Some(interest), Some(exported)) =
            (accounts.get_mut(exporter), subjects.filter_to_exported(filter))
        {
            interest.set(&exported, queue, Source::Importer { is_of_peer, is_of_hub }, changed);
        }
    }
}

/// Passes the subjects of an importer's streams on to its exporters. Imported messages do not reach its API.
pub(super) fn pass_served(
    accounts: &mut Accounts,
    importer: &AccountName,
    imports: &[Import],
    served: &[Served],
    change: i32,
) {
    // The exporter's streams and each importer's store a message independently, so each has a queue group of its own.
    let queue = [IMPORTER_QUEUE, importer.as_str().as_bytes()].concat();
    for (exporter, subjects) in imports {
        let Some(interest) = accounts.get_mut(exporter) else { continue };
        for one in served.iter().filter(|one| !one.filter.starts_with("$JS.")) {
            if let Some(exported) = subjects.filter_to_exported(one.filter.as_bytes()) {
                let queue = (one.reach == Reach::OneCluster).then_some(&queue[..]);
                interest.count_served(&exported, one.is_preferred_here, queue, change);
            }
        }
    }
}
