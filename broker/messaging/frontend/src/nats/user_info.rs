//! The service `$SYS.REQ.USER.INFO`, by which a client of any account requests its own identity.

use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, FutureExt};
use levee_auth::Identity;
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Grant;
use levee_protocol::time::Timestamp;
use levee_router::{ClientInfo, Inbound, Resolved, Router, Services, Sink};
use levee_runtime::tasks;
use serde_json::{Value, json};

use crate::nats::Sessions;

pub(super) const SUBJECT: &[u8] = b"$SYS.REQ.USER.INFO";
/// Requests of one read chunk that are answered at once. A response may have any number of subscribers, so a task that
/// yields answers the rest.
const INLINE_MAX: usize = 4;

/// Registers the service with the router of `sessions`.
pub(super) fn register(sessions: &Arc<Sessions>) {
    let service = UserInfo(Arc::new(Responder(Arc::downgrade(sessions))));
    sessions.router().register_services(None, SUBJECT, Arc::new(service));
}

struct UserInfo(Arc<dyn Sink>);

impl Services for UserInfo {
    fn resolve(&self, _: &AccountName, subject: &[u8]) -> Resolved {
        if subject != SUBJECT {
            return Resolved::default();
        }
        Resolved { sinks: vec![Arc::clone(&self.0)], responders: true }
    }
}

struct Responder(Weak<Sessions>);

impl Sink for Responder {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // The server's own publishes have no user.
        if !from.may_request() {
            return None;
        }
        let sessions = self.0.upgrade()?;
        let mut data = describe(from);
        if let Some(identity) = sessions.handle(from.cid).and_then(|handle| handle.identity.load_full()) {
            describe_jwt(&mut data, &identity, sessions.now());
        }
        let response = json!({ "server": sessions.server_summary(), "data": data }).to_string();
        let (router, account, count) =
            (Arc::clone(sessions.router()), from.account.clone(), batch.items.len());
        let respond = move |at: usize| respond(&router, &account, batch.reply(&batch.items[at]), &response);
        (0..count.min(INLINE_MAX)).for_each(&respond);
        (count > INLINE_MAX).then(|| {
            let rest = tasks::spawn("user info", async move {
                for at in INLINE_MAX..count {
                    tokio::task::yield_now().await;
                    respond(at);
                }
            });
            rest.map(drop).boxed()
        })
    }
}

fn respond(router: &Arc<Router>, account: &AccountName, reply: &[u8], response: &str) {
    if !reply.is_empty() {
        router.batch().answer(account, reply, response.as_bytes());
    }
}

fn describe(client: &ClientInfo) -> Value {
    let account = client.account.as_str();
    let mut user = json!({ "user": client.user, "account": account, "account_name": account });
    if let Some(permissions) = &client.permissions {
        user["permissions"] = describe_grant(permissions.grant());
    }
    user
}

fn describe_jwt(user: &mut Value, identity: &Identity, now: Timestamp) {
    let Some(issued) = &identity.issued else { return };
    if let Some(account) = &issued.account {
        user["account_name"] = account.token.name.as_str().into();
        user["user_name"] = issued.user.name.as_str().into();
    }
    if let Some(expiry) = identity.expires {
        user["expires"] = expiry.at.since(now).0.into();
    }
}

fn describe_grant(grant: &Grant) -> Value {
    fn lists<T: ToString>(allow: &[T], deny: &[T]) -> Value {
        let mut out = json!({});
        for (name, list) in [("allow", allow), ("deny", deny)] {
            if !list.is_empty() {
                out[name] = list.iter().map(T::to_string).collect();
            }
        }
        out
    }
    let (publish, subscribe) = (&grant.publish, &grant.subscribe);
    let mut out = json!({
        "publish": lists(&publish.allow, &publish.deny),
        "subscribe": lists(&subscribe.allow, &subscribe.deny),
    });
    if let Some(responses) = &grant.responses {
        out["responses"] = json!({ "max": responses.max, "ttl": responses.expires.0 });
    }
    out
}
