//! The JSON options of a request. They select servers, and map to the query parameters of a report. Unknown options
//! are ignored, as in nats-server.

use levee_reports::system::Server;
use serde_json::{Map, Value};

use crate::http::{Parameters, Report};

/// The type of an option.
#[derive(Clone, Copy)]
enum Kind {
    Flag,
    Integer,
    Text,
    /// Names without white space.
    Names,
    /// A flag that asks for the detailed form of a list.
    Detail,
    /// A connection state, by its number.
    State,
}

/// Each option of a report: its name in JSON, its query parameter, and its type. Later rows override earlier ones.
fn table(report: Report) -> &'static [(&'static str, &'static str, Kind)] {
    use Kind::{Detail, Flag, Integer, Names, State, Text};
    match report {
        Report::Accountz => &[("account", "acc", Text)],
        Report::Accstatz => &[("accounts", "acc", Names), ("include_unused", "unused", Flag)],
        Report::Connz => &[
            ("sort", "sort", Text),
            ("auth", "auth", Flag),
            ("subscriptions", "subs", Flag),
            ("subscriptions_detail", "subs", Detail),
            ("offset", "offset", Integer),
            ("limit", "limit", Integer),
            ("cid", "cid", Integer),
            ("mqtt_client", "mqtt_client", Text),
            ("state", "state", State),
            ("user", "user", Text),
            ("acc", "acc", Text),
            ("filter_subject", "filter_subject", Text),
        ],
        Report::Gatewayz => &[
            ("name", "gw_name", Text),
            ("accounts", "accs", Flag),
            ("account_name", "acc_name", Text),
            ("subscriptions", "subs", Flag),
            ("subscriptions_detail", "subs", Detail),
        ],
        Report::Healthz => &[
            ("js-enabled", "js-enabled", Flag),
            ("js-enabled-only", "js-enabled-only", Flag),
            ("js-server-only", "js-server-only", Flag),
            ("js-meta-only", "js-meta-only", Flag),
            ("leaf-remotes-connected", "leaf-remotes-connected", Flag),
            ("account", "account", Text),
            ("stream", "stream", Text),
            ("consumer", "consumer", Text),
            ("details", "details", Flag),
            ("problemz", "problemz", Flag),
        ],
        Report::Ipqueuesz => &[("all", "all", Flag), ("filter", "queues", Text)],
        Report::Jsz => &[
            ("account", "acc", Text),
            ("accounts", "accounts", Flag),
            ("streams", "streams", Flag),
            ("consumer", "consumers", Flag),
            ("config", "config", Flag),
            ("leader_only", "leader-only", Flag),
            ("stream_leader_only", "stream-leader-only", Flag),
            ("raft", "raft", Flag),
            ("protocols", "protocols", Flag),
            ("missing_accounts", "missing-accounts", Flag),
            ("offset", "offset", Integer),
            ("limit", "limit", Integer),
        ],
        Report::Leafz => &[("subscriptions", "subs", Flag), ("account", "acc", Text)],
        Report::Raftz => &[("account", "acc", Text), ("group", "group", Text)],
        Report::Routez => &[("subscriptions", "subs", Flag), ("subscriptions_detail", "subs", Detail)],
        Report::Subsz => &[
            ("subscriptions", "subs", Flag),
            ("account", "acc", Text),
            ("test", "test", Text),
            ("offset", "offset", Integer),
            ("limit", "limit", Integer),
        ],
        Report::Problemz | Report::Statsz | Report::Varz => &[],
    }
}

/// Options that are refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidOptions {
    #[error("the request is not a JSON object: {0}")]
    NotAnObject(#[from] serde_json::Error),
    #[error("the option \"{option}\" must be {expected}")]
    Value { option: String, expected: &'static str },
}

/// A request's options.
#[derive(Debug, Default)]
pub(super) struct Options(Map<String, Value>);

impl Options {
    /// Parses a JSON object. An empty body and `null` have no options.
    pub(super) fn parse(body: &[u8]) -> Result<Self, InvalidOptions> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        Ok(Self(serde_json::from_slice::<Option<Map<String, Value>>>(body)?.unwrap_or_default()))
    }

    /// Whether the server filter selects this server, which has these tags.
    pub(super) fn selects(&self, server: &Server, tags: &[String]) -> Result<bool, InvalidOptions> {
        let is_exact = self.flag("exact_match")?;
        let mut selected = true;
        for (option, own, is_exact) in [
            ("server_name", &server.name, is_exact),
            ("host", &server.host, is_exact),
            ("cluster", &server.cluster, is_exact),
            ("domain", &server.domain, true),
        ] {
            let wanted = self.text(option)?;
            selected &= wanted.is_empty() || if is_exact { own == wanted } else { own.contains(wanted) };
        }
        let has_tag = |wanted: &&str| tags.contains(&wanted.trim().to_lowercase());
        Ok(self.texts("tags")?.iter().all(has_tag) && selected)
    }

    /// The options of a report, as its query parameters.
    pub(super) fn parameters(&self, report: Report) -> Result<Parameters, InvalidOptions> {
        let mut parameters = Parameters::default();
        for &(option, parameter, kind) in table(report) {
            let value = match kind {
                Kind::Flag => self.flag(option)?.then(|| "true".to_owned()),
                Kind::Detail => self.flag(option)?.then(|| "detail".to_owned()),
                Kind::Integer => self.integer(option)?.map(|number| number.to_string()),
                Kind::Text => Some(self.text(option)?.to_owned()),
                Kind::Names => Some(self.texts(option)?.join(" ")),
                Kind::State => match self.integer(option)? {
                    None | Some(0) => Some("open".to_owned()),
                    Some(1) => Some("closed".to_owned()),
                    Some(2) => Some("all".to_owned()),
                    Some(_) => return Err(invalid(option, "0 (open), 1 (closed) or 2 (all)")),
                },
            };
            parameters.set(parameter, &value.unwrap_or_default());
        }
        Ok(parameters)
    }

    /// The connection that a request acts on.
    pub(super) fn cid(&self) -> Result<u64, InvalidOptions> {
        self.get("cid").and_then(Value::as_u64).ok_or_else(|| invalid("cid", "a connection id"))
    }

    /// False if absent.
    pub(super) fn flag(&self, name: &str) -> Result<bool, InvalidOptions> {
        self.get(name).map_or(Some(false), Value::as_bool).ok_or_else(|| invalid(name, "true or false"))
    }

    fn integer(&self, name: &str) -> Result<Option<i64>, InvalidOptions> {
        self.get(name).map(|value| value.as_i64().ok_or_else(|| invalid(name, "an integer"))).transpose()
    }

    fn text(&self, name: &str) -> Result<&str, InvalidOptions> {
        self.get(name).map_or(Some(""), Value::as_str).ok_or_else(|| invalid(name, "a string"))
    }

    fn texts(&self, name: &str) -> Result<Vec<&str>, InvalidOptions> {
        let Some(value) = self.get(name) else { return Ok(Vec::new()) };
        let texts = value.as_array().and_then(|items| items.iter().map(Value::as_str).collect());
        texts.ok_or_else(|| invalid(name, "a list of strings"))
    }

    fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }
}

fn invalid(option: &str, expected: &'static str) -> InvalidOptions {
    InvalidOptions::Value { option: option.to_owned(), expected }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_filter_selects_by_parts_of_names_unless_it_is_exact() {
        let server = json!({ "name": "east-1", "host": "10.0.0.1", "cluster": "east", "domain": "hub" });
        let server = levee_reports::decode(server).unwrap();
        let selects = |body: &str| Options::parse(body.as_bytes())?.selects(&server, &["az:1".to_owned()]);

        for body in ["", "null", r#"{"server_name":"st-","tags":["AZ:1"],"domain":"hub","host":null}"#] {
            assert!(selects(body).unwrap(), "{body}");
        }
        for body in
            [r#"{"cluster":"ea","exact_match":true}"#, r#"{"domain":"hu"}"#, r#"{"tags":["az:1","x"]}"#]
        {
            assert!(!selects(body).unwrap(), "{body}");
        }
        assert_eq!(
            selects(r#"{"tags":"x"}"#).unwrap_err().to_string(),
            "the option \"tags\" must be a list of strings"
        );
    }
}
