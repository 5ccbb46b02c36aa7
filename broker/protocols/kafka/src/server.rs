//! What the Kafka connections of a server share, and those of one account.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use levee_config::memory::Memory;
use levee_jetstream::JetStream;
use levee_protocol::api::replicas;
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::Settings;
use crate::api::fetch::cache::BatchCache;
use crate::broker_states::BrokerStates;
use crate::brokers::{Addresses, Brokers};
use crate::connection::UnreadBytes;
use crate::groups::Groups;
use crate::monitoring::{LastFailure, Metrics};
use crate::topics::{KnownIds, KnownPositions};

/// For an account's large request frames on this server.
const FRAME_BUDGET_BYTES: usize = 64 << 20;
/// For its decompressed records that are not acknowledged yet.
const RECORD_BUDGET_BYTES: usize = 256 << 20;
/// For the partitions in its fetch sessions.
const SESSION_BUDGET_PARTITIONS: usize = 200_000;

pub(crate) struct Server {
    pub(crate) jetstream: Arc<JetStream>,
    pub(crate) settings: Arc<ArcSwap<Settings>>,
    pub(crate) brokers: Brokers,
    pub(crate) broker_states: BrokerStates,
    pub(crate) positions: KnownPositions,
    pub(crate) batches: BatchCache,
    accounts: Mutex<BTreeMap<AccountName, Arc<Account>>>,
}

pub(crate) struct Account {
    pub(crate) name: AccountName,
    pub(crate) frame_budget: Arc<Semaphore>,
    pub(crate) record_budget: Arc<Semaphore>,
    pub(crate) unread: Arc<UnreadBytes>,
    pub(crate) session_budget: Arc<Semaphore>,
    pub(crate) topic_ids: KnownIds,
    pub(crate) groups: Groups,
    pub(crate) metrics: Metrics,
    /// Why its groups have no coordinator, or cannot commit.
    pub(crate) failure: LastFailure,
}

impl Server {
    pub(crate) fn new(
        jetstream: Arc<JetStream>,
        settings: Arc<ArcSwap<Settings>>,
        addresses: Addresses,
    ) -> Arc<Self> {
        let brokers = Brokers::new(&jetstream, addresses);
        Arc::new(Self {
            jetstream,
            settings,
            brokers,
            broker_states: BrokerStates::default(),
            positions: KnownPositions::default(),
            batches: BatchCache::new(Memory::of_process().encoded_messages()),
            accounts: Mutex::default(),
        })
    }

    pub(crate) fn account(&self, name: &AccountName) -> Arc<Account> {
        let new = || Account {
            name: name.clone(),
            frame_budget: Arc::new(Semaphore::new(FRAME_BUDGET_BYTES)),
            record_budget: Arc::new(Semaphore::new(RECORD_BUDGET_BYTES)),
            unread: Arc::default(),
            session_budget: Arc::new(Semaphore::new(SESSION_BUDGET_PARTITIONS)),
            topic_ids: KnownIds::default(),
            groups: Groups::default(),
            metrics: Metrics::new(name),
            failure: LastFailure::default(),
        };
        Arc::clone(self.accounts.lock().entry(name.clone()).or_insert_with(|| Arc::new(new())))
    }

    /// The accounts that have had a client or a coordinator here.
    pub(crate) fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.lock().values().cloned().collect()
    }

    pub(crate) fn cluster_id(&self) -> String {
        let cluster = Some(&self.jetstream.nodes.identity().cluster).filter(|name| !name.is_empty());
        self.settings.load().cluster_id.as_ref().or(cluster).map_or("levee", String::as_str).to_owned()
    }

    pub(crate) fn default_replicas(&self) -> i64 {
        let of_cluster = || replicas::default_count(self.jetstream.nodes.cluster_size()).into();
        self.settings.load().default_replicas.unwrap_or_else(of_cluster)
    }

    /// The site for which this one only stands by. A stream that a client created here unasked would keep its namesake there
    /// from getting a standby.
    pub(crate) fn stands_by_for(&self, account: &AccountName) -> Option<String> {
        self.jetstream.nodes.meta().read(|meta| {
            let (_, rule) = meta.protect_rules().find(|(owner, _)| owner == account)?;
            meta.streams(account).all(|stream| stream.config.subjects.is_empty()).then(|| rule.from.clone())
        })
    }
}
