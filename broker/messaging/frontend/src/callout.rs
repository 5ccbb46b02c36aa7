//! Carries auth callout requests through the router, to a service on any server.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use foldhash::HashMap;
use levee_auth::callout::{CalloutClient, CalloutTransport, SUBJECT};
use levee_config::Config;
use levee_config::jwt::TOKEN_BYTES_MAX;
use levee_protocol::ids::AccountName;
use levee_router::ClientInfo;
use levee_router::local_client::{LocalUser, Request, RequestError, Requester};
use nkeys::{KeyPair, XKey};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::nats::Sessions;

/// After a restart, a service reconnects at the same time as the clients that need it.
const NO_SERVICE_RETRY: Duration = Duration::from_millis(50);

/// Enables callouts for all ports. `key` is the key pair of the server id.
pub fn start(config: &Config, sessions: &Arc<Sessions>, key: KeyPair) {
    let xkey = XKey::new();
    if config.operator.is_some() || config.auth_callout.is_some() {
        sessions.change_info(|info| info.xkey = xkey.public_key());
    }
    sessions.set_server_tags(&config.server_tags);
    let transport = Transport { sessions: Arc::downgrade(sessions), requesters: Mutex::default() };
    sessions.external_auth().set_callout(CalloutClient { key, xkey, transport: Box::new(transport) });
}

struct Transport {
    sessions: Weak<Sessions>,
    /// One for each account that has a callout.
    requesters: Mutex<HashMap<AccountName, Requester>>,
}

impl Transport {
    fn requester(&self, account: &AccountName) -> Option<Requester> {
        let sessions = self.sessions.upgrade()?;
        let mut requesters = self.requesters.lock();
        if requesters.get(account).is_none_or(Requester::is_closed) {
            let client = ClientInfo::node(account.clone());
            let user = LocalUser { client, domain_prefix: None, max_payload: TOKEN_BYTES_MAX };
            requesters.insert(account.clone(), Requester::with_inbox(sessions.router(), user, "$SYS._INBOX"));
        }
        requesters.get(account).cloned()
    }
}

#[async_trait]
impl CalloutTransport for Transport {
    fn server(&self) -> Value {
        let (info, tags) = self
            .sessions
            .upgrade()
            .map(|sessions| (sessions.info(), sessions.server_tags()))
            .unwrap_or_default();
        json!({
            "name": info.server_name, "host": info.host, "version": info.version, "cluster": info.cluster, "tags": tags
        })
    }

    async fn request(&self, account: &AccountName, header: Bytes, payload: Bytes) -> Result<Bytes, String> {
        let requester = self.requester(account).ok_or("the server is stopping")?;
        let request = Request { subject: SUBJECT.into(), header, payload };
        loop {
            match requester.request(request.clone()).await {
                Ok(response) => return Ok(response.payload),
                Err(RequestError::NoResponders) => tokio::time::sleep(NO_SERVICE_RETRY).await,
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}
