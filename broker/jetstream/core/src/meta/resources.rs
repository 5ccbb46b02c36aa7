//! Resources: small documents that frontends keep in the meta state, per account. The event gateway's buses, triggers,
//! event types and hooks are such. Meta reads only which stream a bus uses, and whether it has rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use levee_protocol::api::ApiError;
use levee_protocol::command::codec::meta::DocumentKey;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use super::ruled_streams::{RuledBus, RuledStreams};
use super::{MetaMachine, MetaReply, document_rows};
use crate::old_rules::Rules;
use crate::rows::StateRow;

/// The limit on the resources of an account.
const COUNT_MAX: usize = 20_000;
/// That on its site records, and on its resources at earlier levels.
pub(super) const RECORDS_MAX: usize = 10_000;
/// The limit on their documents together. Every server keeps them in memory.
const BYTES_MAX: usize = 64 << 20;

type Key = (AccountName, Vec<String>);

/// One resource. The field names are stored.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Resource {
    /// Its account.
    pub account: AccountName,
    /// Pairs of a collection and a name. All pairs but the last name its parent.
    pub path: Vec<String>,
    /// The log index of its last change.
    pub revision: u64,
    /// Its document.
    pub body: String,
}

#[derive(Debug, Default)]
pub(super) struct Resources {
    all: BTreeMap<Key, Resource>,
    dirty: BTreeSet<Key>,
    ruled: Arc<RuledStreams>,
}

impl MetaMachine {
    /// The resources of all accounts. A parent precedes its children.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.resources.all.values()
    }

    /// The resources of one account.
    pub fn resources_of<'a>(&'a self, account: &AccountName) -> impl Iterator<Item = &'a Resource> + use<'a> {
        let (account, from) = (account.clone(), (account.clone(), Vec::new()));
        let rest = self.resources.all.range(from..).map(|(_, resource)| resource);
        rest.take_while(move |resource| resource.account == account)
    }

    /// One resource.
    #[must_use]
    pub fn resource(&self, account: &AccountName, path: &[String]) -> Option<&Resource> {
        self.resources.all.get(&(account.clone(), path.to_vec()))
    }

    /// The streams that have the rules of a bus. A change replaces the value if it is shared.
    #[must_use]
    pub fn ruled_streams(&self) -> &Arc<RuledStreams> {
        &self.resources.ruled
    }
}

impl Resources {
    pub(super) fn change(
        &mut self,
        log_index: u64,
        change: &ResourceChange,
        level: FeatureLevel,
    ) -> Result<MetaReply, ApiError> {
        let ResourceChange { account, path, revision, body } = change;
        let parent = path
            .len()
            .checked_sub(2)
            .filter(|end| *end > 0)
            .map(|end| (account.clone(), path[..end].to_vec()));
        if parent.is_some_and(|parent| !self.all.contains_key(&parent)) {
            return Err(ApiError::resource_changed());
        }
        let key = (account.clone(), path.clone());
        if self.all.get(&key).map_or(0, |resource| resource.revision) != *revision {
            return Err(ApiError::resource_changed());
        }
        let Some(body) = body else {
            let deleted: Vec<Key> = self.within(&key).map(|(key, _)| key.clone()).collect();
            for key in deleted {
                self.remove(&key);
                self.dirty.insert(key);
            }
            return Ok(MetaReply::ResourceChanged);
        };
        let account_key = (account.clone(), Vec::new());
        let others = self.within(&account_key).filter(|(other, _)| **other != key);
        let count_max = if level.has_room_for_triggers() { COUNT_MAX } else { RECORDS_MAX };
        check_capacity(others.map(|(_, other)| &other.body).chain([body]), count_max)?;
        self.load(Resource {
            account: account.clone(),
            path: path.clone(),
            revision: log_index,
            body: body.clone(),
        });
        self.dirty.insert(key);
        Ok(MetaReply::ResourceChanged)
    }

    /// A resource and its descendants.
    fn within<'a>(&'a self, root: &'a Key) -> impl Iterator<Item = (&'a Key, &'a Resource)> {
        self.all
            .range::<Key, _>(root..)
            .take_while(|((account, path), _)| *account == root.0 && path.starts_with(&root.1))
    }

    pub(super) fn load(&mut self, resource: Resource) {
        let key = (resource.account.clone(), resource.path.clone());
        self.remove(&key);
        if let Some(bus) = RuledBus::of(&resource) {
            Arc::make_mut(&mut self.ruled).insert(bus);
        }
        self.all.insert(key, resource);
    }

    fn remove(&mut self, key: &Key) {
        if let Some(bus) = self.all.remove(key).as_ref().and_then(RuledBus::of) {
            Arc::make_mut(&mut self.ruled).remove(&bus);
        }
    }

    pub(super) fn dirty_rows(&mut self) -> Vec<StateRow> {
        std::mem::take(&mut self.dirty).iter().map(|key| self.row(key)).collect()
    }

    pub(super) fn all_rows(&self) -> impl Iterator<Item = StateRow> {
        self.all.keys().map(|key| self.row(key))
    }

    fn row(&self, key: &Key) -> StateRow {
        let document = self.all.get(key).map(|resource| (resource.revision, resource.body.clone()));
        document_rows::encode(&key.0, DocumentKey::Resource(key.1.clone()), document)
    }
}

/// Fails if an account may not have all these documents. Its resources and its site records count separately.
pub(super) fn check_capacity<'a>(
    documents: impl Iterator<Item = &'a String>,
    count_max: usize,
) -> Result<(), ApiError> {
    let (count, bytes) = documents.fold((0, 0), |(count, bytes), one| (count + 1, bytes + one.len()));
    if count > count_max || bytes > BYTES_MAX {
        return Err(ApiError::resource_limit_reached(count_max, BYTES_MAX >> 20));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use levee_protocol::command::MetaCommand;

    use super::*;

    fn change(machine: &mut MetaMachine, index: u64, path: &str, revision: u64, body: Option<&str>) -> bool {
        let (account, path) = (AccountName::global(), path.split('/').map(str::to_owned).collect());
        let change = ResourceChange { account, path, revision, body: body.map(str::to_owned) };
        machine.apply(index, &MetaCommand::ChangeResource(change)) == MetaReply::ResourceChanged
    }

    fn paths(machine: &MetaMachine) -> Vec<String> {
        machine
            .resources()
            .map(|resource| format!("{}@{}", resource.path.join("/"), resource.revision))
            .collect()
    }

    #[test]
    fn a_change_needs_the_current_revision_and_a_parent() {
        let mut machine = MetaMachine::new();

        assert!(!change(&mut machine, 1, "buses/a/triggers/t", 0, Some("{}")));
        assert!(change(&mut machine, 2, "buses/a", 0, Some("{}")));
        assert!(!change(&mut machine, 3, "buses/a", 0, Some("{}")));
        assert!(change(&mut machine, 4, "buses/a", 2, Some("{}")));
        assert!(change(&mut machine, 5, "buses/a/triggers/t", 0, Some("{}")));

        assert_eq!(paths(&machine), ["buses/a@4", "buses/a/triggers/t@5"]);
    }

    #[test]
    fn an_account_has_room_for_a_bus_with_ten_thousand_triggers() {
        crate::old_rules::tests::changes_at(8, [false, true], |level| {
            let mut machine = MetaMachine::new();
            machine.apply(1, &MetaCommand::RaiseLevel { level });
            assert!(change(&mut machine, 2, "buses/a", 0, Some("{}")));
            for index in 1..10_000 {
                let path = vec!["buses".into(), "a".into(), "triggers".into(), index.to_string()];
                let (account, body) = (AccountName::global(), "{}".into());
                machine.resources.load(Resource { account, path, revision: 2 + index, body });
            }
            change(&mut machine, 20_000, "buses/a/triggers/last", 0, Some("{}"))
        });
    }

    #[test]
    fn a_stream_has_rules_while_any_of_its_buses_has_and_also_after_a_restart() {
        let mut machine = MetaMachine::new();
        let ruled = |machine: &MetaMachine| {
            ["BUS_a", "S"].map(|stream| machine.ruled_streams().contains(&AccountName::global(), stream))
        };
        change(&mut machine, 1, "buses/a", 0, Some(r#"{"spec":{"transform":"."}}"#));
        change(&mut machine, 2, "buses/b", 0, Some(r#"{"spec":{"stream":"S","schema_mode":"enforce"}}"#));
        change(&mut machine, 3, "buses/c", 0, Some(r#"{"spec":{"stream":"S","schema_mode":"strict"}}"#));
        assert_eq!(ruled(&MetaMachine::load(machine.all_rows().into_iter()).unwrap()), [true, true]);

        change(&mut machine, 4, "buses/a", 1, Some(r#"{"spec":{"schema_mode":"off","transform":null}}"#));
        change(&mut machine, 5, "buses/b", 2, None);
        assert_eq!(ruled(&machine), [false, true]);

        change(&mut machine, 6, "buses/c", 3, None);
        assert!(machine.ruled_streams().is_empty());
    }

    #[test]
    fn a_deletion_takes_the_children_and_checkpoints_follow() {
        let mut machine = MetaMachine::new();
        for (index, path) in (1..).zip(["buses/a", "buses/a/triggers/t", "buses/ab"]) {
            assert!(change(&mut machine, index, path, 0, Some("{}")));
        }
        let mut rows = machine.dirty_rows();

        assert!(change(&mut machine, 4, "buses/a", 1, None));

        rows.extend(machine.dirty_rows());
        let newest: BTreeMap<_, _> = rows.into_iter().map(|row| ((row.kind, row.key.clone()), row)).collect();
        assert_eq!(paths(&machine), ["buses/ab@3"]);
        assert_eq!(paths(&MetaMachine::load(newest.into_values()).unwrap()), ["buses/ab@3"]);
        assert_eq!(paths(&MetaMachine::load(machine.all_rows().into_iter()).unwrap()), ["buses/ab@3"]);
    }
}
