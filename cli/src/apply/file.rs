//! Reads and validates the files of `levee apply`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{Bus, BusSpec, EventType, HookSpec, Trigger, TriggerSpec, check_name, secrets};
use levee_gateway::bus_streams;
use levee_protocol::spelling::advice;
use serde_json::{Map, Value};

use super::origin::{Origin, Source};
use super::schedule::Schedule;
use super::{Target, jetstream, knative, nats_json, options, secret, spelling, units};

const FILE_BYTES_MAX: u64 = 16 << 20;
pub(super) const SECTIONS: [&str; 5] = ["streams", "buckets", "object_stores", "buses", "hooks"];

/// A document or a part of one, and where it is written.
#[derive(Clone, Debug)]
pub(super) struct Described {
    pub(super) spec: Value,
    pub(super) origin: Origin,
}

/// Everything that the files describe.
pub(super) type Wanted = BTreeMap<Target, Described>;

pub(super) fn read(files: &[PathBuf]) -> anyhow::Result<Wanted> {
    let mut documents = Vec::new();
    for file in files {
        let (name, text) = if file == Path::new("-") {
            ("standard input".to_owned(), decode(std::io::stdin()))
        } else {
            (file.display().to_string(), read_text(file))
        };
        documents.extend(parse(&name, &text.with_context(|| name.clone())?)?);
    }
    collect(documents)
}

pub(super) fn read_text(file: &Path) -> anyhow::Result<String> {
    decode(std::fs::File::open(file)?)
}

/// UTF-8, or the encoding that a byte order mark names. PowerShell redirects output as UTF-16.
fn decode(source: impl std::io::Read) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    ensure!(!is_malformed, "the file is not {}", encoding.name());
    Ok(text.into_owned())
}

/// The documents of a YAML or JSON text that are not empty.
fn parse(file: &str, text: &str) -> anyhow::Result<Vec<Described>> {
    let mut documents = match parse_json(file, text) {
        Some(documents) => {
            documents.iter().try_for_each(|document| document.origin.check_unique_keys())?;
            documents
        }
        None => parse_yaml(file, text)?,
    };
    documents.retain(|document| !document.spec.is_null());
    ensure!(
        documents.iter().all(|document| document.spec.is_object()),
        "{file}: a document has to be a mapping, with sections such as `streams:`"
    );
    Ok(documents)
}

fn parse_json(file: &str, text: &str) -> Option<Vec<Described>> {
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let (mut documents, mut start, mut lines_before) = (Vec::new(), 0, 0);
    while let Some(spec) = stream.next() {
        let (spec, own) = (spec.ok()?, &text[start..stream.byte_offset()]);
        // Lines are looked up by the YAML parser, which refuses tabs as indentation.
        let source = Source::new(file, lines_before, own.replace('\t', " "));
        documents.push(Described { spec, origin: Origin::new(&source, 0) });
        (start, lines_before) = (stream.byte_offset(), lines_before + own.matches('\n').count());
    }
    Some(documents)
}

fn parse_yaml(file: &str, text: &str) -> anyhow::Result<Vec<Described>> {
    // `schema_mode: off` is a word, not a boolean. A snippet of the text could show a secret.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    let documents: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
        let line = error.location().map(|location| format!(":{}", location.line())).unwrap_or_default();
        anyhow!("{file}{line}: {}", error.render_with_formatter(&serde_saphyr::UserMessageFormatter))
    })?;
    let source = Source::new(file, 0, text.to_owned());
    let numbered = documents.into_iter().filter(|spec| !spec.is_null()).enumerate();
    Ok(numbered.map(|(number, spec)| Described { spec, origin: Origin::new(&source, number) }).collect())
}

fn collect(documents: Vec<Described>) -> anyhow::Result<Wanted> {
    let (manifests, own): (Vec<Described>, Vec<Described>) =
        documents.into_iter().partition(|document| document.spec.get("kind").is_some());
    let mut targets = knative::translate(manifests)?;
    for document in own {
        if let Some(target) = nats_json::translate(&document)? {
            targets.push(target);
            continue;
        }
        for (section, members) in document.members("a document")? {
            ensure!(
                SECTIONS.contains(&section.as_str()),
                "{}: unknown section {section:?}{}",
                members.origin,
                advice(&section, &SECTIONS)
            );
            for (name, member) in members.members(&section)? {
                add(&mut targets, &section, name, member)?;
            }
        }
    }
    let (mut wanted, mut attempts) = (Wanted::new(), Wanted::new());
    for (target, Described { mut spec, origin }) in targets {
        refuse_omitted_settings(&spec, &origin)
            .and_then(|()| validate(&target, &mut spec))
            .map_err(|error| origin.explain(&target, error))?;
        // Any file may add them to a bus, as it may add a trigger.
        if matches!(target, Target::Bus(_))
            && let Some(limits) = spec.as_object_mut().and_then(|settings| settings.shift_remove("attempts"))
        {
            let described = Described { spec: limits, origin: origin.child("attempts") };
            check_same(&target, &described, attempts.get(&target))?;
            attempts.insert(target.clone(), described);
        }
        if target.is_only_named(&spec) && wanted.contains_key(&target) {
            continue;
        }
        let described = Described { spec, origin };
        check_same(
            &target,
            &described,
            wanted.get(&target).filter(|earlier| !target.is_only_named(&earlier.spec)),
        )?;
        wanted.insert(target, described);
    }
    for (target, limits) in attempts {
        wanted.entry(target).and_modify(|bus| bus.spec["attempts"] = limits.spec);
    }
    ensure!(!wanted.is_empty(), "there is nothing to apply");
    check_bus_streams(&wanted)?;
    Ok(wanted)
}

fn check_same(target: &Target, described: &Described, earlier: Option<&Described>) -> anyhow::Result<()> {
    match earlier.filter(|earlier| earlier.spec != described.spec) {
        Some(earlier) => {
            bail!(
                "{}: {target} is described twice, differently; also at {}",
                described.origin,
                earlier.origin
            )
        }
        None => Ok(()),
    }
}

impl Described {
    /// A key without a value is an empty mapping.
    fn into_object(self, what: impl std::fmt::Display) -> anyhow::Result<(Map<String, Value>, Origin)> {
        match self.spec {
            Value::Null => Ok((Map::new(), self.origin)),
            Value::Object(members) => Ok((members, self.origin)),
            _ => bail!("{}: {what} has to be a mapping of names to settings", self.origin),
        }
    }

    fn members(self, what: &str) -> anyhow::Result<Vec<(String, Self)>> {
        let (members, origin) = self.into_object(what)?;
        let member = |(name, spec): (String, Value)| {
            let origin = origin.child(&name);
            (name, Self { spec, origin })
        };
        Ok(members.into_iter().map(member).collect())
    }
}

/// Adds a member of one of [`SECTIONS`], and the children that are nested in it.
fn add(
    targets: &mut Vec<(Target, Described)>,
    section: &str,
    name: String,
    member: Described,
) -> anyhow::Result<()> {
    type Child = (&'static str, fn(String, String) -> Target);
    let (target, children): (Target, &[Child]) = match section {
        "streams" => {
            (Target::Stream(name.clone()), &[("consumers", |stream, name| Target::Consumer { stream, name })])
        }
        "buckets" => (Target::Bucket(name.clone()), &[]),
        "object_stores" => (Target::ObjectStore(name.clone()), &[]),
        "hooks" => (Target::Hook(name.clone()), &[]),
        _ => (
            Target::Bus(name.clone()),
            &[
                ("triggers", |bus, name| Target::Trigger { bus, name }),
                ("types", |bus, name| Target::Type { bus, name }),
                ("schedules", |bus, name| Target::Schedule { bus, name }),
            ],
        ),
    };
    let (mut spec, origin) = member.into_object(&target)?;
    for (key, child) in children {
        let nested =
            Described { spec: spec.shift_remove(*key).unwrap_or_default(), origin: origin.child(key) };
        for (own_name, member) in nested.members(&format!("{key} of {target}"))? {
            let child = child(name.clone(), own_name);
            let (spec, origin) = member.into_object(&child)?;
            targets.push((child, Described { spec: spec.into(), origin }));
        }
    }
    targets.push((target, Described { spec: spec.into(), origin }));
    Ok(())
}

/// A template leaves a value empty if its variable is not set. YAML reads that as `null`, which would reset the setting.
fn refuse_omitted_settings(spec: &Value, origin: &Origin) -> Result<(), Invalid> {
    // An empty `options:` changes nothing, and an option refuses `null` itself.
    let mut settings = spec.as_object().into_iter().flatten().filter(|(key, _)| *key != options::KEY);
    settings.try_for_each(|(key, value)| {
        refuse_omitted_values(value, &origin.child(key)).map_err(|error| error.within(key))
    })
}

fn refuse_omitted_values(spec: &Value, origin: &Origin) -> Result<(), Invalid> {
    match spec {
        Value::Null if origin.is_omitted() => {
            Err(Invalid::new("it has no value; give it one, remove the line, or write `null` to reset it"))
        }
        Value::Object(members) => members.iter().try_for_each(|(key, value)| {
            refuse_omitted_values(value, &origin.child(key)).map_err(|error| error.within(key))
        }),
        Value::Array(list) => list.iter().enumerate().try_for_each(|(at, value)| {
            refuse_omitted_values(value, &origin.child(at)).map_err(|error| error.within(at))
        }),
        _ => Ok(()),
    }
}

/// Also reads the secrets that the target refers to.
fn validate(target: &Target, spec: &mut Value) -> Result<(), Invalid> {
    if matches!(target, Target::Trigger { .. } | Target::Hook(_)) {
        secret::resolve(spec)?;
    }
    // Only the server knows the secrets that placeholders stand for.
    let has_placeholder = spec.to_string().contains(secrets::PLACEHOLDER);
    match target {
        Target::Stream(_) | Target::Bucket(_) | Target::ObjectStore(_) | Target::Consumer { .. } => {
            jetstream::settings(target, spec).map(drop)
        }
        Target::Bus(name) => {
            check_name(name)?;
            check_bus_keys(spec)?;
            convert_bus_limits(spec)?;
            Bus::new(name, convert(spec)?).map(drop)
        }
        Target::Type { name, .. } => {
            EventType::check_name(name).and_then(|()| EventType::new(convert(spec)?).map(drop))
        }
        Target::Trigger { bus, name } => {
            [bus, name].into_iter().try_for_each(|name| check_name(name))?;
            TriggerSpec::make_storable(spec);
            let trigger =
                Trigger::new(TriggerSpec::parse(spec)?).and_then(|trigger| trigger.check_filter_size());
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

/// In a file, a bus also has the keys of its children.
fn check_bus_keys(spec: &Value) -> Result<(), Invalid> {
    let known = [spelling::fields::<BusSpec>(), &["triggers", "types", "schedules"]].concat();
    let mut keys = spec.as_object().into_iter().flat_map(Map::keys);
    keys.find(|key| !known.contains(&key.as_str())).map_or(Ok(()), |key| {
        Err(Invalid::at(key, format_args!("unknown field {key:?}{}", advice(key, &known))))
    })
}

/// Lets a bus's limits be written as those of a stream are, and gives them the form in which the server stores them.
fn convert_bus_limits(spec: &mut Value) -> Result<(), Invalid> {
    for pointer in BusSpec::DURATIONS {
        if let Some(age) = spec.pointer_mut(pointer).filter(|age| units::is_no_limit(age) || **age == 0) {
            *age = "0s".into();
        }
    }
    units::nanoseconds(&spec["max_age"]).map_err(|error| error.within("max_age"))?;
    if let Some(size) = spec.pointer_mut("/attempts/max_bytes") {
        *size = units::bytes(size).map_err(|error| error.within("max_bytes").within("attempts"))?;
    }
    BusSpec::make_storable(spec);
    Ok(())
}

/// A bus is applied after its own stream, and would overwrite these settings of the stream.
fn check_bus_streams(wanted: &Wanted) -> anyhow::Result<()> {
    for (target, Described { spec, .. }) in wanted {
        let Target::Bus(name) = target else { continue };
        let bus = Bus::from_json(name, spec)?;
        let stream = Target::Stream(bus.stream.clone());
        let Some(described) = wanted.get(&stream).filter(|_| bus.spec.stream.is_none()) else { continue };
        let settings = jetstream::settings(&stream, &described.spec)?;
        let of_bus = [
            ("max_age", "max_age", Some(bus_streams::max_age(&bus).0)),
            ("replicas", "num_replicas", bus.spec.replicas.map(|replicas| replicas.get().into())),
        ];
        for (key, setting, value) in of_bus {
            if value
                .zip(settings.get(setting).and_then(Value::as_i64))
                .is_some_and(|(own, other)| own != other)
            {
                let error =
                    Invalid::at(key, format_args!("{target} sets it differently; write it only there"));
                return Err(described.origin.explain(&stream, error));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(text: &str) -> Result<BTreeMap<Target, Value>, String> {
        let wanted = decode(text.as_bytes()).and_then(|text| parse("f", &text)).and_then(collect);
        let wanted = wanted.map_err(|error| format!("{error:#}"))?;
        Ok(wanted.into_iter().map(|(target, described)| (target, described.spec)).collect())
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
    fn utf_16_is_decoded_and_invalid_bytes_are_refused() {
        let decoded = |bytes: &[u8]| decode(bytes).map_err(|error| error.to_string());

        for bytes in [&b"a\xC3\xBC"[..], b"\xEF\xBB\xBFa\xC3\xBC", b"\xFF\xFEa\0\xFC\0", b"\xFE\xFF\0a\0\xFC"]
        {
            assert_eq!(decoded(bytes).unwrap(), "a\u{fc}");
        }
        assert_eq!(decoded(b"a\xFC").unwrap_err(), "the file is not UTF-8");
        assert_eq!(decoded(b"\xFF\xFEa\0b").unwrap_err(), "the file is not UTF-16LE");
        assert_eq!(decoded(b"\xFE\xFF\xD8\0\0a").unwrap_err(), "the file is not UTF-16BE");
    }

    #[test]
    fn an_error_names_the_line_the_resource_and_the_field() {
        for (text, start) in [
            (
                "buses: {b: {triggers: {t: {sink: 'bus:x',\n    retry: 1}}}}",
                "f:2: trigger b/t: /retry: unknown field",
            ),
            (
                "---\n---\nhooks:\n---\nstreams:\n  S:\n    max_age: soon",
                "f:7: stream S: /max_age: expected a duration",
            ),
            (
                "{}\n{\n\t\"streams\": {\"S\": {\n\t\"max_age\": 5}}}",
                "f:4: stream S: /max_age: 5 is ambiguous",
            ),
            ("\nbusses: {b: {}}", "f:2: unknown section \"busses\"; did you mean \"buses\"?"),
            ("buses:\n  b: {}\n  b: {}\n", "f:3: "),
            ("{}\n{\"buses\": {\"b\": {},\n\t\"b\": {}}}", "f:3: the key \"b\" is written twice"),
            ("streams:\n  S:\n    subjects:\n    max_age: 1h", "f:3: stream S: /subjects: it has no value"),
            ("# nothing\n", "there is nothing to apply"),
        ] {
            let error = wanted(text).unwrap_err();

            assert!(error.starts_with(start), "{error}");
        }
    }
}
