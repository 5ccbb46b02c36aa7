//! JetStream API requests to other sites: `$JS.<site>.API.>`, their responses, and the acks of messages they deliver.
//!
//! The server that a client is connected to checks the client's permissions and sends the request over a link channel,
//! one for each site and account. The server at the other end handles it like a request of a client of its own in that
//! account, with a private inbox as the reply subject, and sends back what arrives there.
//!
//! | file | is |
//! |---|---|
//! | [`subject`] | which subjects cross, and what they are called on each side |
//! | [`outgoing`] | the sending side: one task and one channel for each site and account |
//! | [`in_flight`] | its requests that await responses |
//! | [`push`] | its clients that receive from push consumers of the other site |
//! | [`interest`] | notifications that clients subscribed or unsubscribed |
//! | [`incoming`] | the serving side |
//!
//! Nothing else crosses, except the servers' own request for the event gateway's resources. The serving side passes requests to its JetStream services only, never to subscribers or to
//! another link, and the sending side routes responses only to reply subjects that it recorded itself.

mod in_flight;
mod incoming;
mod interest;
mod outgoing;
mod push;
mod subject;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, join_all};
use levee_cluster::site::Links;
use levee_meta::server::Server;
use levee_protocol::ids::AccountName;
use levee_router::{ClientInfo, Inbound, InboundItem, Resolved, Router, Sink};
use parking_lot::Mutex;

pub(crate) use self::incoming::serve;
use crate::remote_api::outgoing::Outgoing;
use crate::remote_api::subject::Remote;

/// Takes the messages of this server's clients that are addressed to other sites. Requests and acks share this one sink,
/// so a client's messages to a site keep their order.
pub(crate) struct RemoteApi {
    router: Arc<Router>,
    links: Arc<Links>,
    /// Never shrinks: the configuration bounds the sites and the accounts.
    sites: Mutex<BTreeMap<(String, AccountName), Arc<Outgoing>>>,
}

impl RemoteApi {
    pub(crate) fn new(server: &Server) -> Arc<Self> {
        let (router, links) = (Arc::clone(server.router()), Arc::clone(server.links()));
        Arc::new(Self { router, links, sites: Mutex::default() })
    }

    /// `None` unless the subject names a configured remote site.
    pub(crate) fn resolve(self: &Arc<Self>, subject: &[u8]) -> Option<Resolved> {
        Remote::parse(subject).filter(|remote| self.links.is_remote(remote.site))?;
        Some(Resolved { sinks: vec![Arc::<Self>::clone(self)], responders: true })
    }

    fn outgoing(&self, site: &str, account: &AccountName) -> Arc<Outgoing> {
        let mut sites = self.sites.lock();
        let outgoing = sites.entry((site.to_owned(), account.clone()));
        Arc::clone(outgoing.or_insert_with(|| Outgoing::new(&self.router, &self.links, site, account)))
    }
}

impl Sink for RemoteApi {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // What the server itself publishes, such as a trace, has a subject that a client chose without needing permission.
        if !from.may_request() {
            return None;
        }
        let site = |item: &InboundItem| Remote::parse(batch.subject(item)).map(|remote| remote.site);
        let full: Vec<_> = batch
            .items
            .chunk_by(|a, b| site(a) == site(b))
            .filter_map(|items| self.outgoing(site(&items[0])?, &from.account).send(from, &batch, items))
            .collect();
        (!full.is_empty()).then(|| join_all(full).map(drop).boxed())
    }
}
