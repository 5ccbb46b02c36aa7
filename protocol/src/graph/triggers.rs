//! Where the triggers of the event gateway put messages.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::backup::BackedUpResource;

/// One way in which a trigger passes on the messages of a stream. It reveals no URL and no secret.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Trigger {
    /// The stream of its bus.
    pub stream: String,
    /// Where they go.
    pub sink: Sink,
}

/// A destination of a trigger that may be a stream.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Sink {
    /// Whichever stream captures a subject of this filter.
    Subject(String),
    /// The stream of a bus.
    Bus(String),
    /// The stream for the dead letters of its own bus.
    DeadLetters(String),
}

impl Trigger {
    /// Those of an account's resources, each once.
    #[must_use]
    pub fn among(resources: &[BackedUpResource]) -> Vec<Self> {
        let mut buses = BTreeMap::new();
        for resource in resources {
            if let Some(bus) = bus_name(resource) {
                buses.insert(bus, &resource.stream);
            }
        }
        let mut triggers = BTreeSet::new();
        for resource in resources {
            let [_, bus, collection, _] = &resource.path[..] else { continue };
            if collection != "triggers" {
                continue;
            }
            let document: Value = serde_json::from_str(&resource.body).unwrap_or_default();
            let spec = &document["spec"];
            let sinks =
                [&spec["sink"], &spec["delivery"]["deadLetterSink"]].into_iter().filter_map(
                    |sink| match sink.as_str()?.split_once(':')? {
                        ("subject", subject) => Some(Sink::Subject(subject.to_owned())),
                        ("bus", bus) => buses.get(bus).map(|stream| Sink::Bus((*stream).clone())),
                        _ => None,
                    },
                );
            let sinks = sinks.chain([Sink::DeadLetters(dead_letter_stream(bus))]);
            triggers.extend(sinks.map(|sink| Self { stream: resource.stream.clone(), sink }));
        }
        triggers.into_iter().collect()
    }

    /// Fits triggers into a response. If their subjects exceed `bytes_max`, each stands for all subjects.
    #[must_use]
    pub fn bounded(triggers: Vec<Self>, bytes_max: usize) -> Vec<Self> {
        let bytes = |trigger: &Self| match &trigger.sink {
            Sink::Subject(subject) => trigger.stream.len() + subject.len(),
            Sink::Bus(_) | Sink::DeadLetters(_) => 0,
        };
        if triggers.iter().map(bytes).sum::<usize>() <= bytes_max {
            return triggers;
        }
        let widen = |trigger: Self| match trigger.sink {
            Sink::Subject(_) => Self { sink: Sink::Subject(">".to_owned()), ..trigger },
            Sink::Bus(_) | Sink::DeadLetters(_) => trigger,
        };
        let mut widened: Vec<Self> = triggers.into_iter().map(widen).collect();
        widened.sort();
        widened.dedup();
        widened
    }
}

/// The name of a resource that is a bus.
#[must_use]
pub fn bus_name(resource: &BackedUpResource) -> Option<&str> {
    let [collection, bus] = &resource.path[..] else { return None };
    (collection == "buses").then_some(bus)
}

/// The stream in which a bus records the attempts of its triggers.
#[must_use]
pub fn attempts_stream(bus: &str) -> String {
    format!("ATTEMPTS_{bus}")
}

/// Where the triggers of a bus put their dead letters by default.
#[must_use]
pub fn dead_letter_stream(bus: &str) -> String {
    format!("DEAD_{bus}")
}
