//! The state that the gateway's parts share.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use levee_config::Config;
use levee_events::sink::AddressPolicy;
use levee_frontend::listener::AcceptGate;
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks::Stop;

use crate::access::Access;
use crate::block::{AwsCredentials, GatewayBlock};
use crate::catalog::Catalog;
use crate::filters::FilterThreads;
use crate::ingest::rules::BusRules;
use crate::read::Tails;
use crate::shares::Shares;
use crate::trigger::Triggers;

pub(crate) struct Gateway {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) jetstream: Arc<JetStream>,
    pub(crate) gate: AcceptGate,
    /// Refuses new connections and requests. It follows the gate, so that load balancers have time to notice.
    pub(crate) refusing: Stop,
    /// Ends connections and open streams.
    pub(crate) closing: Stop,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) shares: Shares,
    pub(crate) filters: FilterThreads,
    pub(crate) tails: Tails,
    pub(crate) triggers: Triggers,
    pub(crate) schedule_problems: crate::schedule::Problems,
    settings: ArcSwap<Settings>,
}

levee_runtime::thread_safe! {
    Gateway: sessions, jetstream, gate, refusing, closing, catalog, shares, filters, tails, triggers,
    schedule_problems, settings
}

/// What a reload replaces.
pub(crate) struct Settings {
    config: Config,
    pub(crate) options: GatewayBlock,
    pub(crate) access: Access,
    pub(crate) sinks: Arc<AddressPolicy>,
    /// Ends the open streams that were authorized by users or permissions which have changed since.
    pub(crate) revoked: Stop,
}

impl Gateway {
    pub(crate) fn new(
        config: &Config,
        own_addresses: Vec<SocketAddr>,
        gate: AcceptGate,
        sessions: Arc<Sessions>,
        jetstream: Arc<JetStream>,
    ) -> Arc<Self> {
        let settings = Settings::new(config, own_addresses, &sessions, Stop::new());
        let catalog = Arc::new(Catalog::new(sessions.limits().max_payload));
        BusRules::install(&jetstream, &catalog);
        let shares = Shares::new(config, &settings.options, &sessions);
        Arc::new(Self {
            sessions,
            jetstream,
            gate,
            refusing: Stop::new(),
            closing: Stop::new(),
            catalog,
            shares,
            filters: FilterThreads::default(),
            tails: Tails::default(),
            triggers: Triggers::default(),
            schedule_problems: crate::schedule::Problems::default(),
            settings: ArcSwap::from_pointee(settings),
        })
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        self.settings.load_full()
    }

    pub(crate) fn reload(&self, config: &Config) {
        let before = self.settings();
        let old = &before.config;
        // In operator mode, each open stream watches its own user.
        let keeps_users = config.operator.is_some()
            || (&old.authorization, &old.accounts, &old.no_auth_user, &old.auth_callout)
                == (&config.authorization, &config.accounts, &config.no_auth_user, &config.auth_callout);
        let revoked = if keeps_users { before.revoked.clone() } else { Stop::new() };
        self.settings.store(Arc::new(Settings::new(
            config,
            before.sinks.listeners.clone(),
            &self.sessions,
            revoked,
        )));
        self.shares.configure(config, &self.settings().options, &self.sessions);
        if !keeps_users {
            before.revoked.stop();
        }
    }
}

impl Settings {
    fn new(config: &Config, listeners: Vec<SocketAddr>, sessions: &Arc<Sessions>, revoked: Stop) -> Self {
        let options = config
            .frontend::<GatewayBlock>()
            .cloned()
            .expect("the node has checked that the gateway is configured");
        Self {
            access: Access::new(config, &options, sessions),
            sinks: Arc::new(AddressPolicy { allowed: options.allow_sinks.clone(), listeners }),
            config: config.clone(),
            options,
            revoked,
        }
    }

    /// The AWS credentials of this name, if the operator allows them to the account.
    pub(crate) fn aws_credentials(&self, account: &AccountName, name: &str) -> Option<&AwsCredentials> {
        self.options.aws_credentials.iter().find(|source| source.name == name && source.allows(account))
    }
}
