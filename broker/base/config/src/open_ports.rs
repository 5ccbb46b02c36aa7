//! Which ports admit clients without credentials, and the refusal of a port that would undo the protection of the client port
//! (broker/design/security.md).

use std::net::IpAddr;

use crate::frontends::PortLogin;
use crate::plain_passwords::LEAVES;
use crate::tls::Tls;
use crate::{Authorization, Config, ConfigError, Listen, Login};

impl Config {
    /// Whether the client port admits no client without a certificate. The clients of every other port then need a secret or a
    /// certificate, unless that port has a `no_auth_user` of its own.
    #[must_use]
    pub fn requires_certificates(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.verify_and_map || (tls.verify && !self.allow_non_tls))
    }

    /// Refuses each port that would undo the protection of the client port, unless it is listed in `levee.unencrypted_ports`.
    pub(crate) fn check_ports(&self) -> Result<(), ConfigError> {
        let mut refusals = Vec::new();
        // A guest changes nothing, because these ports give access to all accounts.
        if self.has_credentials() || self.operator.is_some() || self.requires_certificates() {
            for (key, listen) in
                self.open_server_ports().filter(|(key, _)| !self.is_unencrypted_on_purpose(key))
            {
                refusals.push(format!(
                    "{key} ({listen}) needs no credentials, so any host that reaches it can read and change the data of all \
                     accounts: add `authorization` or `tls` to its block. To leave it open on purpose, {}",
                    self.mark_advice(key)
                ));
            }
        }
        refusals.extend(self.plain_password_refusals());
        if refusals.is_empty() { Ok(()) } else { Err(ConfigError::Invalid(refusals.join("\n"))) }
    }

    pub(crate) fn is_unencrypted_on_purpose(&self, key: &str) -> bool {
        self.levee.unencrypted_ports.iter().any(|listed| listed == key)
    }

    /// The line that marks this port too. It repeats the marked ports, because it replaces their list.
    pub(crate) fn mark_advice(&self, key: &str) -> String {
        let keys: Vec<&str> = self.levee.unencrypted_ports.iter().map(String::as_str).chain([key]).collect();
        format!("write: levee {{ unencrypted_ports: [{}] }}", keys.join(", "))
    }

    /// The cluster port and the cluster gateway, with their keys, if other machines can use them without credentials.
    fn open_server_ports(&self) -> impl Iterator<Item = (&'static str, &Listen)> {
        let is_open = |has_tls: bool, login: Option<&Login>| {
            !has_tls && login.is_none_or(|login| login.password.is_empty())
        };
        let cluster =
            self.cluster.iter().filter(move |port| is_open(port.tls.is_some(), port.authorization.as_ref()));
        let gateway = self
            .cluster_gateway
            .iter()
            .filter(move |port| is_open(port.tls.is_some(), port.authorization.as_ref()));
        let ports = cluster
            .map(|port| ("cluster", &port.listen))
            .chain(gateway.map(|port| ("gateway", &port.listen)));
        ports.filter(|(_, listen)| !is_loopback(&listen.host))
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
        warnings.extend(self.open_server_ports().map(|(key, listen)| {
            format!(
                "any host that reaches {listen} can join the cluster: set {key}.tls or {key}.authorization"
            )
        }));
        warnings
    }

    /// The ports, with their places in the file, that refuse clients without credentials only because the client port
    /// [requires certificates](Self::requires_certificates).
    #[must_use]
    pub fn ports_closed_by_certificates(&self) -> Vec<(String, &Listen)> {
        let closed = self.login_ports().into_iter().filter(|port| {
            (port.key != LEAVES || self.leafnodes.users.is_empty())
                && !self.is_open(port.tls, port.login)
                && self.is_open_if(false, port.tls, port.login)
        });
        closed.map(|port| (port.key, port.listen)).collect()
    }

    /// Whether a browser on this machine would get the rights of a client without credentials, if only the file named
    /// `levee.console`.
    #[must_use]
    pub fn withholds_local_console(&self) -> bool {
        (self.http.is_some() || self.https.is_some())
            && !self.levee.names_console
            && self.operator.is_none()
            && self.auth_callout.is_none()
            && self.is_open(None, PortLogin::default())
    }

    fn is_open(&self, tls: Option<&Tls>, login: PortLogin<'_>) -> bool {
        self.is_open_if(self.requires_certificates(), tls, login)
    }

    fn is_open_if(&self, requires_certificates: bool, tls: Option<&Tls>, login: PortLogin<'_>) -> bool {
        if tls.is_some_and(|tls| tls.verify) {
            return false;
        }
        if login.no_auth_user.is_some_and(|guest| !guest.is_empty()) {
            return true;
        }
        let has_own_users = login.authorization.is_some_and(|own| *own != Authorization::Open);
        if has_own_users || requires_certificates {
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
