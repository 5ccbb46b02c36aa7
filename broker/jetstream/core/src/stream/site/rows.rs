//! The stored form of what a stream keeps because of other sites.

use std::collections::BTreeSet;

use levee_protocol::api::StreamConfig;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::command::Undecodable;
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::{ConsumerState, Home, Lineage, TransactionSummary};
use levee_protocol::ids::ConsumerName;
use serde::{Deserialize, Serialize};

use super::cut::{Deferred, PendingCut};
use super::erasures::ErasureLog;
use super::leases::Lease;
use super::role::{FencedBy, RoleState, Standby};
use super::{CommonState, LateArrivals, SiteMut, SiteState};
use crate::rows::{RowKind, StateRow};

/// The row of kind `Site`, with the fields of all roles. Their names and their order are persisted.
#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct SiteRow {
    lineage: Option<Lineage>,
    origin_config: Option<Box<StreamConfig>>,
    drained_seq: Option<u64>,
    fenced_by: Option<FencedBy>,
    unfenced: Option<RemoteStream>,
    standbys: BTreeSet<RemoteStream>,
    // Feature level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    cut: Option<PendingCut>,
    #[serde(skip_serializing_if = "ErasureLog::is_empty")]
    erasures: ErasureLog,
    // Feature level 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    origin_removed: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    home: Option<Home>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_caught_up: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_cut_state: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    late: Vec<LateArrivals>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_zero_loss: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    aborted: Option<TransactionSummary>,
    // Feature level 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    inherited: Option<(u64, i64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    raft_term: Option<u64>,
    #[serde(skip_serializing_if = "Terms::is_empty")]
    terms: Terms,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    standby_leases: Vec<Lease>,
    // Feature level 6.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    wants_gap: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    interim_config: Option<Box<StreamConfig>>,
}

impl SiteState {
    pub(in crate::stream) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        if std::mem::take(&mut self.is_dirty) {
            rows.push(self.state_row().unwrap_or_else(|| StateRow::delete(RowKind::Site, &[])));
        }
        self.deferred_rows().0.dirty_rows(rows);
        self.late.0.dirty_rows(rows);
        for name in std::mem::take(&mut self.dirty_parked) {
            let value = self.parked.get(&name).map(|parked| parked.document.to_vec());
            rows.push(StateRow { kind: RowKind::ParkedConsumer, key: name.as_str().into(), value });
        }
    }

    pub(in crate::stream) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.state_row());
        if let Some(standby) = self.standby() {
            standby.deferred.0.all_rows(rows);
        }
        self.late.0.all_rows(rows);
        rows.extend(self.parked.values().map(|parked| {
            StateRow::put(RowKind::ParkedConsumer, parked.name.as_bytes(), parked.document.to_vec())
        }));
    }

    /// None for a stream without terms that other sites do not concern, so that its rows stay those of feature level 1.
    fn state_row(&self) -> Option<StateRow> {
        let of_role = match &self.role {
            RoleState::Origin => SiteRow::default(),
            RoleState::Fenced(fence) => SiteRow { fenced_by: Some(fence.clone()), ..SiteRow::default() },
            RoleState::Standby(standby) => SiteRow {
                origin_config: standby.origin_config.clone(),
                interim_config: standby.interim_config.clone(),
                drained_seq: standby.drained_seq,
                cut: standby.cut.clone(),
                origin_removed: standby.origin_removed,
                has_caught_up: standby.has_caught_up,
                has_cut_state: standby.has_cut_state,
                is_zero_loss: standby.is_zero_loss,
                ..SiteRow::default()
            },
        };
        let state = self.common.clone();
        let row = SiteRow {
            lineage: state.lineage,
            unfenced: state.unfenced,
            standbys: state.standbys,
            erasures: state.erasures,
            home: state.home,
            late: state.late,
            aborted: state.aborted,
            inherited: state.inherited,
            terms: state.terms,
            raft_term: state.raft_term,
            standby_leases: state.leases,
            wants_gap: state.wants_gap,
            ..of_role
        };
        let json = || serde_json::to_vec(&row).expect("the state is plain JSON");
        (row != SiteRow::default()).then(|| StateRow::put(RowKind::Site, &[], json()))
    }

    /// The row does not tell a standby from an origin. [`SiteMut::load_role`] does, by the configuration.
    pub(in crate::stream) fn load_state(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        let row: SiteRow =
            serde_json::from_slice(value).map_err(|error| Undecodable(format!("Site row: {error}")))?;
        self.common = CommonState {
            lineage: row.lineage,
            unfenced: row.unfenced,
            standbys: row.standbys,
            erasures: row.erasures,
            home: row.home,
            late: row.late,
            aborted: row.aborted,
            inherited: row.inherited,
            terms: row.terms,
            raft_term: row.raft_term,
            leases: row.standby_leases,
            wants_gap: row.wants_gap,
        };
        self.role = match row.fenced_by {
            Some(fence) => RoleState::Fenced(fence),
            None => RoleState::Standby(Standby {
                origin_config: row.origin_config,
                interim_config: row.interim_config,
                drained_seq: row.drained_seq,
                cut: row.cut,
                deferred: std::mem::take(self.deferred_rows()),
                origin_removed: row.origin_removed,
                has_caught_up: row.has_caught_up,
                has_cut_state: row.has_cut_state,
                is_zero_loss: row.is_zero_loss,
            }),
        };
        Ok(())
    }

    pub(in crate::stream) fn load_parked(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let name = str::from_utf8(key).ok().and_then(|name| ConsumerName::parse(name).ok());
        let name = name.ok_or_else(|| Undecodable("parked consumer row has an invalid name".into()))?;
        let parked = ConsumerState { name: name.as_str().to_owned(), document: value.to_vec().into() };
        self.parked.insert(name, parked);
        Ok(())
    }

    pub(in crate::stream) fn load_deferred(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        self.deferred_rows().0.load_row(key, value)
    }

    pub(in crate::stream) fn load_late(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        self.late.0.load_row(key, value)
    }

    fn deferred_rows(&mut self) -> &mut Deferred {
        match &mut self.role {
            RoleState::Standby(standby) => &mut standby.deferred,
            RoleState::Origin | RoleState::Fenced(_) => &mut self.unused_deferred,
        }
    }
}

impl SiteMut<'_> {
    /// Settles the role once all rows are loaded.
    pub(in crate::stream) fn load_role(&mut self, config: &StreamConfig) {
        self.adopt_role(config);
        self.state.is_dirty = false;
    }
}
