//! Which ports take in plain text a password that another port protects with TLS. No port inherits the client port's TLS, but
//! most inherit its users.

use std::collections::BTreeSet;

use crate::frontends::PortLogin;
use crate::levee::ConsoleMode;
use crate::tls::Tls;
use crate::{Authorization, Config, ConnectionTypes, Listen, Login, is_loopback};

/// A port on which clients log in.
struct Port<'a> {
    /// Its place in the file.
    key: String,
    listen: &'a Listen,
    tls: Option<&'a Tls>,
    admits: fn(ConnectionTypes) -> bool,
    login: PortLogin<'a>,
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
    /// A warning that names those ports, unless they are on loopback or in `levee.unencrypted_ports`.
    #[must_use]
    pub fn unencrypted_passwords(&self) -> Option<String> {
        let ports = self.login_ports();
        let is_protected = |passwords: BTreeSet<Password<'_>>| {
            // With `verify_and_map`, a port takes no passwords.
            let mut encrypted = ports.iter().filter(|port| port.tls.is_some_and(|tls| !tls.verify_and_map));
            encrypted.any(|port| !self.passwords(port).is_disjoint(&passwords))
        };
        let exposed: Vec<String> = ports
            .iter()
            .filter(|port| port.tls.is_none() || (port.key == CLIENTS && self.allow_non_tls))
            .filter(|port| {
                !is_loopback(&port.listen.host) && !self.levee.unencrypted_ports.contains(&port.key)
            })
            .filter(|port| is_protected(self.passwords(port)))
            .map(|port| format!("{} ({})", port.key, port.listen))
            .collect();
        (!exposed.is_empty()).then(|| {
            format!(
                "{}: passwords that TLS protects elsewhere are accepted in plain text",
                exposed.join(", ")
            )
        })
    }

    fn login_ports(&self) -> Vec<Port<'_>> {
        let port = |key: &str, listen, tls| Port {
            key: key.to_owned(),
            listen,
            tls,
            admits: |types| types.standard,
            login: PortLogin::default(),
        };
        let mut ports = vec![port(CLIENTS, &self.listen, self.tls.as_ref())];
        if let Some(listen) = self.http.as_ref().filter(|_| self.levee.console != ConsoleMode::Off) {
            ports.push(port("http", listen, None));
        }
        if let Some(own) = &self.websocket {
            let (authorization, no_auth_user) = (Some(&own.authorization), own.no_auth_user.as_deref());
            ports.push(Port {
                admits: ConnectionTypes::has_websocket,
                login: PortLogin { authorization, no_auth_user },
                ..port(WEBSOCKET, &own.listen, own.tls.as_ref())
            });
        }
        if let Some(listen) = &self.leafnodes.listen {
            ports.push(Port {
                admits: |types| types.leafnode,
                ..port(LEAVES, listen, self.leafnodes.tls.as_ref())
            });
        }
        for own in self.frontend_ports() {
            ports.push(Port {
                admits: own.admits,
                login: own.login,
                ..port(&own.path(), own.listen, own.tls)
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
                let only_signs =
                    port.tls.is_none() && [CLIENTS, WEBSOCKET, LEAVES].contains(&port.key.as_str());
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
const WEBSOCKET: &str = "websocket";
const LEAVES: &str = "leafnodes";
