//! Reads an entry's value as a text, a number, an address, a duration or a size.

use std::time::Duration;

use levee_protocol::api::size_text::parse_size;

use super::Read;
use crate::grammar::{Element, Entry, Problem, Value};
use crate::parse_duration;

/// The problem of a value that has the wrong type.
pub fn mismatch(entry: &Entry, wanted: &str) -> Problem {
    let quotes = match entry.value {
        Value::Bool(_) | Value::Integer(_) | Value::Float(_) | Value::Date(_) if wanted == "a string" => {
            "; write it in quotes"
        }
        _ => "",
    };
    entry.problem(format!("{} must be {wanted}, but it is {}{quotes}", entry.key, entry.value.kind()))
}

/// The value as a string.
pub fn text(entry: &Entry) -> Read<String> {
    match &entry.value {
        Value::Text(text) => Ok(text.clone()),
        _ => Err(mismatch(entry, "a string")),
    }
}

/// The strings of a list, each with its element for error positions.
pub fn texts(entry: &Entry) -> Read<Vec<(&Element, &str)>> {
    let Value::List(list) = &entry.value else { return Err(mismatch(entry, "a list")) };
    let texts = list.iter().map(|element| match &element.value {
        Value::Text(text) => Ok((element, text.as_str())),
        other => Err(element.problem(format!("{} are strings, but this is {}", entry.key, other.kind()))),
    });
    texts.collect()
}

/// A text that may be left empty.
pub fn optional<T: From<String>>(entry: &Entry) -> Read<Option<T>> {
    text(entry).map(unless_empty)
}

/// As in nats-server, an empty string means unset.
pub(crate) fn unless_empty<T: From<String>>(text: String) -> Option<T> {
    if text.is_empty() { None } else { Some(text.into()) }
}

/// Parses a user name or secret. An empty one comes from an unset variable and is rejected.
pub(crate) fn credential(entry: &Entry) -> Read<String> {
    let text = text(entry)?;
    if text.is_empty() { Err(entry.problem(format!("{} must not be empty", entry.key))) } else { Ok(text) }
}

pub(super) fn name(entry: &Entry, what: &str) -> Read<Option<String>> {
    let name = text(entry)?;
    if name.contains(char::is_whitespace) {
        return Err(entry.problem(format!("{what} cannot contain spaces")));
    }
    Ok(unless_empty(name))
}

/// The value as a host.
pub fn host(entry: &Entry) -> Read<String> {
    text(entry).map(|text| host_name(&text))
}

/// A host without brackets. An empty one is all addresses.
pub(crate) fn host_name(text: &str) -> String {
    match text.trim_matches(['[', ']']) {
        "" => "0.0.0.0".to_owned(),
        host => host.to_owned(),
    }
}

/// The value as a boolean.
pub fn boolean(entry: &Entry) -> Read<bool> {
    match entry.value {
        Value::Bool(value) => Ok(value),
        _ => Err(mismatch(entry, "true or false")),
    }
}

/// The value as an integer.
pub fn integer(entry: &Entry) -> Read<i64> {
    match &entry.value {
        Value::Integer(value) => Ok(*value),
        // A size in quotes, such as "8MB".
        Value::Text(text) if text.ends_with(['B', 'b']) => {
            parse_size(text).ok_or_else(|| mismatch(entry, "an integer"))
        }
        _ => Err(mismatch(entry, "an integer")),
    }
}

/// A number above zero, with or without a unit.
pub fn positive(entry: &Entry) -> Read<u64> {
    storage_size(entry)?
        .filter(|number| *number > 0)
        .ok_or_else(|| entry.problem("expected a number above zero"))
}

/// A port: -1 asks the system for a free one (0 in [`Listen`]), 0 is none.
pub fn port(entry: &Entry) -> Read<Option<u16>> {
    port_number(integer(entry)?).map_err(|message| entry.problem(message))
}

pub(crate) fn port_number(asked: i64) -> Result<Option<u16>, String> {
    match asked {
        -1 => Ok(Some(0)),
        0 => Ok(None),
        _ => u16::try_from(asked)
            .map(Some)
            .map_err(|_| format!("port {asked} is not between 1 and 65535 (-1: any free)")),
    }
}

/// The value as `host:port`, or as a port on the default host.
pub fn listen(entry: &Entry, default_host: &str) -> Read<(String, Option<u16>)> {
    match &entry.value {
        Value::Integer(_) => Ok((default_host.to_owned(), port(entry)?)),
        Value::Text(text) => host_port(text, default_host).map_err(|message| entry.problem(message)),
        _ => Err(mismatch(entry, "host:port or a port")),
    }
}

/// `host:port`, `:port`, `[v6]:port`.
pub(crate) fn host_port(text: &str, default_host: &str) -> Result<(String, Option<u16>), String> {
    let refused = || format!("could not parse address string \"{text}\"");
    let (host, port) = text.rsplit_once(':').ok_or_else(refused)?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match bracketed {
        Some(host) => host,
        None if host.contains([':', '[', ']', '/', '@']) || host.contains(char::is_whitespace) => {
            return Err(refused());
        }
        None => host,
    };
    let port = port.parse::<i64>().map_err(|_| refused())?;
    let host = if host.is_empty() { default_host } else { host };
    Ok((host.to_owned(), port_number(port)?))
}

/// A count; 0 and negative ones mean no limit.
pub(super) fn limit(entry: &Entry) -> Read<Option<u64>> {
    Ok(u64::try_from(integer(entry)?).ok().filter(|&limit| limit > 0))
}

pub(super) fn at_least_one(entry: &Entry) -> Read<u64> {
    let value = u64::try_from(integer(entry)?).unwrap_or(0);
    if value == 0 { Err(entry.problem(format!("{} must be at least 1", entry.key))) } else { Ok(value) }
}

pub(super) fn small(entry: &Entry) -> Read<u32> {
    let value = at_least_one(entry)?;
    // nats-server's ceiling for these, and what a length in the protocol fits in.
    u32::try_from(value)
        .ok()
        .filter(|&value| value <= i32::MAX as u32)
        .ok_or_else(|| entry.problem(format!("{} value is too big", entry.key.to_ascii_lowercase())))
}

/// The value as a duration.
pub fn duration(warnings: &mut Vec<String>, entry: &Entry, key: &str) -> Read<Duration> {
    match &entry.value {
        Value::Text(text) => {
            parse_duration(text).map_err(|error| entry.problem(format!("error parsing {key}: {error}")))
        }
        Value::Integer(seconds) => {
            let value = u64::try_from(*seconds).ok().filter(|seconds| i64::try_from(*seconds).is_ok());
            let value = value.ok_or_else(|| entry.problem(format!("{key} must not be negative")))?;
            warnings.push(format!(
                "{}: invalid use of field \"{key}\": {key} should be converted to a duration",
                entry.at
            ));
            Ok(Duration::from_secs(value))
        }
        _ => Err(mismatch(entry, "a duration like 10s")),
    }
}

/// Parses a duration; 0 selects the default.
pub fn duration_or(
    default: Duration,
    warnings: &mut Vec<String>,
    entry: &Entry,
    key: &str,
) -> Read<Duration> {
    let value = duration(warnings, entry, key)?;
    Ok(if value.is_zero() { default } else { value })
}

/// A longer timeout is usually a mistake: a bare number is in seconds.
const TIMEOUT_USUAL: Duration = Duration::from_secs(60);

/// The one duration that nats-server also takes as a number of seconds, with a fraction, without a warning. 0
/// is the default, `None`.
pub(crate) fn seconds(warnings: &mut Vec<String>, entry: &Entry) -> Read<Option<Duration>> {
    let refused = || entry.problem("timeout must be between 0 and a day");
    let value = match entry.value {
        Value::Integer(seconds) => Duration::from_secs(u64::try_from(seconds).map_err(|_| refused())?),
        Value::Float(seconds) => Duration::try_from_secs_f64(seconds).map_err(|_| refused())?,
        _ => duration(warnings, entry, "timeout")?,
    };
    if value > Duration::from_secs(86400) {
        return Err(refused());
    }
    if value > TIMEOUT_USUAL {
        warnings.push(format!(
            "{}: invalid use of field \"timeout\": {value:?} is more than a minute; a number is in seconds, and \"200ms\" \
             needs quotes",
            entry.at
        ));
    }
    Ok(Some(value).filter(|value| !value.is_zero()))
}

/// Bytes as a number, or as text with a unit. Negative: the default.
pub(crate) fn storage_size(entry: &Entry) -> Read<Option<u64>> {
    let bytes = match &entry.value {
        Value::Integer(bytes) => Some(*bytes),
        Value::Text(text) if text.is_empty() => return Ok(None),
        Value::Text(text) => size_in(text.trim()),
        _ => return Err(mismatch(entry, "a size like 10GB")),
    };
    let refused = || {
        let expected = "expected a size such as 512MB or 1.5GB; sizes defined as strings must end in K, M, G, T, or KB, MB, GB, TB";
        entry.problem(format!("{}: {expected}", entry.key))
    };
    Ok(u64::try_from(bytes.ok_or_else(refused)?).ok())
}

/// In nats-server `"1G"` is 1024^3 and `1G` is 1000^3, so a unit of one letter is accepted only in the form that it accepts.
fn size_in(text: &str) -> Option<i64> {
    match text.strip_suffix(['K', 'M', 'G', 'T']) {
        Some(number) => {
            number.parse::<u64>().ok().and_then(|_| parse_size(&format!("{}B", text.trim_start_matches('+'))))
        }
        None if text.ends_with(['k', 'm', 'g', 't', 'p', 'P']) => None,
        None => parse_size(text),
    }
}
