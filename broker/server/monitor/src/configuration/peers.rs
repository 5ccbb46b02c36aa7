//! Compares this server's configuration with those of its connected peers: the shared settings, and their certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_cluster::{PeerView, RouteTls};
use levee_config::{Config, LEVEE_VERSION};
use levee_protocol::ids::{AccountName, NodeId};
use levee_reports::problemz::{Affected, Problem, kinds};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;

use super::differences::Differences;
use crate::Monitor;

const INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a restart with lame duck mode.
const GRACE_PERIOD_DEFAULT: Duration = Duration::from_secs(300);

struct ConfigurationRpc;

impl Rpc for ConfigurationRpc {
    const CALL: Call = Call::Configuration;
    type Request = ();
    type Response = Proto<Summary>;
}

#[derive(Clone, PartialEq, prost::Message)]
struct Summary {
    /// See [`Config::shared_settings`].
    #[prost(btree_map = "string, uint32", tag = "1")]
    settings: BTreeMap<String, u32>,
    /// The certificates that the server's next route would present.
    #[prost(bytes = "vec", repeated, tag = "2")]
    chain: Vec<Vec<u8>>,
    /// The accounts in its files. Empty in operator mode, where the servers exchange the accounts themselves.
    #[prost(string, repeated, tag = "3")]
    accounts: Vec<String>,
}

struct Comparison {
    monitor: Arc<Monitor>,
    tls: Option<Arc<RouteTls>>,
    own: Arc<Mutex<Summary>>,
    /// The configuration that `own` describes.
    summarized: Option<Arc<Config>>,
    peers: BTreeMap<NodeId, (PeerView, Summary)>,
    differences: Differences,
}

impl Monitor {
    /// Responds to the peers' comparisons from now on. The future makes this server's own, until it is dropped.
    pub fn compare_configurations(
        self: Arc<Self>,
        tls: Option<Arc<RouteTls>>,
    ) -> impl Future<Output = ()> + Send {
        let own = Arc::new(Mutex::new(Summary::default()));
        let served = Arc::clone(&own);
        self.peers.on_call(ConfigurationRpc, move |_, ()| ready(Proto(served.lock().clone())));
        let (peers, differences) = (BTreeMap::new(), Differences::default());
        Comparison { monitor: self, tls, own, summarized: None, peers, differences }.run()
    }
}

impl Comparison {
    async fn run(mut self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let config = Arc::clone(&self.monitor.active_config.load().config);
            self.summarize(&config).await;
            self.request_summaries().await;
            let problems = self.problems(&config);
            self.monitor.configuration.0.lock().of_peers = problems;
        }
    }

    async fn summarize(&mut self, config: &Arc<Config>) {
        self.own.lock().chain = self.tls.as_deref().map(RouteTls::own_chain).unwrap_or_default();
        if self.summarized.as_ref().is_some_and(|known| Arc::ptr_eq(known, config)) {
            return;
        }
        let current = Arc::clone(config);
        // There may be thousands of users.
        let Ok(settings) = tasks::offload(move || current.shared_settings()).await else { return };
        self.own.lock().settings =
            settings.into_iter().map(|(name, value)| (name, u32::from(value))).collect();
        let accounts = config.accounts.iter().filter(|_| config.operator.is_none());
        self.own.lock().accounts = accounts.map(|account| account.name.to_string()).collect();
        self.summarized = Some(Arc::clone(config));
    }

    /// A connected peer that does not respond keeps its last summary, so that a problem does not flap.
    async fn request_summaries(&mut self) {
        let peers = Arc::clone(&self.monitor.peers);
        let connected = peers.peers();
        let responses =
            join_all(connected.iter().map(|peer| peers.call(peer.node, ConfigurationRpc, (), TIMEOUT))).await;
        let mut before = std::mem::take(&mut self.peers);
        for (peer, response) in connected.into_iter().zip(responses) {
            let last = before.remove(&peer.node).map(|(_, summary)| summary);
            if let Some(summary) = response.ok().map(|Proto(summary)| summary).or(last) {
                self.peers.insert(peer.node, (peer, summary));
            }
        }
    }

    fn problems(&mut self, config: &Config) -> Vec<Problem> {
        let name = &self.monitor.name;
        let comparable = self.peers.values().filter(|(peer, _)| peer.version == LEVEE_VERSION);
        let theirs: Vec<_> =
            comparable.map(|(peer, summary)| (peer.name.as_str(), &summary.settings)).collect();
        let grace_period = config.levee.settings_grace_period.unwrap_or(GRACE_PERIOD_DEFAULT);
        let difference =
            self.differences.update(&self.own.lock().settings, &theirs, grace_period, clock::monotonic());
        let refusals = self.peers.values().filter_map(|(peer, summary)| {
            let reason = self.tls.as_ref()?.would_refuse(peer, &summary.chain)?;
            let cause =
                format!("at the next connection, {name} will refuse its certificate for routes: {reason}");
            Some(kinds::CERTIFICATE_UNUSABLE.of(Affected::server(&peer.name), cause))
        });
        refusals
            .chain(difference.map(|cause| kinds::SETTINGS_DIFFER.of(Affected::server(name), cause)))
            .chain(self.lacking_accounts(config))
            .collect()
    }

    /// The accounts that only peers have. They get no grace period, because this server refuses their clients meanwhile.
    fn lacking_accounts(&self, config: &Config) -> Vec<Problem> {
        let own: BTreeSet<&str> = config.accounts.iter().map(|account| account.name.as_str()).collect();
        let mut lacking = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (peer, summary) in self.peers.values() {
            for account in summary.accounts.iter().filter(|account| !own.contains(account.as_str())) {
                lacking.entry(account).or_default().insert(&peer.name);
            }
        }
        // An account with streams has a worse problem, which JetStream lists.
        lacking.retain(|account, _| !self.has_streams(account));
        let problems = lacking.into_iter().map(|(account, peers)| {
            let peers = Vec::from_iter(peers).join(", ");
            let cause = format!(
                "account {account} is configured on {peers}, but not here; give all servers the same accounts, and reload"
            );
            let affected = Affected { account: Some(account.to_owned()), ..Affected::server(&self.monitor.name) };
            kinds::SETTINGS_DIFFER.of(affected, cause)
        });
        problems.collect()
    }

    fn has_streams(&self, account: &str) -> bool {
        self.monitor.jetstream.as_ref().zip(AccountName::parse(account).ok()).is_some_and(
            |(jetstream, account)| {
                jetstream.nodes.meta().read(|meta| meta.streams(&account).next().is_some())
            },
        )
    }
}
