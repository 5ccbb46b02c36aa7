//! The rules that one frontend has for the messages that another appends to a log or publishes.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;
use levee_router::{Inbound, Sink};
use parking_lot::RwLock;

/// Resolves to the reason why a batch must not be stored, if there is one.
pub type Verdict = BoxFuture<'static, Result<(), ApiError>>;

/// Rules for batches.
pub trait BatchRules: Send + Sync {
    /// `None` if no rule applies to the stream, which is named without a partition's suffix. Called for every batch.
    fn check(self: Arc<Self>, account: &AccountName, stream: &str, messages: &Inbound) -> Option<Verdict>;

    /// The sink that takes the publishes for a stream of buses in place of `sink`. It must have the same id.
    fn wrap(self: Arc<Self>, _account: &AccountName, _stream: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        sink
    }
}

/// The rules of this server, if it has any.
#[derive(Default)]
pub struct BatchCheck(RwLock<Option<Arc<dyn BatchRules>>>);

impl BatchCheck {
    /// Replaces the rules.
    pub fn set(&self, rules: Arc<dyn BatchRules>) {
        *self.0.write() = Some(rules);
    }

    /// See [`BatchRules::check`].
    #[must_use]
    pub fn check(&self, account: &AccountName, stream: &str, messages: &Inbound) -> Option<Verdict> {
        let rules = self.0.read().clone()?;
        rules.check(account, stream, messages)
    }

    /// See [`BatchRules::wrap`].
    pub(crate) fn wrap(&self, account: &AccountName, stream: &str, sinks: &mut [Arc<dyn Sink>]) {
        let Some(rules) = self.0.read().clone() else { return };
        for sink in sinks {
            *sink = Arc::clone(&rules).wrap(account, stream, Arc::clone(sink));
        }
    }
}
