//! The claims of a user. The event gateway stores them as they are serialized here.

use std::net::IpAddr;

use ipnet::IpNet;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};

use crate::jwt::{Claims, KeyKind, Token, timestamp};

/// The claims of a user.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct UserClaims {
    /// Its permissions and limits.
    #[serde(flatten)]
    pub restrictions: Restrictions,
    /// Its account, if a signing key issued it.
    pub issuer_account: String,
    /// Labels, usually `key:value`.
    pub tags: Vec<String>,
}

impl Claims for UserClaims {
    const TYPE: &'static str = "user";
    const ISSUER: KeyKind = KeyKind::Account;
    const SUBJECT: KeyKind = KeyKind::User;
}

impl Token<UserClaims> {
    /// The key of the account that the user claims to belong to.
    #[must_use]
    pub fn account(&self) -> &str {
        if self.claims.issuer_account.is_empty() { &self.issuer } else { &self.claims.issuer_account }
    }
}

/// The permissions and limits of a user, or of the template of a scoped signing key. A negative limit is none.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Restrictions {
    /// The subjects that it may use.
    #[serde(flatten)]
    pub permissions: PermissionClaims,
    /// Subscriptions of one connection. If absent, a user has zero and a template no limit.
    pub subs: Option<i64>,
    /// Bytes of one message, with the same defaults.
    pub payload: Option<i64>,
    /// The networks from which it may connect; all if empty.
    #[serde(deserialize_with = "list_or_commas")]
    pub src: Vec<String>,
    /// The times of day at which it may be connected; all if empty.
    pub times: Vec<TimeRange>,
    /// The time zone of `times`; UTC if empty.
    pub times_location: String,
    /// Whether the token alone authenticates, without a signature.
    pub bearer_token: bool,
    /// The ways in which it may connect; all if empty.
    pub allowed_connection_types: Vec<String>,
    /// Whether it must connect through a trusted proxy.
    pub proxy_required: bool,
}

/// Publish, subscribe and response permissions. The default is "not set".
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct PermissionClaims {
    /// For publishes.
    #[serde(rename = "pub")]
    pub publish: Rules,
    /// For subscriptions.
    #[serde(rename = "sub")]
    pub subscribe: Rules,
    /// For responses to received requests.
    #[serde(rename = "resp")]
    pub responses: Option<ResponseRule>,
}

/// Allowed and denied subjects.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Rules {
    /// The only subjects allowed; all if empty.
    pub allow: Vec<String>,
    /// Denied subjects.
    pub deny: Vec<String>,
}

/// The responses allowed to one request. Zero selects the default.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ResponseRule {
    /// Their number.
    pub max: i64,
    /// The time for them, in nanoseconds.
    pub ttl: i64,
}

/// A daily window, which may span midnight.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct TimeRange {
    /// `HH:MM:SS`
    pub start: String,
    /// `HH:MM:SS`
    pub end: String,
}

impl Restrictions {
    /// Whether nothing is set, as a scoped signing key requires of its users.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let set = |limit: Option<i64>| limit.filter(|limit| *limit != 0);
        Self { subs: set(self.subs), payload: set(self.payload), ..self.clone() } == Self::default()
    }

    /// Whether a client may connect from this address. An invalid network contains no address.
    #[must_use]
    pub fn allows_address(&self, address: Option<IpAddr>) -> bool {
        let contains = |network: &String| {
            let network = network.trim().parse::<IpNet>().ok();
            network.zip(address).is_some_and(|(network, address)| network.contains(&address.to_canonical()))
        };
        self.src.is_empty() || self.src.iter().any(contains)
    }

    /// The end of the time window that contains `now`; `None` if there are no windows. Fails outside of them.
    pub fn window_end(&self, now: Timestamp) -> Result<Option<Timestamp>, String> {
        if self.times.is_empty() {
            return Ok(None);
        }
        let end = self.latest_end(now).map_err(|error| format!("invalid times: {error}"))?;
        end.map(Some).ok_or_else(|| "the user may not connect at this time of day".to_owned())
    }

    fn latest_end(&self, now: Timestamp) -> Result<Option<Timestamp>, jiff::Error> {
        let zone =
            if self.times_location.is_empty() { TimeZone::UTC } else { TimeZone::get(&self.times_location)? };
        let local = zone.to_datetime(jiff::Timestamp::from_nanosecond(now.0.into())?);
        let mut latest = None;
        for range in &self.times {
            let (start, end, time): (Time, Time, _) =
                (range.start.parse()?, range.end.parse()?, local.time());
            let is_within =
                if start <= end { start <= time && time < end } else { start <= time || time < end };
            if is_within {
                let day = if time < end { local.date() } else { local.date().tomorrow()? };
                latest = latest.max(Some(timestamp(zone.to_timestamp(day.to_datetime(end))?.as_second())));
            }
        }
        Ok(latest)
    }
}

/// Older tools write the networks as one string.
fn list_or_commas<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Either::deserialize(from)? {
        Either::List(list) => list,
        Either::Text(text) => text.split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect(),
    })
}
