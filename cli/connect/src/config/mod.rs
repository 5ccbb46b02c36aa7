//! Reads and validates the YAML file. Every error names its line. Each connector's own settings are next to its code.

mod secret;
mod tls;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use levee_events::delivery::parse_duration;
use levee_protocol::spelling::advice;
use levee_protocol::subject::is_valid_literal;
use levee_protocol::time::Timestamp;
use serde::Deserialize;
use serde_saphyr::Spanned;

pub(crate) use self::secret::Secret;
pub(crate) use self::tls::Tls;
use crate::mapping::{Format, Mapping};
use crate::template::Template;
use crate::{kafka, postgres, redis_stream};

const FILE_BYTES_MAX: u64 = 1 << 20;
const NAME_BYTES_MAX: usize = 64;
const DEFAULT_BUCKET: &str = "levee-connect";
const DEFAULT_LEASE: Duration = Duration::from_secs(10);

/// A validated file of connectors.
pub struct Config {
    /// The address of `/healthz` and `/metrics`. By default they are not served.
    pub http: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) connectors: Vec<Connector>,
}

/// What all connectors of a file share.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) bucket: String,
    pub(crate) replicas: Option<usize>,
    pub(crate) lease: Duration,
}

pub(crate) struct Connector {
    pub(crate) name: String,
    pub(crate) dead_letter: Option<String>,
    pub(crate) kind: Kind,
}

pub(crate) enum Kind {
    KafkaSource(Arc<kafka::source::Spec>, Mapping),
    KafkaSink(Box<kafka::sink::Spec>),
    PostgresOutbox(Box<postgres::outbox::Spec>, Mapping),
    PostgresNotify(Box<postgres::notify::Spec>, Mapping),
    RedisStream(Box<redis_stream::Spec>, Mapping),
}

impl Kind {
    /// Whether the file accepts in advance that the source deletes records before they are read.
    pub(crate) fn accepts_expiry(&self) -> bool {
        match self {
            Self::KafkaSource(spec, _) => spec.accepts_expiry(),
            Self::RedisStream(spec, _) => spec.skip_trimmed,
            Self::KafkaSink(_) | Self::PostgresOutbox(..) | Self::PostgresNotify(..) => false,
        }
    }
}

/// Where a source begins that has no position yet.
#[derive(Clone, Copy, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Start {
    #[default]
    Earliest,
    Latest,
}

impl Config {
    /// Reads the file, and the secrets and TLS files that it names. Connects to nothing.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Self::parse(&read_text(path)?).with_context(|| path.display().to_string())
    }

    /// The names of the connectors.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.connectors.iter().map(|connector| connector.name.as_str())
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        // A snippet of the file could show a password.
        let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
        let file: FileSpec = serde_saphyr::from_str_with_options(text, options).map_err(with_advice)?;
        let http = check_optional(file.http.as_ref(), |address| {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            port.map(|_| address.clone()).context("http must be a host and a port, such as 127.0.0.1:8223")
        })?;
        let bucket = check_optional(file.bucket.as_ref(), |name| check_name(name).map(|()| name.clone()))?;
        let replicas = check_optional(file.replicas.as_ref(), |replicas| {
            ensure!((1..=5).contains(replicas), "replicas must be from 1 to 5");
            Ok(*replicas)
        })?;
        let lease = duration(file.lease.as_ref(), Duration::from_secs(1), Duration::from_secs(3600))?;
        let settings = Settings {
            bucket: bucket.unwrap_or_else(|| DEFAULT_BUCKET.to_owned()),
            replicas,
            lease: lease.unwrap_or(DEFAULT_LEASE),
        };
        check(&file.connectors, |connectors| {
            ensure!(!connectors.is_empty(), "there are no connectors");
            Ok(())
        })?;
        let connectors = file.connectors.value.into_iter().map(|(name, spec)| {
            let line = spec.referenced.line();
            spec.value.validate(&name, line).with_context(|| format!("connector {name:?}"))
        });
        Ok(Self { http, settings, connectors: connectors.collect::<anyhow::Result<_>>()? })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileSpec {
    http: Option<Spanned<String>>,
    bucket: Option<Spanned<String>>,
    replicas: Option<Spanned<usize>>,
    lease: Option<Spanned<String>>,
    connectors: Spanned<BTreeMap<String, Spanned<ConnectorSpec>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConnectorSpec {
    kafka_source: Option<kafka::source::Spec>,
    kafka_sink: Option<kafka::sink::Spec>,
    postgres_outbox: Option<postgres::outbox::Spec>,
    postgres_notify: Option<postgres::notify::Spec>,
    redis_stream: Option<redis_stream::Spec>,
    subject: Option<Spanned<String>>,
    bus: Option<Spanned<String>>,
    cloudevents: Option<BTreeMap<String, Spanned<String>>>,
    dead_letter: Option<Spanned<String>>,
}

impl ConnectorSpec {
    fn validate(mut self, name: &str, line: u64) -> anyhow::Result<Connector> {
        check_name(name).with_context(|| format!("line {line}"))?;
        let dead_letter = check_optional(self.dead_letter.as_ref(), |subject| {
            ensure!(is_valid_literal(subject.as_bytes()), "{subject:?} is not a subject without wildcards");
            Ok(subject.clone())
        })?;
        let kinds = (
            self.kafka_source.take(),
            self.kafka_sink.take(),
            self.postgres_outbox.take(),
            self.postgres_notify.take(),
            self.redis_stream.take(),
        );
        let any_field = |_: &str| Ok(());
        let kind = match kinds {
            (Some(spec), None, None, None, None) => {
                spec.validate()?;
                Kind::KafkaSource(Arc::new(spec), self.mapping(name, line, kafka::source::check_field)?)
            }
            (None, Some(spec), None, None, None) => {
                spec.validate()?;
                let has_mapping = self.subject.is_some() || self.bus.is_some() || self.cloudevents.is_some();
                ensure!(!has_mapping, "line {line}: subject, bus and cloudevents are for sources");
                Kind::KafkaSink(Box::new(spec))
            }
            (None, None, Some(spec), None, None) => {
                spec.validate()?;
                Kind::PostgresOutbox(Box::new(spec), self.mapping(name, line, any_field)?)
            }
            (None, None, None, Some(spec), None) => {
                spec.validate()?;
                Kind::PostgresNotify(Box::new(spec), self.mapping(name, line, postgres::notify::check_field)?)
            }
            (None, None, None, None, Some(spec)) => {
                spec.validate()?;
                Kind::RedisStream(Box::new(spec), self.mapping(name, line, any_field)?)
            }
            _ => bail!(
                "line {line}: a connector has exactly one of kafka_source, kafka_sink, postgres_outbox, \
                 postgres_notify and redis_stream"
            ),
        };
        Ok(Connector { name: name.to_owned(), dead_letter, kind })
    }

    fn mapping(
        &self,
        name: &str,
        line: u64,
        check_field: fn(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Mapping> {
        let with_known_fields = |template: Template| {
            template.fields().try_for_each(check_field)?;
            anyhow::Ok(template)
        };
        let mut attributes = Vec::new();
        for (attribute, template) in self.cloudevents.iter().flatten() {
            let template = check(template, |text| {
                levee_events::event::check_name(attribute)?;
                ensure!(!text.is_empty(), "attribute {attribute} is empty");
                ensure!(
                    attribute != "time" || text.contains('{') || Timestamp::parse(text).is_ok(),
                    "{text:?} is not an RFC 3339 time; write a field in braces"
                );
                with_known_fields(Template::parse(text)?)
            })?;
            attributes.push((attribute.clone(), template));
        }
        let event_subject = |text: &str| anyhow::Ok(levee_events::template::Template::parse(text)?);
        let format = match (&self.subject, &self.bus) {
            (Some(subject), None) if self.cloudevents.is_none() => Format::Plain {
                subject: check(subject, |text| with_known_fields(Template::parse_subject(text)?))?,
            },
            (Some(subject), None) => {
                Format::Events { subject: check(subject, |text| event_subject(text))?, attributes }
            }
            (None, Some(bus)) => {
                check(bus, |bus| check_name(bus))?;
                Format::Events { subject: event_subject(&format!("bus.{}.{{type}}", bus.value))?, attributes }
            }
            _ => bail!("line {line}: a source has either a subject or a bus"),
        };
        Ok(Mapping { connector: name.to_owned(), format })
    }
}

/// Runs a check of a setting, and adds its line to the error.
pub(crate) fn check<T, U>(
    setting: &Spanned<T>,
    check: impl FnOnce(&T) -> anyhow::Result<U>,
) -> anyhow::Result<U> {
    check(&setting.value).with_context(|| format!("line {}", setting.referenced.line()))
}

pub(crate) fn check_optional<T, U>(
    setting: Option<&Spanned<T>>,
    check_value: impl FnOnce(&T) -> anyhow::Result<U>,
) -> anyhow::Result<Option<U>> {
    setting.map(|setting| check(setting, check_value)).transpose()
}

/// The parser's own error about an unknown field lists all known ones.
fn with_advice(error: serde_saphyr::Error) -> anyhow::Error {
    match error {
        serde_saphyr::Error::SerdeUnknownField { field, expected, location, .. } => {
            anyhow!("line {}: unknown field {field:?}{}", location.line(), advice(&field, &expected))
        }
        other => other.into(),
    }
}

pub(crate) fn duration(
    setting: Option<&Spanned<String>>,
    min: Duration,
    max: Duration,
) -> anyhow::Result<Option<Duration>> {
    check_optional(setting, |text| {
        let duration = parse_duration(text).ok().filter(|duration| (min..=max).contains(duration));
        duration.ok_or_else(|| anyhow!("expected a duration from {min:?} to {max:?}, such as 5s"))
    })
}

/// The error for one of a URL's parameters, which are names and values. It shows no value, and no name that may be a part of a
/// password whose special characters were not escaped.
pub(crate) fn refused_parameter(parameters: &[(String, String)], index: usize) -> String {
    let follows_password = parameters[..index].last().is_some_and(|(name, _)| name == "password");
    let precedes_host =
        parameters[index..].iter().any(|(name, value)| name.contains('@') || value.contains('@'));
    if follows_password || precedes_host {
        let number = index + 1;
        format!(
            "parameter {number} of the URL is not supported, or is a part of a password that is not escaped"
        )
    } else {
        format!("the URL's parameter {:?} is not supported, or not with this value", parameters[index].0)
    }
}

/// Names are part of keys, subjects, message ids and metric labels.
pub(crate) fn check_name(name: &str) -> anyhow::Result<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    ensure!(
        is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()),
        "a name has up to {NAME_BYTES_MAX} letters, digits, hyphens and underscores"
    );
    Ok(())
}

/// UTF-8, or the encoding that a byte order mark names. PowerShell redirects output as UTF-16.
fn read_text(path: &Path) -> anyhow::Result<String> {
    let bytes = read_bytes(path)?;
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    ensure!(!is_malformed, "{} is not {}", path.display(), encoding.name());
    Ok(text.into_owned())
}

/// A certificate or a key, which is not converted, because librdkafka and rustls also read the file themselves.
pub(crate) fn read_pem(path: &Path) -> anyhow::Result<String> {
    String::from_utf8(read_bytes(path)?).ok().with_context(|| format!("{} is not UTF-8", path.display()))
}

fn read_bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .with_context(|| format!("read {}", path.display()))?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "{} is larger than 1 MiB", path.display());
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_16_is_decoded_and_invalid_bytes_are_refused() {
        let path = std::env::temp_dir().join(format!("levee-connect-text-{}", std::process::id()));
        let decoded = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            read_text(&path).map_err(|error| error.to_string())
        };

        for bytes in [&b"a\xC3\xBC"[..], b"\xEF\xBB\xBFa\xC3\xBC", b"\xFF\xFEa\0\xFC\0", b"\xFE\xFF\0a\0\xFC"]
        {
            assert_eq!(decoded(bytes).unwrap(), "a\u{fc}");
        }
        assert!(decoded(b"a\xFC").unwrap_err().ends_with(" is not UTF-8"));
        assert!(decoded(b"\xFF\xFEa\0b").unwrap_err().ends_with(" is not UTF-16LE"));
        std::fs::remove_file(&path).unwrap();
    }
}
