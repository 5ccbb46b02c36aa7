//! Parses `exports`, `imports` and `mappings`, and checks that every import of a file is authorized.

use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::subject::{Filter, Subject};

use super::{
    Access, Destination, Export, Import, ImportFault, Kind, Latency, Mapping, Renaming, ResponseType,
    Sampling, resolve,
};
use crate::account_hash::{AccountHashes, InvalidFunction};
use crate::grammar::{Block, Element, Entry, Problem, Value};
use crate::options::{
    self, Read, all_or_problems, block_of, boolean, each, integer, mismatch, optional, text, texts,
};
use crate::{Config, ConfigError, parse_duration};

const TRACE_NO_EFFECT: &[(&str, &str)] = &[("allow_trace", "a message trace ends at the account's border")];

/// An account's `exports`.
pub(crate) fn exports(
    config: &mut Config,
    account: &str,
    entry: &Entry,
) -> Result<Vec<Export>, Vec<Problem>> {
    list_of_blocks(entry, |element, block| export(config, account, element, block))
}

/// An account's `imports`.
pub(crate) fn imports(
    config: &mut Config,
    account: &str,
    entry: &Entry,
) -> Result<Vec<Import>, Vec<Problem>> {
    list_of_blocks(entry, |element, block| import(config, account, element, block))
}

/// The `mappings` of an account or of the top level.
pub(crate) fn mappings(account: &str, entry: &Entry) -> Result<Vec<Mapping>, Vec<Problem>> {
    let mut mappings = Vec::new();
    all_or_problems(each(block_of(entry, "mappings")?, |entry, _| {
        let destinations = match &entry.value {
            Value::Text(subject) => {
                vec![Destination { subject: subject.clone(), weight: 100, cluster: None }]
            }
            Value::Block(block) => vec![destination(block, |message| entry.problem(message))?],
            _ => list_of_blocks(entry, |element, block| {
                destination(block, |message| element.problem(message))
            })?,
        };
        let mapping = Mapping::of_account(account, &entry.key, destinations).map_err(|error| {
            vec![entry.problem(format!("Error adding mapping for {:?}: {error}", entry.key))]
        })?;
        mappings.push(mapping);
        Ok(())
    }))?;
    Ok(mappings)
}

/// Refuses a configuration with an import that would be inactive.
pub(crate) fn validate(config: &Config) -> Result<(), ConfigError> {
    for resolved in resolve(config.accounts.iter().map(|account| (&account.name, &account.sharing))) {
        let (import, importer) = (resolved.import, resolved.importer);
        let (kind, subject) = (import.kind.name(), import.subjects.exported().as_str());
        let message = match resolved.export {
            Ok(_) | Err(ImportFault::Redundant) => continue,
            Err(ImportFault::UnknownAccount) => {
                format!("\"{}\" account not defined for {kind} import", import.account)
            }
            Err(fault) => format!("Error adding {kind} import {subject:?}: {fault}"),
        };
        return Err(ConfigError::Invalid(format!("{message} (in account {importer})")));
    }
    for export in config.accounts.iter().flat_map(|account| &account.sharing.exports) {
        let Access::Accounts(listed) = &export.access else { continue };
        let is_defined = |name: &&AccountName| config.accounts.iter().any(|account| account.name == **name);
        if let Some(unknown) = listed.iter().find(|name| !is_defined(name)) {
            let kind = export.kind.name();
            return Err(ConfigError::Invalid(format!("\"{unknown}\" account not defined for {kind} export")));
        }
    }
    Ok(())
}

fn list_of_blocks<T>(
    entry: &Entry,
    mut read: impl FnMut(&Element, &Block) -> Result<T, Vec<Problem>>,
) -> Result<Vec<T>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    let (mut items, mut problems) = (Vec::new(), Vec::new());
    for element in list {
        match &element.value {
            Value::Block(block) => match read(element, block) {
                Ok(item) => items.push(item),
                Err(found) => problems.extend(found),
            },
            other => problems.push(element.problem(format!(
                "{} are blocks, but this is {}",
                entry.key,
                other.kind()
            ))),
        }
    }
    all_or_problems(problems).map(|()| items)
}

/// The `stream` or `service` entry of an export or import.
fn kind_of<'a>(element: &Element, block: &'a Block) -> Read<(Kind, &'a Entry)> {
    let find =
        |kind: Kind| Some((kind, block.entries().find(|entry| entry.key.eq_ignore_ascii_case(kind.name()))?));
    match (find(Kind::Stream), find(Kind::Service)) {
        (Some(found), None) | (None, Some(found)) => Ok(found),
        _ => Err(element.problem("an export or import needs either `stream` or `service`")),
    }
}

fn export(
    config: &mut Config,
    account: &str,
    element: &Element,
    block: &Block,
) -> Result<Export, Vec<Problem>> {
    let (kind, named) = kind_of(element, block).map_err(|problem| vec![problem])?;
    let subject = text(named)
        .and_then(|subject| {
            AccountHashes::of(account).expand(&subject).map_err(|error| named.problem(error.to_string()))
        })
        .and_then(|subject| Filter::parse(&subject).map_err(|error| named.problem(error.to_string())))
        .map_err(|problem| vec![problem])?;
    let mut export = Export::public(kind, subject);
    all_or_problems(each(block, |entry, key| {
        export_option(config, &mut export, entry, key).map_err(|problem| vec![problem])
    }))?;
    Ok(export)
}

fn export_option(config: &mut Config, export: &mut Export, entry: &Entry, key: &str) -> Read<()> {
    let of_service = |kind| match kind {
        Kind::Service => Ok(entry),
        Kind::Stream => Err(entry.problem(format!("Detected {key} directive on non-service"))),
    };
    match key {
        "stream" | "service" => {}
        "accounts" => {
            let names = texts(entry)?.into_iter().map(|(element, name)| {
                AccountName::parse(name)
                    .map_err(|error| element.problem(format!("account {name:?}: {error}")))
            });
            let names: Vec<_> = names.collect::<Read<_>>()?;
            // As in nats-server, an empty list leaves the export public, and a token position overrides a list.
            if !names.is_empty() && export.access == Access::Public {
                export.access = Access::Accounts(names);
            }
        }
        "account_token_position" => {
            let position = usize::try_from(integer(entry)?).unwrap_or(usize::MAX);
            if position > 0 {
                if export.subject.tokens().nth(position - 1) != Some("*") {
                    return Err(entry.problem("account_token_position must point to a `*` of the subject"));
                }
                export.access = Access::AccountToken(position);
            }
        }
        "response" | "response_type" => {
            let name = text(of_service(export.kind)?)?;
            export.response_type = ResponseType::parse(&name)
                .ok_or_else(|| entry.problem(format!("Unknown response type: {name:?}")))?;
        }
        "threshold" | "response_threshold" | "response_max_time" | "response_time" => {
            let threshold = parse_duration(&text(of_service(export.kind)?)?)
                .map_err(|error| entry.problem(format!("error parsing {key}: {error}")))?;
            if threshold > Duration::ZERO {
                export.response_threshold = threshold;
            }
        }
        "latency" => {
            let latency = latency(of_service(export.kind)?)?;
            if export.subject.matches(latency.results.as_bytes()) {
                return Err(entry.problem("the latency subject must not be part of the exported service"));
            }
            export.latency = Some(latency);
        }
        _ => options::other(config, entry, key, TRACE_NO_EFFECT, &[], "exports.")?,
    }
    Ok(())
}

/// `latency: subject`, or a block with `subject` and `sampling`.
fn latency(entry: &Entry) -> Read<Latency> {
    let (subject, sampling) = match &entry.value {
        Value::Block(block) => (block.entry("subject"), block.entry("sampling")),
        _ => (Some(entry), None),
    };
    let subject = subject.ok_or_else(|| entry.problem("Latency subject required, but missing"))?;
    let results = Subject::parse(&text(subject)?).map_err(|error| subject.problem(error.to_string()))?;
    let sampling = match sampling {
        None => Sampling::Percent(100),
        Some(Entry { value: Value::Text(name), .. }) if name.trim().eq_ignore_ascii_case("headers") => {
            Sampling::Headers
        }
        Some(entry) => percentage(entry)
            .filter(|percent| *percent > 0)
            .map(Sampling::Percent)
            .ok_or_else(|| entry.problem("bad sampling percentage, should be 1-100"))?,
    };
    Ok(Latency { sampling, results })
}

/// `30` or `30%`, from 0 to 100.
fn percentage(entry: &Entry) -> Option<u8> {
    let percent = match &entry.value {
        Value::Integer(number) => u8::try_from(*number).ok(),
        Value::Text(text) => text.strip_suffix('%').unwrap_or(text).parse().ok(),
        _ => None,
    };
    percent.filter(|percent| *percent <= 100)
}

fn import(
    config: &mut Config,
    importer: &str,
    element: &Element,
    block: &Block,
) -> Result<Import, Vec<Problem>> {
    let (kind, named) = kind_of(element, block).map_err(|problem| vec![problem])?;
    let (mut account, mut subject) = (String::new(), String::new());
    let (mut to, mut prefix, mut share) = (String::new(), String::new(), false);
    let mut problems = each(block_of(named, "the imported account and subject")?, |entry, key| {
        let done = match key {
            "account" => text(entry).map(|text| account = text),
            "subject" => text(entry).map(|text| subject = text),
            _ => options::other(config, entry, key, &[], &[], "imports."),
        };
        done.map_err(|problem| vec![problem])
    });
    problems.extend(each(block, |entry, key| {
        let done = match key {
            "stream" | "service" => Ok(()),
            "to" => text(entry).map(|text| to = text),
            "prefix" => text(entry).map(|text| prefix = text),
            "share" => boolean(entry).map(|value| share = value),
            _ => options::other(config, entry, key, TRACE_NO_EFFECT, &[], "imports."),
        };
        done.map_err(|problem| vec![problem])
    }));
    all_or_problems(problems)?;
    let refuse = |message: String| vec![element.problem(message)];
    if account.is_empty() || subject.is_empty() {
        return Err(refuse("Expect an account name and a subject".to_owned()));
    }
    let account =
        AccountName::parse(&account).map_err(|error| refuse(format!("account {account:?}: {error}")))?;
    let hashes = AccountHashes { exporter: Some(account.as_str()), ..AccountHashes::of(importer) };
    let invalid = |error: InvalidFunction| refuse(error.to_string());
    let (subject, prefix) =
        (hashes.expand(&subject).map_err(invalid)?, hashes.expand(&prefix).map_err(invalid)?);
    let to = hashes.expand_destination(&to).map_err(invalid)?;
    let subjects = match kind {
        Kind::Service => Renaming::service(&subject, &to),
        Kind::Stream if prefix.is_empty() => Renaming::new(&subject, &to),
        Kind::Stream if to.is_empty() => Renaming::prefixed(&subject, &prefix),
        Kind::Stream => {
            return Err(refuse("Stream import can not have a 'prefix' and a 'to' property".to_owned()));
        }
    };
    let subjects = subjects
        .map_err(|error| refuse(format!("Error adding {} import {subject:?}: {error}", kind.name())))?;
    if kind == Kind::Stream && subjects.exported().is_literal() && !subjects.local().is_literal() {
        config.notes.push(format!(
            "{}: the import of {subject:?} has no token for the wildcard of {to:?}, so its messages have exactly \
             that subject",
            element.at
        ));
    }
    Ok(Import { share, ..Import::new(kind, account, subjects) })
}

fn destination(block: &Block, problem: impl Fn(&str) -> Problem) -> Result<Destination, Vec<Problem>> {
    let (mut subject, mut weight, mut cluster) = (None, None, None);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "dest" | "destination" => text(entry).map(|text| subject = Some(text)),
            "weight" => percentage(entry)
                .map(|percent| weight = Some(percent))
                .ok_or_else(|| entry.problem("Invalid weight for mapping destination: it must be 0 to 100")),
            "cluster" => optional(entry).map(|name| cluster = name),
            _ => Err(entry.problem(format!("Unknown field {:?} for mapping destination", entry.key))),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let subject = subject.ok_or_else(|| vec![problem("Missing destination for mapping")])?;
    let weight = weight
        .ok_or_else(|| vec![problem(&format!("Missing weight for mapping destination {subject:?}"))])?;
    Ok(Destination { subject, weight, cluster })
}
