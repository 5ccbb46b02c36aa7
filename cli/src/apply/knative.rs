//! Knative Eventing manifests: a `Broker` is a bus, a `Trigger` a trigger, and a `PingSource` a schedule. Namespaces are ignored.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::Target;
use super::file::Described;

/// The bus of the `PingSource`s whose sink is a URI.
const PINGS: &str = "pings";
/// With `ordered`, Knative's Kafka broker delivers the events of a `partitionkey` one at a time.
const ORDER_ANNOTATION: &str = "kafka.eventing.knative.dev/delivery.order";

pub(super) fn translate(manifests: Vec<Described>) -> anyhow::Result<Vec<(Target, Described)>> {
    let items = |manifest: Described| match manifest.spec["items"].as_array() {
        Some(items) if manifest.spec["kind"] == "List" => {
            let origin = manifest.origin.child("items");
            items
                .iter()
                .enumerate()
                .map(|(at, item)| Described { spec: item.clone(), origin: origin.child(at) })
                .collect()
        }
        _ => vec![manifest],
    };
    let manifests: Vec<Described> = manifests.into_iter().flat_map(items).collect();
    let mut deliveries: BTreeMap<&str, &Value> = BTreeMap::new();
    for Described { spec: broker, origin } in
        manifests.iter().filter(|manifest| manifest.spec["kind"] == "Broker")
    {
        let (name, delivery) = (text(&broker["metadata"]["name"]), &broker["spec"]["delivery"]);
        if deliveries.insert(name, delivery).is_some_and(|earlier| earlier != delivery) {
            bail!("{origin}: Broker {name:?} is described twice, with a different delivery");
        }
    }
    let mut targets = Vec::new();
    for Described { spec: manifest, origin } in &manifests {
        let (kind, name) = (text(&manifest["kind"]), text(&manifest["metadata"]["name"]).to_owned());
        let translated = match kind {
            "Broker" => Ok(vec![(Target::Bus(name.clone()), json!({}))]),
            "Trigger" => trigger(name.clone(), manifest, &deliveries).map(|trigger| vec![trigger]),
            "PingSource" => ping(name.clone(), manifest),
            _ => bail!("{origin}: {kind} {name:?}: the supported kinds are Broker, Trigger and PingSource"),
        };
        // Most fields of a manifest's `spec` keep their names, so an error finds their lines.
        let origin = origin.child("spec");
        for (target, spec) in
            translated.map_err(|error| origin.explain(format_args!("{kind} {name:?}"), error))?
        {
            targets.push((target, Described { spec, origin: origin.clone() }));
        }
    }
    Ok(targets)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A trigger without a `delivery` has that of its broker.
fn trigger(
    name: String,
    manifest: &Value,
    deliveries: &BTreeMap<&str, &Value>,
) -> anyhow::Result<(Target, Value)> {
    let spec = &manifest["spec"];
    let bus = spec["broker"].as_str().unwrap_or("default");
    let mut trigger = json!({"sink": sink(&spec["subscriber"]).context("spec.subscriber")?});
    match text(&manifest["metadata"]["annotations"][ORDER_ANNOTATION]).to_ascii_lowercase().as_str() {
        "ordered" => trigger["order"] = "key".into(),
        "" | "unordered" => {}
        other => bail!("the annotation {ORDER_ANNOTATION} is ordered or unordered, not {other:?}"),
    }
    for key in ["filter", "filters"].into_iter().filter(|key| !spec[key].is_null()) {
        trigger[key] = spec[key].clone();
    }
    if let Some(mut delivery) =
        spec.get("delivery").or_else(|| deliveries.get(bus).copied()).and_then(Value::as_object).cloned()
    {
        if let Some(destination) = delivery.get_mut("deadLetterSink") {
            *destination = sink(destination).context("delivery.deadLetterSink")?.into();
        }
        if let Some(format) = delivery.shift_remove("format") {
            trigger["format"] = format;
        }
        trigger["delivery"] = delivery.into();
    }
    Ok((Target::Trigger { bus: bus.to_owned(), name }, trigger))
}

fn sink(destination: &Value) -> anyhow::Result<String> {
    match (destination.get("ref"), destination["uri"].as_str()) {
        (None, Some(uri)) => Ok(uri.to_owned()),
        (Some(reference), None) if reference["kind"] == "Broker" => {
            Ok(format!("bus:{}", text(&reference["name"])))
        }
        _ => bail!("expected a uri, or a ref to a Broker; other Kubernetes objects have no address here"),
    }
}

fn ping(name: String, manifest: &Value) -> anyhow::Result<Vec<(Target, Value)>> {
    let (spec, namespace) =
        (&manifest["spec"], manifest["metadata"]["namespace"].as_str().unwrap_or("default"));
    let source = format!("/apis/v1/namespaces/{namespace}/pingsources/{name}");
    let mut schedule = json!({"schedule": "* * * * *", "type": "dev.knative.sources.ping", "source": source});
    let settings = [
        ("schedule", "schedule"),
        ("timezone", "time_zone"),
        ("contentType", "content_type"),
        ("data", "data"),
        ("dataBase64", "data_base64"),
    ];
    for (theirs, ours) in settings.into_iter().filter(|(theirs, _)| !spec[theirs].is_null()) {
        schedule[ours] = spec[theirs].clone();
    }
    if !spec["ceOverrides"].is_null() {
        bail!("spec.ceOverrides is not supported");
    }
    let sink = sink(&spec["sink"]).context("spec.sink")?;
    if let Some(bus) = sink.strip_prefix("bus:") {
        return Ok(vec![(Target::Schedule { bus: bus.to_owned(), name }, schedule)]);
    }
    let bus = PINGS.to_owned();
    Ok(vec![
        (Target::Bus(bus.clone()), json!({"max_age": "7d"})),
        (
            Target::Trigger { bus: bus.clone(), name: name.clone() },
            json!({"filters": [{"exact": {"source": source}}], "sink": sink}),
        ),
        (Target::Schedule { bus, name }, schedule),
    ])
}
