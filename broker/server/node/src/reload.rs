//! Configuration reload, which takes effect completely or not at all.

use std::sync::Arc;

use levee_auth::keyring::Renewal;
use levee_cluster::Credentials;
use levee_config::account::Accounts;
use levee_config::{ActiveConfig, Config, ConfigError};
use levee_frontend::settings;
use levee_jetstream::health;
use levee_monitor::configuration::ConfigurationProblems;
use levee_monitor::system::ReloadRequest;

use super::{Node, routes};

/// A validated configuration that the running node can apply.
pub struct Reload<'a> {
    node: &'a Node,
    config: Config,
    renewals: Vec<Renewal>,
}

impl Node {
    /// Checks whether this configuration can be applied. The error names changed settings that are not
    /// reloadable, accounts that would lose their streams, or certificates that can't be used.
    pub fn reload(&self, config: Config) -> Result<Reload<'_>, ConfigError> {
        self.active_config.load().config.may_become(&config)?;
        if let Some(jetstream) = &self.jetstream {
            jetstream.check_fsync_policy(&config.levee.fsync).map_err(ConfigError::Invalid)?;
            let old = Arc::clone(&self.active_config.load().config);
            let accounts =
                jetstream.nodes.meta().read(|meta| health::check_accounts(meta, Some(&*old), &config));
            accounts.map_err(ConfigError::Invalid)?;
        }
        let renewals = self.certificates.prepare(&config)?;
        Ok(Reload { node: self, config, renewals })
    }

    /// Where the program reports the problems of its configuration files.
    #[must_use]
    pub fn configuration_problems(&self) -> Arc<ConfigurationProblems> {
        Arc::clone(&self.configuration_problems)
    }

    /// A warning for each account that has streams, and that the active configuration lacks.
    #[must_use]
    pub fn missing_accounts(&self) -> Vec<String> {
        let problems = self.jetstream.iter().flat_map(|jetstream| health::missing_accounts(jetstream));
        problems.map(|problem| problem.cause).collect()
    }

    /// Waits until the system account requests a reload, which the caller is to perform. Cancel safe.
    pub async fn reload_requested(&self) -> ReloadRequest {
        self.system.reload_requested().await
    }
}

impl Reload<'_> {
    /// The configuration as it will be applied.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Applies the configuration and disconnects clients that are no longer authorized.
    pub fn apply(mut self) {
        let _guard = self.node.account_updates.as_ref().map(|updates| updates.begin_reload(&mut self.config));
        let (node, config) = (self.node, Arc::new(self.config));
        let active = ActiveConfig { config: Arc::clone(&config), since: node.sessions.now() };
        let before = Arc::clone(&node.active_config.swap(Arc::new(active)).config);
        for change in before.changes(&config) {
            tracing::info!("Reloaded: {change}");
        }
        for renewal in self.renewals {
            renewal.apply();
        }
        let cluster_tls = config.cluster.as_ref().and_then(|cluster| cluster.tls.as_deref());
        if let Some((tls, settings)) = node.route_tls.as_ref().zip(cluster_tls) {
            tls.reload(settings);
        }
        node.sessions.router().set_sharing(&config, &node.sessions.info().server_name);
        if let Some(jetstream) = &node.jetstream {
            // Before the accounts, whose change compares the usage with the limits.
            if let Some(limits) = &config.jetstream {
                jetstream.host.quota().change_bounds(limits.max_storage, Some(limits.max_memory_bytes()));
            }
            jetstream.host.change_accounts(Accounts::of(&config));
            jetstream.server.change_limits(&config);
            jetstream.server.set_strictness(&config);
            jetstream.server.set_fsync_policy(&config);
            jetstream.host.memory.configure(&config);
            jetstream.nodes.set_tags(&config.server_tags);
            if let Some(links) = &config.levee.links {
                jetstream.server.links().reload(links);
                // Sessions cache whether a subject names a remote site.
                jetstream.server.router().invalidate_routes();
            }
            jetstream.balancer.configure(&config);
            jetstream.scrubber.configure(&config);
            jetstream.finalizer.configure(&config);
            jetstream.server.set_snapshot_rate(config.levee.catch_up_snapshot_rate);
        }
        node.frontends.reload(&config);
        if let Some(cluster) = config.cluster.as_ref().filter(|_| before.cluster != config.cluster) {
            node.peers.set_credentials(Credentials::new(cluster.authorization.as_ref(), &cluster.routes));
            node.peers.set_routes(routes(&config));
        }
        let urls = |config: &Config| {
            (
                settings::client_urls(config, &node.addresses),
                settings::websocket_urls(config, &node.addresses),
            )
        };
        let advertised = urls(&config);
        // A node in lame duck mode is not advertised.
        if advertised != urls(&before) && !node.sessions.is_lame_duck() {
            node.peers.change_urls(advertised.0, advertised.1);
        }
        let digest = config.file.as_ref().map_or("", |file| file.digest.as_str());
        tracing::info!("Reloaded server configuration ({digest})");
    }
}

#[cfg(test)]
mod tests {
    use levee_config::Listen;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_applies_reloadable_settings_and_rejects_the_rest() {
        let listen = Listen { host: "127.0.0.1".to_owned(), port: 0 };
        let config = Config { listen, ..Config::default() };
        let node =
            Node::start_with_protocols(config.clone(), crate::Protocols::default(), None).await.unwrap();

        let renamed = Config { server_name: Some("other".to_owned()), max_payload: 9, ..config.clone() };
        assert!(node.reload(renamed).is_err());
        assert_eq!(node.sessions.info().max_payload, 1 << 20);
        node.reload(Config { max_payload: 10, ..config }).unwrap().apply();

        assert_eq!(
            (node.sessions.info().max_payload, node.active_config.load().config.max_payload),
            (10, 10)
        );
        node.stop().await;
    }
}
