//! Whether the link to each configured remote is open, for monitoring.

use std::sync::{Arc, Weak};

use levee_config::LeafRemote;
use levee_protocol::ids::AccountName;
use levee_reports::problemz::{Affected, Problem, kinds};
use parking_lot::Mutex;

/// A configured remote as monitoring shows it.
#[derive(Clone, Debug)]
pub struct RemoteView {
    /// The local account.
    pub account: AccountName,
    /// Its first configured address.
    pub hub: String,
    /// Why it has no open link. `None` while it has one.
    pub failure: Option<String>,
}

/// The remotes that have a dialer.
#[derive(Default)]
pub(super) struct Remotes(Mutex<Vec<Weak<Mutex<RemoteView>>>>);

impl Remotes {
    /// Lists a remote until the result is dropped.
    pub(super) fn register(&self, remote: &LeafRemote) -> Arc<Mutex<RemoteView>> {
        let view = Arc::new(Mutex::new(RemoteView {
            account: remote.account.clone(),
            hub: remote.urls.first().map(ToString::to_string).unwrap_or_default(),
            failure: Some("it is connecting".to_owned()),
        }));
        let mut all = self.0.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&view));
        view
    }

    pub(super) fn views(&self) -> Vec<RemoteView> {
        self.0.lock().iter().filter_map(Weak::upgrade).map(|view| view.lock().clone()).collect()
    }
}

impl RemoteView {
    pub(super) fn problem(self) -> Option<Problem> {
        let cause = format!("the leaf link to {} is down: {}", self.hub, self.failure?);
        let affected =
            Affected { account: Some(self.account.to_string()), hub: Some(self.hub), ..Affected::default() };
        Some(kinds::LEAF_LINK_DOWN.of(affected, cause))
    }
}
