//! The sessions of logged-in users. They exist only in this server's memory.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_gateway::{Client, Problem};
use levee_runtime::clock;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::policy::{Login, Policy};
use super::unauthorized;

const IDLE_MAX: Duration = Duration::from_secs(3600);
const LIFETIME_MAX: Duration = Duration::from_secs(12 * 3600);
/// Beyond either limit, a login ends the session that was idle longest: the user's own, or one of the account that has most.
const PER_USER_MAX: usize = 32;
const SESSIONS_MAX: usize = 4096;

/// The digest of a token, so that the time of a lookup reveals nothing about tokens.
type Key = [u8; 32];

#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<Key, Session>>);

#[derive(Clone)]
struct Session {
    /// Kept to check it again after a reload, as a NATS connection's credentials are.
    login: Arc<Login>,
    address: Option<IpAddr>,
    /// The policy that last accepted the login.
    policy: Weak<Policy>,
    client: Arc<Client>,
    began: Instant,
    used: Instant,
}

impl Sessions {
    /// Starts the session of a login that `policy` has accepted. Returns its token.
    pub(super) fn begin(
        &self,
        login: Login,
        address: Option<IpAddr>,
        policy: &Arc<Policy>,
        client: Arc<Client>,
    ) -> String {
        let (token, now) = (URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()), clock::monotonic());
        let mut sessions = self.0.lock();
        sessions.retain(|_, session| is_current(session.began, session.used, now));
        let is_own = |session: &Session| {
            (session.client.account(), &session.client.identity.user)
                == (client.account(), &client.identity.user)
        };
        let has_too_many = sessions.values().filter(|session| is_own(session)).count() >= PER_USER_MAX;
        if has_too_many || sessions.len() >= SESSIONS_MAX {
            let mut counts = HashMap::<_, usize>::new();
            sessions.values().for_each(|session| *counts.entry(session.client.account()).or_default() += 1);
            let largest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(account, _)| account);
            let candidates = sessions.iter().filter(|(_, session)| {
                if has_too_many { is_own(session) } else { Some(session.client.account()) == largest }
            });
            if let Some((&oldest, _)) = candidates.min_by_key(|(_, session)| session.used) {
                sessions.remove(&oldest);
            }
        }
        let policy = Arc::downgrade(policy);
        let session = Session { login: Arc::new(login), address, policy, client, began: now, used: now };
        sessions.insert(key(token.as_bytes()), session);
        token
    }

    pub(super) fn end(&self, token: &[u8]) {
        self.0.lock().remove(&key(token));
    }

    /// The client of a session, with its user's current permissions.
    pub(super) async fn client(&self, token: &[u8], policy: &Arc<Policy>) -> Result<Arc<Client>, Problem> {
        let (key, now) = (key(token), clock::monotonic());
        let ended = || {
            self.0.lock().remove(&key);
            unauthorized("the session has ended; log in again")
        };
        let session = self.0.lock().get(&key).cloned();
        let session = session.filter(|session| is_current(session.began, session.used, now));
        let Session { login, address, policy: accepted_by, mut client, .. } = session.ok_or_else(ended)?;
        if accepted_by.as_ptr() != Arc::as_ptr(policy) || client.streams.is_closed() {
            let outcome = policy.authenticate(&login, address, Some(&client.identity)).await?;
            client = policy.connect(outcome.map_err(|_| ended())?);
        }
        if policy.is_revoked(&client.identity) {
            return Err(ended());
        }
        if let Some(session) = self.0.lock().get_mut(&key) {
            (session.policy, session.client, session.used) =
                (Arc::downgrade(policy), Arc::clone(&client), now);
        }
        Ok(client)
    }
}

fn key(token: &[u8]) -> Key {
    Sha256::digest(token).into()
}

fn is_current(began: Instant, used: Instant, now: Instant) -> bool {
    now - used < IDLE_MAX && now - began < LIFETIME_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_ends_when_it_is_idle_or_old() {
        let began = clock::monotonic();
        let after = |minutes: u64| began + Duration::from_secs(60 * minutes);

        assert!(is_current(began, began, after(59)));
        assert!(!is_current(began, began, after(60)));
        assert!(is_current(began, after(718), after(719)));
        assert!(!is_current(began, after(719), after(720)));
    }
}
