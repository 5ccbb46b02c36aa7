//! Which ports would take in plain text a password that the client port protects with TLS. No port inherits that TLS, but most
//! inherit the users.

use std::collections::BTreeSet;

use crate::frontends::PortLogin;
use crate::levee::ConsoleMode;
use crate::tls::Tls;
use crate::{Authorization, Config, ConnectionTypes, Listen, Login, is_loopback};

/// A port on which clients log in.
pub(crate) struct Port<'a> {
    /// Its place in the file.
    pub(crate) key: String,
    pub(crate) listen: &'a Listen,
    pub(crate) tls: Option<&'a Tls>,
    admits: fn(ConnectionTypes) -> bool,
    pub(crate) login: PortLogin<'a>,
}

impl<'a> Port<'a> {
    /// A port that has the users of the client port.
    fn new(key: &str, listen: &'a Listen, tls: Option<&'a Tls>) -> Self {
        Self { key: key.to_owned(), listen, tls, admits: |types| types.standard, login: PortLogin::default() }
    }
}

#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum Password<'a> {
    Configured {
        user: &'a str,
        secret: &'a str,
    },
    /// Those that an auth callout checks, and bearer JWTs.
    External,
}

impl Config {
    /// Why the console takes no logins, if the monitoring port would expose their passwords. That port does not stop the start,
    /// because probes and exporters need it.
    #[must_use]
    pub fn console_login_refusal(&self) -> Option<String> {
        let listen = self.http.as_ref().filter(|_| self.levee.console != ConsoleMode::Off)?;
        self.exposes_passwords(&Port::new(MONITORING, listen, None)).then(|| {
            format!(
                "the console takes no logins, because the client port has TLS and the monitoring port has none: use `https`. If a \
                 proxy or the network encrypts that port, {}",
                self.mark_advice(MONITORING)
            )
        })
    }

    pub(crate) fn plain_password_refusals(&self) -> impl Iterator<Item = String> {
        let exposed = self.login_ports().into_iter().filter(|port| self.exposes_passwords(port));
        exposed.map(|Port { key, listen, .. }| {
            format!(
                "{key} ({listen}) would accept in plain text the passwords that TLS protects on the client port: add `tls` to its \
                 block. If a proxy or the network encrypts it, {}",
                self.mark_advice(&key)
            )
        })
    }

    fn exposes_passwords(&self, port: &Port<'_>) -> bool {
        let clients = Port::new(CLIENTS, &self.listen, self.tls.as_ref());
        clients.tls.is_some()
            && port.tls.is_none()
            && !is_loopback(&port.listen.host)
            && !self.is_unencrypted_on_purpose(&port.key)
            && !self.passwords(port).is_disjoint(&self.passwords(&clients))
    }

    /// Those besides the client port and the monitoring port.
    pub(crate) fn login_ports(&self) -> Vec<Port<'_>> {
        let mut ports = Vec::new();
        if let Some(own) = &self.websocket {
            let (authorization, no_auth_user) = (Some(&own.authorization), own.no_auth_user.as_deref());
            ports.push(Port {
                admits: ConnectionTypes::has_websocket,
                login: PortLogin { authorization, no_auth_user },
                ..Port::new(WEBSOCKET, &own.listen, own.tls.as_ref())
            });
        }
        if let Some(listen) = &self.leafnodes.listen {
            ports.push(Port {
                admits: |types| types.leafnode,
                ..Port::new(LEAVES, listen, self.leafnodes.tls.as_ref())
            });
        }
        for own in self.frontend_ports() {
            ports.push(Port {
                admits: own.admits,
                login: own.login,
                ..Port::new(&own.path(), own.listen, own.tls)
            });
        }
        ports
    }

    fn passwords<'a>(&'a self, port: &Port<'a>) -> BTreeSet<Password<'a>> {
        let token = |secret: &'a str| BTreeSet::from([Password::Configured { user: "", secret }]);
        let mut passwords = BTreeSet::new();
        let logins: Vec<&Login> = match port.login.authorization {
            Some(Authorization::Token(secret)) => return token(secret),
            Some(Authorization::User(login)) => vec![login],
            Some(Authorization::Users(logins)) => logins.iter().collect(),
            _ if port.key == LEAVES && !self.leafnodes.users.is_empty() => {
                self.leafnodes.users.iter().map(|(login, _)| login).collect()
            }
            _ => {
                if let Authorization::Token(secret) = &self.authorization {
                    passwords = token(secret);
                }
                // On the ports of NATS, a user with a JWT signs a nonce and sends no secret.
                let only_signs = port.tls.is_none() && [WEBSOCKET, LEAVES].contains(&port.key.as_str());
                if self.auth_callout.is_some() || (self.operator.is_some() && !only_signs) {
                    passwords.insert(Password::External);
                }
                self.logins().map(|(login, _)| login).collect()
            }
        };
        let guest = port.login.no_auth_user.or(self.no_auth_user.as_deref());
        for Login { user, password, connection_types, .. } in logins {
            if !password.is_empty() && (port.admits)(*connection_types) && guest != Some(user.as_str()) {
                passwords.insert(Password::Configured { user, secret: password });
            }
        }
        passwords
    }
}

const CLIENTS: &str = "listen";
const MONITORING: &str = "http";
const WEBSOCKET: &str = "websocket";
pub(crate) const LEAVES: &str = "leafnodes";
