//! Sends one of the node's own messages to chosen clusters, where routing would not.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::ids::AccountName;

use super::replies::ACK_PREFIX;
use super::{ClusterEnd, SERVICE_QUEUE, is_pull};
use crate::leaf::direct::send;
use crate::table::Interest;
use crate::{MessageRef, Router, Subscriber, Subscription};

impl Router {
    /// Sends a heartbeat to the nats-server clusters with interest in it, from which routing withholds heartbeats. `payload`
    /// must not report JetStream.
    pub fn send_heartbeat_to_nats_servers(
        &self,
        system: &AccountName,
        subject: &[u8],
        payload: impl FnOnce() -> Vec<u8>,
    ) {
        let links = self.interested_clusters(system, subject, |cluster, _| !cluster.is_levee);
        if !links.is_empty() {
            let message = MessageRef { subject, payload: &payload(), ..MessageRef::default() };
            links.iter().for_each(|link| send(link, system, message, std::iter::empty()));
        }
    }

    /// Passes a pull request on to the nearest cluster that has announced its consumer. False if there is none.
    pub fn pass_pull_on(&self, account: &AccountName, pull: MessageRef<'_>) -> bool {
        let links = self.interested_clusters(account, pull.subject, |_, one| is_pull(&one.filter));
        let nearest = links.iter().min_by_key(|link| link.cluster().map(ClusterEnd::distance));
        nearest.inspect(|link| send(link, account, pull, [SERVICE_QUEUE].into_iter())).is_some()
    }

    /// Sends an API request with a domain to that cluster, if `stream` takes writes there. It goes there even if a site link
    /// would take it, and has no response.
    pub fn notify_writable_stream(&self, account: &AccountName, stream: &str, request: MessageRef<'_>) {
        let serves_api = |_: &ClusterEnd, one: &Subscription| *one.queue == *SERVICE_QUEUE;
        for link in self.interested_clusters(account, request.subject, serves_api) {
            if link.cluster().is_some_and(|cluster| self.has_writable_stream(&cluster.name, account, stream))
            {
                send(&link, account, request, [SERVICE_QUEUE].into_iter());
            }
        }
    }

    /// Whether another Levee cluster has such a stream. Standbys and fenced streams announce no acks.
    fn has_writable_stream(&self, cluster: &str, account: &AccountName, stream: &str) -> bool {
        let ack = [ACK_PREFIX, stream.as_bytes(), b".consumer"].concat();
        let takes_acks = |end: &ClusterEnd, one: &Subscription| {
            end.name == cluster && *one.queue == *SERVICE_QUEUE && one.filter.starts_with(ACK_PREFIX)
        };
        !self.interested_clusters(account, &ack, takes_acks).is_empty()
    }

    fn interested_clusters(
        &self,
        account: &AccountName,
        subject: &[u8],
        is_meant: impl Fn(&ClusterEnd, &Subscription) -> bool,
    ) -> Vec<Arc<Subscriber>> {
        let mut links = BTreeMap::new();
        self.account(account).for_each_match(subject, |interest| {
            if let Interest::Local(one) = interest
                && one.owner.cluster().is_some_and(|cluster| is_meant(cluster, one))
            {
                links.insert(one.owner.cid, Arc::clone(&one.owner));
            }
        });
        links.into_values().collect()
    }
}
