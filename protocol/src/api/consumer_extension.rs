//! Levee's consumer extensions, which NATS does not have. They are off by default and enabled in the
//! consumer's metadata, so that any client can use them.
//!
//! A key that begins with `levee.` and is not in the table of `options.rs` is refused: a typo must not lose messages.

use crate::api::consumer_config::{AckPolicy, ConsumerConfig};
use crate::api::duration_text::parse_duration;
use crate::api::error::ApiError;
use crate::api::options::{KEEP_KEY, PREFIX, Scope, Values};
use crate::api::stream_config::StreamConfig;
use crate::subject::{self, Filter};
use crate::time::Nanos;

pub(super) const DEAD_LETTER: &str = "levee.dead_letter";
pub(super) const DISCONNECT_GRACE: &str = "levee.disconnect_grace";
pub(super) const FAIR: &str = "levee.fair";
pub(super) const KEY: &str = "levee.key";
pub(super) const MAX_DELIVER: &str = "levee.max_deliver";
pub(super) const NAK_DELAYS: &str = "levee.nak_delays";
pub(super) const NAK_DELAY_FREES_SLOT: &str = "levee.nak_delay_frees_slot";
pub(super) const NAK_USES_BACKOFF: &str = "levee.nak_uses_backoff";
pub(super) const PRIORITY: &str = "levee.priority";
/// As the value of [`FAIR`] or [`PRIORITY`], it overrides the stream's default.
const NONE: &str = "none";

/// The highest token position that a key may use.
const TOKEN_MAX: usize = 255;
/// The most delays in a list.
const NAK_DELAYS_MAX: usize = 64;
/// The most filters of [`PRIORITY`].
const LEVELS_MAX: usize = 16;

/// The extensions that a consumer uses.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Extensions {
    /// The subject for messages whose last delivery failed.
    pub dead_letter: Option<String>,
    /// The source of the key that groups messages.
    pub key: Option<KeySource>,
    /// The source of the key by which messages take turns.
    pub fair: Option<KeySource>,
    /// Messages that match an earlier filter go first, and all others last.
    pub priority: Vec<Filter>,
    /// Whether a message does not count against `max_ack_pending` while the delay of its nak lasts.
    pub nak_delay_frees_slot: bool,
}

impl Extensions {
    /// Whether they include `levee.fair` or `levee.priority`.
    #[must_use]
    pub fn takes_turns(&self) -> bool {
        self.fair.is_some() || !self.priority.is_empty()
    }
}

/// Where the key of a message is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeySource {
    /// In its subject: the token with this number, counted from 1.
    Token(usize),
    /// In the first header of this name.
    Header(String),
}

impl ConsumerConfig {
    /// Parses the extensions from the metadata.
    pub fn extensions(&self) -> Result<Extensions, ApiError> {
        let mut extensions = Extensions::default();
        for (key, value) in self.metadata.iter().filter(|(key, _)| key.starts_with(PREFIX)) {
            match key.as_str() {
                DEAD_LETTER if subject::is_valid_literal(value.as_bytes()) => {
                    extensions.dead_letter = Some(value.clone());
                }
                DEAD_LETTER => return refuse(key, value, "it has to be a subject without wildcards"),
                DISCONNECT_GRACE if self.disconnect_grace().is_some() => {}
                DISCONNECT_GRACE => {
                    return refuse(key, value, "it has to be a duration that is not negative, such as 10s");
                }
                FAIR | PRIORITY if value == NONE => {}
                FAIR => match KeySource::parse(value) {
                    Some(source) => extensions.fair = Some(source),
                    None => {
                        return refuse(key, value, "it has to be token:N, N from 1, header:Name, or none");
                    }
                },
                PRIORITY => match parse_levels(value) {
                    Some(levels) => extensions.priority = levels,
                    None => {
                        let why = format!(
                            "it has to be 1 to {LEVELS_MAX} subject filters, such as jobs.*.urgent,jobs.*.high, or none"
                        );
                        return refuse(key, value, &why);
                    }
                },
                KEY => match KeySource::parse(value) {
                    Some(source) => extensions.key = Some(source),
                    None => return refuse(key, value, "it has to be token:N, N from 1, or header:Name"),
                },
                MAX_DELIVER if self.delivery_limit().is_some() => {}
                MAX_DELIVER => return refuse(key, value, "it has to be a number from 1, or -1 for no limit"),
                NAK_DELAYS if self.nak_delays().is_some() => {}
                NAK_DELAYS => {
                    let why = format!(
                        "it has to be 1 to {NAK_DELAYS_MAX} durations that are not negative, such as 1s,30s,5m"
                    );
                    return refuse(key, value, &why);
                }
                NAK_DELAY_FREES_SLOT => match value.as_str() {
                    "true" => extensions.nak_delay_frees_slot = true,
                    "false" => {}
                    _ => return refuse(key, value, "it has to be true or false"),
                },
                KEEP_KEY | NAK_USES_BACKOFF if Values::FLAG.accepts(value) => {}
                KEEP_KEY | NAK_USES_BACKOFF => return refuse(key, value, "it has to be true or false"),
                _ => {
                    let advice = match Scope::Consumer.closest(&key[PREFIX.len()..]) {
                        Some(meant) => format!("did you mean {PREFIX}{meant}?"),
                        None => format!("other keys must not begin with {PREFIX}"),
                    };
                    return refuse(key, value, &format!("there is no such option; {advice}"));
                }
            }
        }
        Ok(extensions)
    }

    /// Whether a nak without a delay waits for the attempt's `backoff`.
    #[must_use]
    pub fn nak_uses_backoff(&self) -> bool {
        self.metadata.get(NAK_USES_BACKOFF).is_some_and(|value| value == "true")
    }

    /// How long after its worker's connection has closed a message is redelivered.
    #[must_use]
    pub fn disconnect_grace(&self) -> Option<Nanos> {
        parse_duration(self.metadata.get(DISCONNECT_GRACE)?).filter(|grace| *grace >= Nanos::ZERO)
    }

    /// How long a nak without a delay waits, by attempt.
    #[must_use]
    pub fn nak_delays(&self) -> Option<Vec<Nanos>> {
        let items = self.metadata.get(NAK_DELAYS)?.splitn(NAK_DELAYS_MAX, ',');
        items.map(|item| parse_duration(item.trim()).filter(|delay| *delay >= Nanos::ZERO)).collect()
    }

    /// The option that overrides the field `max_deliver`.
    pub(super) fn delivery_limit(&self) -> Option<i64> {
        let limit: i32 = self.metadata.get(MAX_DELIVER)?.parse().ok()?;
        (limit > 0 || limit == -1).then_some(i64::from(limit))
    }

    /// Validates the extensions against the rest of the configuration and the stream's.
    pub(super) fn check_extensions(&self, stream: &StreamConfig) -> Result<(), ApiError> {
        let extensions = self.extensions()?;
        let reordering = [(FAIR, extensions.fair.is_some()), (PRIORITY, !extensions.priority.is_empty())];
        let used = [
            (DEAD_LETTER, extensions.dead_letter.is_some()),
            (KEY, extensions.key.is_some()),
            (NAK_DELAY_FREES_SLOT, extensions.nak_delay_frees_slot),
            (MAX_DELIVER, self.delivery_limit().is_some()),
            (NAK_DELAYS, self.nak_delays().is_some()),
            (NAK_USES_BACKOFF, self.nak_uses_backoff()),
            (DISCONNECT_GRACE, self.disconnect_grace().is_some()),
        ];
        if let Some((key, _)) = used.iter().chain(&reordering).find(|(_, used)| *used)
            && self.ack_policy != AckPolicy::Explicit
        {
            return refuse(key, &self.metadata[*key], "the consumer's ack policy has to be explicit");
        }
        if let Some((key, _)) = reordering.iter().find(|(_, used)| *used) {
            if extensions.key.is_some() {
                let why = "it cannot be combined with levee.key, whose keys already take turns and keep their order";
                return refuse(key, &self.metadata[*key], why);
            }
            if self.direct || self.sourcing {
                return refuse(key, &self.metadata[*key], "a mirror or source needs the stream's order");
            }
        }
        if self.nak_uses_backoff() && self.backoff.is_empty() {
            return refuse(NAK_USES_BACKOFF, "true", "the consumer has to have a backoff");
        }
        if let Some(value) = self.metadata.get(DISCONNECT_GRACE).filter(|_| self.is_push()) {
            return refuse(DISCONNECT_GRACE, value, "only a pull consumer knows which worker has a message");
        }
        if let Some(subject) = &extensions.dead_letter
            && self.takes(stream, subject)
        {
            let why =
                "the consumer would get its own dead letters: use a subject of another stream, or filters";
            return refuse(DEAD_LETTER, subject, why);
        }
        Ok(())
    }

    /// Whether a message that is published to this subject comes to this consumer.
    pub(super) fn takes(&self, stream: &StreamConfig, literal: &str) -> bool {
        let matches = |filter: &str| subject::matches(filter.as_bytes(), literal.as_bytes());
        let is_captured = stream.subjects.iter().any(|captured| matches(captured));
        is_captured && (self.filters().next().is_none() || self.filters().any(matches))
    }
}

impl KeySource {
    fn parse(text: &str) -> Option<Self> {
        if let Some(number) = text.strip_prefix("token:") {
            let number = number.parse().ok().filter(|number| (1..=TOKEN_MAX).contains(number))?;
            return Some(Self::Token(number));
        }
        let name = text.strip_prefix("header:")?;
        let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
        is_name.then(|| Self::Header(name.to_owned()))
    }
}

fn parse_levels(text: &str) -> Option<Vec<Filter>> {
    let levels = text.split(',').take(LEVELS_MAX + 1).map(|filter| Filter::parse(filter.trim()).ok());
    levels.collect::<Option<Vec<_>>>().filter(|levels| levels.len() <= LEVELS_MAX)
}

fn refuse<T>(key: &str, value: &str, why: &str) -> Result<T, ApiError> {
    Err(ApiError::consumer_extension_invalid(format_args!("metadata {key} is {value:?}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(metadata: &[(&str, &str)]) -> ConsumerConfig {
        ConsumerConfig {
            ack_policy: AckPolicy::Explicit,
            metadata: metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ..ConsumerConfig::default()
        }
    }

    #[test]
    fn extensions_are_read_from_the_metadata() {
        let all = config(&[
            ("levee.dead_letter", "dead.orders"),
            ("levee.key", "token:2"),
            ("levee.nak_delay_frees_slot", "true"),
            ("mine", "kept"),
        ]);

        let extensions = all.extensions().unwrap();

        assert_eq!(extensions.dead_letter.as_deref(), Some("dead.orders"));
        assert_eq!(extensions.key, Some(KeySource::Token(2)));
        assert!(extensions.nak_delay_frees_slot);
        let header = config(&[("levee.key", "header:Order-Id"), ("levee.nak_delay_frees_slot", "false")]);
        let extensions = header.extensions().unwrap();
        assert_eq!(extensions.key, Some(KeySource::Header("Order-Id".into())));
        assert!(!extensions.nak_delay_frees_slot);
        assert_eq!(config(&[("mine", "kept")]).extensions(), Ok(Extensions::default()));
    }

    #[test]
    fn invalid_options_are_rejected_with_a_hint() {
        for (key, value, hint) in [
            ("levee.dead_leter", "dead", "no such option; did you mean levee.dead_letter?"),
            ("levee.dead_letter", "", "without wildcards"),
            ("levee.dead_letter", "dead.*", "without wildcards"),
            ("levee.key", "token:0", "token:N"),
            ("levee.key", "token:x", "token:N"),
            ("levee.key", "header:", "header:Name"),
            ("levee.key", "header:a b", "header:Name"),
            ("levee.key", "subject", "token:N"),
            ("levee.fair", "2", "token:N"),
            ("levee.priority", "a,,b", "subject filters"),
            ("levee.priority", "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q", "1 to 16"),
            ("levee.nak_delay_frees_slot", "yes", "true or false"),
        ] {
            let error = config(&[(key, value)]).extensions().unwrap_err();

            assert_eq!((error.code, error.err_code), (400, 60001));
            assert!(error.description.contains(hint), "{error}");
            assert!(error.description.contains(key), "{error}");
        }
    }

    #[test]
    fn extensions_need_explicit_acks() {
        let stream = StreamConfig::default();
        for (key, value) in [
            ("levee.dead_letter", "d"),
            ("levee.key", "token:1"),
            ("levee.nak_delay_frees_slot", "true"),
            ("levee.fair", "token:1"),
            ("levee.priority", "a"),
        ] {
            let mut config = config(&[(key, value)]);
            assert_eq!(config.check_extensions(&stream), Ok(()));
            for policy in [AckPolicy::None, AckPolicy::All, AckPolicy::FlowControl] {
                config.ack_policy = policy;
                assert!(config.check_extensions(&stream).is_err(), "{key} {policy:?}");
            }
        }
    }

    #[test]
    fn a_consumer_does_not_get_its_own_dead_letters() {
        let stream = StreamConfig { subjects: vec!["orders.>".into()], ..StreamConfig::default() };
        let mut config = config(&[("levee.dead_letter", "orders.dead")]);
        assert!(config.check_extensions(&stream).is_err());

        config.filter_subject = "orders.*".into();
        assert!(config.check_extensions(&stream).is_err());

        config.filter_subject = "orders.new.*".into();
        assert_eq!(config.check_extensions(&stream), Ok(()));
    }
}
