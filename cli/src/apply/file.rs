//! Reads and validates the files of `levee apply`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{Bus, EventType, HookSpec, Trigger, check_name, secrets};
use serde_json::{Map, Value};

use super::schedule::Schedule;
use super::{Target, jetstream, knative};

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Everything that the files describe.
pub(super) type Wanted = BTreeMap<Target, Value>;

pub(super) fn read(files: &[PathBuf]) -> anyhow::Result<Wanted> {
    let mut documents = Vec::new();
    for file in files {
        documents.extend(
            read_text(file).and_then(|text| parse(&text)).with_context(|| file.display().to_string())?,
        );
    }
    collect(documents)
}

fn read_text(file: &Path) -> anyhow::Result<String> {
    let source: Box<dyn std::io::Read> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file)?)
    };
    let mut bytes = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
    // PowerShell redirects output as UTF-16.
    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xFF, 0xFE, ..] => u16::from_le_bytes,
        [0xFE, 0xFF, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).context("the file is not UTF-8"),
    };
    String::from_utf16(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
        .context("the file is not UTF-16")
}

/// The documents of a YAML or JSON text.
fn parse(text: &str) -> anyhow::Result<Vec<Value>> {
    let text = text.trim_start_matches('\u{feff}');
    if let Ok(documents) = serde_json::Deserializer::from_str(text).into_iter().collect() {
        return Ok(documents);
    }
    // `schema_mode: off` is a word, not a boolean.
    Ok(serde_saphyr::from_multiple_with_options(text, serde_saphyr::options! { strict_booleans: true })?)
}

fn collect(documents: Vec<Value>) -> anyhow::Result<Wanted> {
    let (manifests, own): (Vec<Value>, Vec<Value>) = documents
        .into_iter()
        .filter(|document| !document.is_null())
        .partition(|document| document.get("kind").is_some());
    let mut targets = knative::translate(manifests)?;
    for document in own {
        for (section, members) in object(document, "a document")? {
            for (name, spec) in object(members, &section)? {
                add(&mut targets, &section, name, spec)?;
            }
        }
    }
    let mut wanted = Wanted::new();
    for (target, spec) in targets {
        validate(&target, &spec).with_context(|| target.to_string())?;
        if wanted.insert(target.clone(), spec.clone()).is_some_and(|earlier| earlier != spec) {
            bail!("{target} is described twice, differently");
        }
    }
    ensure!(!wanted.is_empty(), "there is nothing to apply");
    Ok(wanted)
}

/// A key without a value is an empty mapping.
fn object(value: Value, what: &str) -> anyhow::Result<Map<String, Value>> {
    match value {
        Value::Null => Ok(Map::new()),
        Value::Object(members) => Ok(members),
        _ => bail!("{what} has to be a mapping of names to settings"),
    }
}

/// Adds a member of a section, and the children that are nested in it.
fn add(targets: &mut Vec<(Target, Value)>, section: &str, name: String, spec: Value) -> anyhow::Result<()> {
    type Child = (&'static str, fn(String, String) -> Target);
    let (target, children): (Target, &[Child]) = match section {
        "streams" => {
            (Target::Stream(name.clone()), &[("consumers", |stream, name| Target::Consumer { stream, name })])
        }
        "buckets" => (Target::Bucket(name.clone()), &[]),
        "hooks" => (Target::Hook(name.clone()), &[]),
        "buses" => (
            Target::Bus(name.clone()),
            &[
                ("triggers", |bus, name| Target::Trigger { bus, name }),
                ("types", |bus, name| Target::Type { bus, name }),
                ("schedules", |bus, name| Target::Schedule { bus, name }),
            ],
        ),
        _ => bail!("unknown section {section:?}; there are streams, buckets, buses and hooks"),
    };
    let mut spec = object(spec, &target.to_string())?;
    for (key, child) in children {
        for (own_name, spec) in
            object(spec.shift_remove(*key).unwrap_or_default(), &format!("{key} of {target}"))?
        {
            let child = child(name.clone(), own_name);
            targets.push((child.clone(), object(spec, &child.to_string())?.into()));
        }
    }
    targets.push((target, spec.into()));
    Ok(())
}

fn validate(target: &Target, spec: &Value) -> Result<(), Invalid> {
    // Only the server knows the secrets that placeholders stand for.
    let has_placeholder = spec.to_string().contains(secrets::PLACEHOLDER);
    match target {
        Target::Stream(_) | Target::Bucket(_) | Target::Consumer { .. } => {
            jetstream::settings(target, spec).map(drop)
        }
        Target::Bus(name) => check_name(name).and_then(|()| Bus::new(name, convert(spec)?).map(drop)),
        Target::Type { name, .. } => {
            EventType::check_name(name).and_then(|()| EventType::new(convert(spec)?).map(drop))
        }
        Target::Trigger { bus, name } => {
            [bus, name].into_iter().try_for_each(|name| check_name(name))?;
            let trigger = Trigger::new(convert(spec)?).map(drop);
            trigger.or_else(|error| {
                if has_placeholder && error.pointer.starts_with("/signing/") { Ok(()) } else { Err(error) }
            })
        }
        Target::Hook(name) => {
            let hook = check_name(name).and_then(|()| convert::<HookSpec>(spec))?;
            if has_placeholder { Ok(()) } else { hook.validated().map(drop) }
        }
        Target::Schedule { bus, name } => [bus, name]
            .into_iter()
            .try_for_each(|name| check_name(name))
            .and_then(|()| Schedule::parse(spec).map(drop)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(text: &str) -> Result<Wanted, String> {
        parse(text).and_then(collect).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn files_as_editors_save_them_give_the_same_result() {
        let yaml = "buses:\n  orders:\n    schema_mode: off\n    transform: |\n      .\nstreams:\n  S:\n";
        let plain = wanted(yaml).unwrap();

        for variant in [
            format!("\u{feff}{}", yaml.replace('\n', "\r\n")),
            format!("---\n# two documents\n{}...\n---\n", yaml.replace("streams:", "---\nstreams:")),
            "\u{feff}{\r\n\t\"buses\": {\"orders\": {\"schema_mode\": \"off\", \"transform\": \".\\n\"}}\r\n}\r\n{\"streams\": {\"S\": {}}}".to_owned(),
        ] {
            assert_eq!(wanted(&variant).as_ref(), Ok(&plain), "{variant}");
        }
        assert_eq!(plain.keys().map(Target::to_string).collect::<Vec<_>>(), ["stream S", "bus orders"]);
    }

    #[test]
    fn an_error_names_the_resource_and_the_field_or_the_line() {
        let error = |text| wanted(text).unwrap_err();

        assert!(
            error("buses: {b: {triggers: {t: {sink: 'bus:x', retry: 1}}}}")
                .starts_with("trigger b/t: /retry: unknown field")
        );
        assert!(
            error("streams: {S: {max_age: soon}}").starts_with("stream S: /max_age: expected a duration")
        );
        assert!(error("busses: {b: {}}").starts_with("unknown section"));
        assert!(error("buses:\n  b: {}\n  b: {}\n").contains("line 3"));
        assert_eq!(error("# nothing\n"), "there is nothing to apply");
    }
}
