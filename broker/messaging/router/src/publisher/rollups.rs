//! Keeps a rollup in this cluster unless its publisher may write every subject that it could remove.
//!
//! A stream of this cluster compares its subjects with the publisher's limits. One behind a link does not know the publisher.

use std::sync::Arc;

use levee_protocol::api::{PubAck, Rollup};
use levee_protocol::ids::AccountName;

use super::Publisher;
use crate::crossing::CrossingKind;
use crate::route::Route;
use crate::stage::Staged;
use crate::{MessageRef, Router};

/// The subjects of responses. That of a direct get repeats the stored headers, and is not meant for a stream.
const INBOXES: [&[u8]; 3] = [b"_INBOX.", b"_R_.", b"_GR_."];

impl Publisher {
    /// Whether a message on this route is a rollup that must cross no link.
    #[inline]
    pub(super) fn is_confined(&mut self, at: u32, staged: &Staged<'_>) -> bool {
        !staged.message.header.is_empty()
            && (self.guard.is_some()
                || self.limited_link.is_some()
                || !self.routes.route(at).crossings.is_empty())
            && self.is_unverifiable_rollup(at, staged)
    }

    fn is_unverifiable_rollup(&mut self, at: u32, staged: &Staged<'_>) -> bool {
        let MessageRef { subject, header, .. } = staged.message;
        let route = self.routes.route(at);
        // A consumer's delivery has a subject other than the one that it is sent to.
        if !route.has_any(&Route::reaches_other_servers)
            || subject != staged.to
            || INBOXES.iter().any(|inbox| subject.starts_with(inbox))
        {
            return false;
        }
        let may_publish_all = |filter: &[u8]| {
            self.guard.as_ref().is_none_or(|guard| guard.may_publish_all(filter))
                && self.limited_link.as_ref().is_none_or(|link| link.may_publish_all(filter))
        };
        if Rollup::is_of_stream(header) {
            let is_imported = |route: &Route| {
                route.crossings.iter().any(|next| matches!(next.kind, CrossingKind::Request { .. }))
            };
            return !may_publish_all(b">") || route.has_any(&is_imported);
        }
        let is_wide = |subject| Rollup::wildcard(subject, header).is_some() && !may_publish_all(subject);
        if route.is_mapped { route.crossings.iter().any(|to| is_wide(&to.subject)) } else { is_wide(subject) }
    }

    /// Refuses a confined rollup if a link wants it, and returns whether it did. A peer may have a link that this server does not
    /// know yet, so any other goes on with [`Origin::CONFINED`](crate::leaf::Origin::CONFINED).
    #[cold]
    pub(super) fn refuses_confined(&mut self, at: u32, message: MessageRef<'_>) -> bool {
        let Some(account) = &self.account else { return false };
        let is_refused = self.routes.route(at).has_any(&Route::reaches_link);
        if is_refused {
            refuse(&self.router, &account.name, message);
        }
        is_refused
    }
}

/// Answers a rollup that no server could authorize.
pub(super) fn refuse(router: &Arc<Router>, account: &AccountName, message: MessageRef<'_>) {
    if !message.reply.is_empty() {
        let mut text = Vec::new();
        PubAck::encode_rejection("", &Rollup::unverifiable(), &mut text);
        router.batch().answer(account, message.reply, &text);
    }
}
