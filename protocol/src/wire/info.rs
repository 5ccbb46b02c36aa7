//! The documents of INFO and CONNECT: how server and client introduce themselves.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The INFO document. Field order and what is left out when empty are nats-server's.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
pub struct ServerInfo {
    /// The server's public nkey; a new one at each start.
    pub server_id: String,
    /// The configured name, or the id.
    pub server_name: String,
    /// The nats-server version whose features clients may expect; clients compare it.
    pub version: String,
    /// Always 1.
    pub proto: u32,
    /// Commit of the build.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub git_commit: String,
    /// Some clients expect a Go version here; never empty.
    pub go: String,
    /// Listen host as configured.
    pub host: String,
    /// Listen port.
    pub port: u16,
    /// Whether header blocks are understood.
    pub headers: bool,
    /// Whether CONNECT has to carry credentials.
    #[serde(skip_serializing_if = "is_false")]
    pub auth_required: bool,
    /// Whether the client has to start TLS now.
    #[serde(skip_serializing_if = "is_false")]
    pub tls_required: bool,
    /// Whether the client has to show a certificate.
    #[serde(skip_serializing_if = "is_false")]
    pub tls_verify: bool,
    /// Whether the client may start TLS.
    #[serde(skip_serializing_if = "is_false")]
    pub tls_available: bool,
    /// Bytes of header and body that this client may publish at once.
    pub max_payload: u64,
    /// Whether this server has JetStream.
    #[serde(skip_serializing_if = "is_false")]
    pub jetstream: bool,
    /// Advertised address, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ip: String,
    /// The number of the connection.
    #[serde(skip_serializing_if = "is_zero")]
    pub client_id: u64,
    /// The client's address as seen from here.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_ip: String,
    /// The nonce to sign for nkey or JWT authentication.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
    /// The cluster's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Whether that name was generated.
    #[serde(skip_serializing_if = "is_false")]
    pub cluster_dynamic: bool,
    /// The JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// Client listeners of the whole cluster, as `host:port`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub connect_urls: Vec<String>,
    /// WebSocket listeners of the whole cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ws_connect_urls: Vec<String>,
    /// Lame duck: this server is about to stop; go elsewhere.
    #[serde(rename = "ldm", skip_serializing_if = "is_false")]
    pub lame_duck_mode: bool,
    /// Marks the INFO that follows the first PONG.
    #[serde(skip_serializing_if = "is_false")]
    pub connect_info: bool,
    /// The account the client ended up in; with `connect_info`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote_account: String,
    /// Whether that is the system account; with `connect_info`.
    #[serde(rename = "acc_is_sys", skip_serializing_if = "is_false")]
    pub account_is_system: bool,
    /// The JetStream API level.
    #[serde(rename = "api_lvl", skip_serializing_if = "is_zero")]
    pub api_level: u64,
    /// Public key that auth callouts encrypt to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub xkey: String,
    /// Our own version: the one field that nats-server does not have. Clients ignore it, people and tools see
    /// what they are really connected to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub levee: String,
}

/// The options in a client's CONNECT. Unknown fields are ignored. An empty text means that the client did not
/// set it.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub struct ConnectOptions {
    /// Confirm each op with `+OK`.
    pub verbose: bool,
    /// Check publish subjects, and complain.
    pub pedantic: bool,
    /// The client's opinion; nothing depends on it.
    pub tls_required: bool,
    /// Token authentication.
    pub auth_token: String,
    /// User name, or a token.
    pub user: String,
    /// Password.
    pub pass: String,
    /// The user's public nkey.
    pub nkey: String,
    /// Signature of the nonce.
    #[serde(rename = "sig")]
    pub signature: String,
    /// The user's JWT.
    pub jwt: String,
    /// The application's name for the connection.
    pub name: String,
    /// The client library's language.
    pub lang: String,
    /// The client library's version.
    pub version: String,
    /// 1 if INFO may be sent again; 0 otherwise. Others are refused.
    pub protocol: i64,
    /// Deliver the client's own messages to its own subscriptions.
    pub echo: bool,
    /// The client understands header blocks.
    pub headers: bool,
    /// Send a 503 for requests without subscribers; needs headers.
    pub no_responders: bool,
    /// Legacy; any use is refused.
    pub account: String,
    /// Legacy; any use is refused.
    pub new_account: bool,
    /// A trusted proxy's signature.
    #[serde(rename = "proxy_sig")]
    pub proxy_signature: String,
}

/// A malformed CONNECT document. The connection is closed without an error message, as in nats-server, unless
/// the document [is too deep](Self::is_too_deep).
#[derive(Debug, thiserror::Error)]
#[error("CONNECT with malformed JSON: {0}")]
pub struct MalformedConnect(#[from] serde_json::Error);

impl MalformedConnect {
    /// Whether the document has more than 127 levels of nesting. It may be valid JSON that nats-server accepts.
    #[must_use]
    pub fn is_too_deep(&self) -> bool {
        // serde_json exposes this cause only as text.
        self.0.to_string().starts_with("recursion limit exceeded")
    }
}

impl ConnectOptions {
    /// These options updated with a CONNECT document, parsed as nats-server does: absent or `null` fields are
    /// unchanged, names are in any case, the last of two with one name counts, and text that is not UTF-8 is
    /// repaired.
    pub fn updated(&self, json: &[u8]) -> Result<Self, MalformedConnect> {
        let said: Option<Map<String, Value>> = serde_json::from_str(&String::from_utf8_lossy(json))?;
        let mut fields = serde_json::to_value(self)?;
        for (name, value) in said.unwrap_or_default().into_iter().filter(|(_, value)| !value.is_null()) {
            fields[name.to_ascii_lowercase()] = value;
        }
        Ok(serde_json::from_value(fields)?)
    }

    /// The exact `-ERR` text to close with, if the options are invalid regardless of credentials.
    #[must_use]
    pub fn refusal(&self) -> Option<&'static str> {
        if !matches!(self.protocol, 0 | 1) {
            return Some("invalid client protocol");
        }
        if !self.account.is_empty() || self.new_account {
            return Some("Authorization Violation");
        }
        if self.no_responders && !self.headers {
            return Some("no responders requires headers support");
        }
        None
    }
}

/// The options in effect before CONNECT.
impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            verbose: true,
            pedantic: true,
            tls_required: false,
            auth_token: String::new(),
            user: String::new(),
            pass: String::new(),
            nkey: String::new(),
            signature: String::new(),
            jwt: String::new(),
            name: String::new(),
            lang: String::new(),
            version: String::new(),
            protocol: 0,
            echo: true,
            headers: false,
            no_responders: false,
            account: String::new(),
            new_account: false,
            proxy_signature: String::new(),
        }
    }
}

/// Leaves the secrets out: options end up in logs.
impl fmt::Debug for ConnectOptions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ConnectOptions")
            .field("user", &self.user)
            .field("nkey", &self.nkey)
            .field("name", &self.name)
            .field("lang", &self.lang)
            .field("version", &self.version)
            .field("protocol", &self.protocol)
            .field("verbose", &self.verbose)
            .field("pedantic", &self.pedantic)
            .field("echo", &self.echo)
            .field("headers", &self.headers)
            .field("no_responders", &self.no_responders)
            .finish_non_exhaustive()
    }
}

fn is_false(flag: &bool) -> bool {
    !flag
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &[u8]) -> Result<ConnectOptions, MalformedConnect> {
        ConnectOptions::default().updated(json)
    }

    #[test]
    fn excessive_nesting_is_distinguished_from_bad_syntax() {
        let nested =
            |levels: usize| format!("{{\"x\":{}{}}}", "[".repeat(levels - 1), "]".repeat(levels - 1));

        assert!(parse(nested(127).as_bytes()).is_ok());
        assert!(parse(nested(128).as_bytes()).unwrap_err().is_too_deep());
        assert!(!parse(b"{nope").unwrap_err().is_too_deep());
    }

    #[test]
    fn info_has_the_fields_and_the_order_of_nats_server() {
        let info = ServerInfo {
            server_id: "NAW6".into(),
            server_name: "n1".into(),
            version: "2.15.1".into(),
            proto: 1,
            git_commit: "b2fd3ef".into(),
            go: "go1.27.2".into(),
            host: "127.0.0.1".into(),
            port: 24301,
            headers: true,
            auth_required: true,
            max_payload: 1_048_576,
            jetstream: true,
            client_id: 25,
            client_ip: "127.0.0.1".into(),
            cluster: "C1".into(),
            connect_urls: vec!["127.0.0.1:24301".into(), "127.0.0.1:24302".into()],
            api_level: 5,
            xkey: "XC7F".into(),
            ..ServerInfo::default()
        };

        assert_eq!(
            serde_json::to_string(&info).unwrap(),
            concat!(
                r#"{"server_id":"NAW6","server_name":"n1","version":"2.15.1","proto":1,"git_commit":"b2fd3ef","#,
                r#""go":"go1.27.2","host":"127.0.0.1","port":24301,"headers":true,"auth_required":true,"#,
                r#""max_payload":1048576,"jetstream":true,"client_id":25,"client_ip":"127.0.0.1","cluster":"C1","#,
                r#""connect_urls":["127.0.0.1:24301","127.0.0.1:24302"],"api_lvl":5,"xkey":"XC7F"}"#,
            )
        );
    }

    #[test]
    fn fields_marked_always_are_there_when_empty() {
        assert_eq!(
            serde_json::to_string(&ServerInfo::default()).unwrap(),
            r#"{"server_id":"","server_name":"","version":"","proto":0,"go":"","host":"","port":0,"headers":false,"max_payload":0}"#
        );
    }

    #[test]
    fn an_empty_connect_is_verbose_pedantic_and_echoing() {
        let options = parse(b"{}").unwrap();

        assert_eq!(options, ConnectOptions::default());
        assert!(options.verbose && options.pedantic && options.echo);
        assert!(!options.headers && !options.no_responders);
    }

    #[test]
    fn null_is_the_same_as_absent() {
        let options = parse(br#"{"verbose":null,"echo":null,"user":null,"protocol":null,"headers":null}"#);

        assert_eq!(options.unwrap(), ConnectOptions::default());
    }

    #[test]
    fn another_connect_changes_only_what_it_names() {
        let first = parse(br#"{"verbose":true,"headers":true,"user":"ann","pass":"pw"}"#).unwrap();

        let second = first.updated(br#"{"verbose":false,"user":null}"#).unwrap();

        assert_eq!(second, ConnectOptions { verbose: false, ..first });
    }

    #[test]
    fn connect_takes_what_clients_send_and_ignores_what_it_does_not_know() {
        let options = parse(
            br#"{"verbose":false,"pedantic":false,"user":"a","pass":"b","sig":"s","lang":"go","version":"1.40.0",
                "protocol":1,"echo":false,"headers":true,"no_responders":true,"from_the_future":[1]}"#,
        )
        .unwrap();

        assert!(!options.verbose && !options.pedantic && !options.echo && options.headers);
        assert_eq!((&*options.user, &*options.pass, &*options.signature), ("a", "b", "s"));
        assert_eq!(options.protocol, 1);
        assert_eq!(options.refusal(), None);
    }

    #[test]
    fn names_of_fields_have_no_case_and_the_last_one_counts() {
        let options = parse(br#"{"Verbose":true,"verbose":true,"VERBOSE":true,"User":"ann"}"#);
        assert_eq!(options.unwrap().user, "ann");

        assert!(!parse(br#"{"verbose":true,"verbose":false}"#).unwrap().verbose);
        assert_eq!(parse(b"null").unwrap(), ConnectOptions::default());
        assert_eq!(parse(b"{\"name\":\"\xFF\"}").unwrap().name, "\u{FFFD}");
    }

    #[test]
    fn connect_is_refused_with_the_texts_of_the_protocol() {
        let refusal = |json: &str| parse(json.as_bytes()).unwrap().refusal();

        assert_eq!(refusal(r#"{"protocol":2}"#), Some("invalid client protocol"));
        assert_eq!(refusal(r#"{"protocol":-1}"#), Some("invalid client protocol"));
        assert_eq!(refusal(r#"{"no_responders":true}"#), Some("no responders requires headers support"));
        assert_eq!(refusal(r#"{"account":"A"}"#), Some("Authorization Violation"));
    }

    #[test]
    fn malformed_connect_documents_are_errors() {
        for json in ["", "{", "[]", "nope", "{} x", r#"{"verbose":"yes"}"#, r#"{"user":7}"#] {
            assert!(parse(json.as_bytes()).is_err(), "{json}");
        }
    }

    #[test]
    fn secrets_stay_out_of_logs() {
        let options = ConnectOptions {
            pass: "hunter2".into(),
            auth_token: "hunter2".into(),
            jwt: "hunter2".into(),
            signature: "hunter2".into(),
            ..ConnectOptions::default()
        };

        assert!(!format!("{options:?}").contains("hunter2"));
    }
}
