//! The server and its streams, as the meta group's checkpoint and log describe them.

use std::collections::BTreeSet;

use levee_broker_core::meta::MetaMachine;
use levee_meta::identity::NODE_ID_ROW;
use levee_meta::machine;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::topic::is_or_partition_of;
use levee_storage::ReadOnlyStore;

use super::log::{LogOptions, StoredLog};
use super::report::{LogReport, Problem, ServerReport, StreamReport};
use super::stream::stored_name;
use super::{Error, LACKS_ROWS, Selection, after_checkpoint, reason};

/// What a store knows about its cluster.
pub(super) struct Catalog {
    node: Option<NodeId>,
    /// `None` if its checkpoint is unreadable.
    pub(super) meta: Option<MetaMachine>,
    log: Option<LogReport>,
    /// The stream groups that have data in the store.
    held: BTreeSet<GroupId>,
}

/// A stream that the cluster metadata lists, or that has data in the store.
pub(super) struct Listed {
    pub(super) group: GroupId,
    pub(super) name: String,
    /// `None` if the metadata does not list it, or lists it as an unfinished restore.
    pub(super) assignment: Option<StreamAssignment>,
    pub(super) is_held: bool,
    /// Whether this server has been its only voter since it was created.
    pub(super) is_sole_voter: bool,
    replicas: Vec<String>,
    note: Option<&'static str>,
}

impl Catalog {
    pub(super) fn load(store: &ReadOnlyStore, options: LogOptions, problems: &mut Vec<Problem>) -> Self {
        let row = store.storage().node_row(NODE_ID_ROW).ok().flatten();
        let node = row.and_then(|row| Some(NodeId(u64::from_be_bytes(row.try_into().ok()?))));
        let held = store.groups().iter().copied().filter(|group| *group >= GroupId::FIRST_STREAM).collect();
        let mut catalog = Self { node, meta: None, log: None, held };
        let mut found = Vec::new();
        found.extend(store.may_lack_rows(GroupId::META).then(|| Problem::new(LACKS_ROWS.to_owned())));
        let loaded = catalog.load_meta(store, options, &mut found);
        found.extend(loaded.err());
        problems.extend(
            found.into_iter().map(|problem| Problem {
                reason: format!("cluster metadata: {}", problem.reason),
                ..problem
            }),
        );
        catalog
    }

    fn load_meta(
        &mut self,
        store: &ReadOnlyStore,
        options: LogOptions,
        problems: &mut Vec<Problem>,
    ) -> Result<(), Problem> {
        if let Some(log) = StoredLog::instead_of_checkpoint(store, GroupId::META) {
            let mut machine = MetaMachine::new();
            if apply_all(&mut machine, &log).is_ok() {
                (self.meta, self.log) = (Some(machine), Some(log.report()));
                return Ok(());
            }
        }
        let loaded = machine::load(store.storage()).map_err(|error| Problem::new(reason(&error)))?;
        let machine = self.meta.insert(loaded);
        let unapplied = after_checkpoint(store, GroupId::META)?;
        let log = StoredLog::open(store, GroupId::META, unapplied)?;
        self.log = Some(log.report());
        if !log.continues_checkpoint() {
            return Err(Problem::new("its last checkpoint is missing".to_owned()));
        }
        if options.checks_all {
            problems.extend(log.check_applied());
        }
        apply_all(machine, &log)
    }

    /// The selected streams by account and name, and then those without an account.
    pub(super) fn select(&self, store: &ReadOnlyStore, selection: &Selection) -> Result<Vec<Listed>, Error> {
        let assigned = self.meta.iter().flat_map(MetaMachine::all_streams).filter(|stream| !stream.restoring);
        let mut all: Vec<Listed> = assigned.map(|assignment| self.assigned(assignment)).collect();
        let known: BTreeSet<GroupId> = all.iter().map(|listed| listed.group).collect();
        all.extend(self.held.difference(&known).map(|group| self.unassigned(store, *group)));

        if let Some(absent) = selection.accounts.iter().find(|name| !all.iter().any(|one| one.is_in(name))) {
            return Err(Error::NotFound(format!("stream in account {absent:?}")));
        }
        all.retain(|one| {
            selection.accounts.is_empty() || selection.accounts.iter().any(|name| one.is_in(name))
        });
        if let Some(absent) =
            selection.streams.iter().find(|name| !all.iter().any(|one| is_or_partition_of(&one.name, name)))
        {
            return Err(Error::NotFound(format!("stream {absent:?}")));
        }
        all.retain(|one| {
            selection.streams.is_empty()
                || selection.streams.iter().any(|name| is_or_partition_of(&one.name, name))
        });
        Ok(all)
    }

    fn assigned(&self, assignment: &StreamAssignment) -> Listed {
        let is_held = self.held.contains(&assignment.group);
        let is_replica = self.node.is_some_and(|node| assignment.replicas.contains(&node));
        let has_one_voter = assignment.replicas.len() == 1
            && assignment.founders == assignment.replicas
            && assignment.added.is_empty();
        Listed {
            group: assignment.group,
            name: assignment.config.name.clone(),
            assignment: Some(assignment.clone()),
            is_held,
            is_sole_voter: is_replica && has_one_voter,
            replicas: assignment.replicas.iter().map(|node| self.name_of(*node)).collect(),
            note: (is_replica && !is_held)
                .then_some("it is assigned to this server, which has none of its data"),
        }
    }

    fn unassigned(&self, store: &ReadOnlyStore, group: GroupId) -> Listed {
        let note = match &self.meta {
            Some(meta) if meta.stream_of_group(group).is_some() => "its restore was not finished",
            Some(meta) if meta.was_allocated(group) => {
                "it was deleted or replaced, and its data not yet removed"
            }
            _ => "the cluster metadata does not list it, so its account is unknown",
        };
        Listed {
            group,
            name: stored_name(store, group).unwrap_or_else(|| format!("group-{group}")),
            assignment: None,
            is_held: true,
            is_sole_voter: false,
            replicas: Vec::new(),
            note: Some(note),
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        let registered = self.meta.as_ref().and_then(|meta| meta.node(node));
        registered.map_or_else(|| node.to_string(), |registered| registered.name.clone())
    }

    pub(super) fn server(&self, store: &ReadOnlyStore) -> ServerReport {
        let nodes = || self.meta.iter().flat_map(MetaMachine::nodes);
        let mut cluster: Vec<String> = nodes().map(|node| node.name.clone()).collect();
        cluster.sort();
        ServerReport {
            directory: store.dir().display().to_string(),
            name: nodes().find(|node| Some(node.id) == self.node).map(|node| node.name.clone()),
            id: self.node.map(|node| node.to_string()),
            cluster,
            store_format: store.format(),
            feature_level: self.meta.as_ref().map(MetaMachine::level),
            database_bytes: store.database_bytes(),
            value_log_bytes: store.value_log_bytes(),
            meta_log: self.log,
            set_aside: store.set_aside().iter().map(|dir| dir.display().to_string()).collect(),
        }
    }
}

/// Applies the unconfirmed entries too: a stream that has data here was created, whatever the stored commit index says.
fn apply_all(machine: &mut MetaMachine, log: &StoredLog<'_>) -> Result<(), Problem> {
    for index in log.to_apply(LogOptions { checks_all: false, committed_only: false }) {
        let stopped = |cause| log.stopped_at(index, cause);
        let Some(entry) = log.command(index).map_err(stopped)? else { continue };
        let command =
            MetaCommand::decode(&entry.payload).map_err(|error| stopped(Problem::new(error.to_string())))?;
        machine.apply(index, &command);
    }
    Ok(())
}

impl Listed {
    pub(super) fn account(&self) -> Option<&str> {
        self.assignment.as_ref().map(|assignment| assignment.account.as_str())
    }

    fn is_in(&self, account: &str) -> bool {
        self.account() == Some(account)
    }

    /// Its report before any of its data is read.
    pub(super) fn report(&self) -> StreamReport {
        StreamReport {
            account: self.account().map(str::to_owned),
            name: self.name.clone(),
            group: self.group,
            storage: self.assignment.as_ref().map(|assignment| assignment.config.storage),
            replicas: self.replicas.clone(),
            held: self.is_held,
            state: None,
            log: None,
            unconfirmed: None,
            consumers: Vec::new(),
            exported: None,
            notes: self.note.iter().map(|note| (*note).to_owned()).collect(),
            problems: Vec::new(),
        }
    }
}
