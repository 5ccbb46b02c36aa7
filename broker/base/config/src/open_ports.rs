//! Which ports admit clients without credentials.

use std::net::IpAddr;

use crate::frontends::PortLogin;
use crate::tls::Tls;
use crate::{Authorization, Config, Listen};

impl Config {
    /// Whether the client port admits no client without a certificate. The clients of every other port then need a secret or a
    /// certificate, unless that port has a `no_auth_user` of its own.
    #[must_use]
    pub fn requires_certificates(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.verify_and_map || (tls.verify && !self.allow_non_tls))
    }

    /// A warning for each port that other machines can use without credentials. The monitoring port has none, and is not among them.
    #[must_use]
    pub fn open_ports(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut check = |listen: &Listen, is_open: bool, who: &str| {
            if is_open && !is_loopback(&listen.host) {
                warnings.push(format!("{who} can connect to {listen} without credentials"));
            }
        };
        let as_clients = PortLogin::default();
        check(&self.listen, self.is_open(None, as_clients), "clients");
        if let Some(port) = &self.websocket {
            let (authorization, no_auth_user) = (Some(&port.authorization), port.no_auth_user.as_deref());
            let login = PortLogin { authorization, no_auth_user };
            check(&port.listen, self.is_open(port.tls.as_ref(), login), "WebSocket clients");
        }
        for port in self.frontend_ports() {
            check(port.listen, self.is_open(port.tls, port.login), &format!("clients of {}", port.path()));
        }
        let leaves = &self.leafnodes;
        if let Some(listen) = &leaves.listen {
            check(
                listen,
                leaves.users.is_empty() && self.is_open(leaves.tls.as_ref(), as_clients),
                "leaf nodes",
            );
        }
        if let Some(port) = &self.cluster_gateway {
            check(&port.listen, port.tls.is_none() && port.authorization.is_none(), "other clusters");
        }
        if let Some(cluster) = &self.cluster
            && cluster.tls.is_none()
            && cluster.authorization.is_none()
            && !is_loopback(&cluster.listen.host)
        {
            warnings.push(format!(
                "any host that reaches {} can join the cluster: set cluster.tls",
                cluster.listen
            ));
        }
        warnings
    }

    fn is_open(&self, tls: Option<&Tls>, login: PortLogin<'_>) -> bool {
        if tls.is_some_and(|tls| tls.verify) {
            return false;
        }
        if login.no_auth_user.is_some_and(|guest| !guest.is_empty()) {
            return true;
        }
        let has_own_users = login.authorization.is_some_and(|own| *own != Authorization::Open);
        if has_own_users || self.requires_certificates() {
            return false;
        }
        if let Some(operator) = &self.operator {
            return operator.default_sentinel.is_some();
        }
        let has_guest = self.no_auth_user.is_some() || self.lets_strangers_in();
        !self.has_credentials() || (has_guest && login.no_auth_user.is_none())
    }
}

/// Whether only this machine can reach a host.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
