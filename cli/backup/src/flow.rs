//! Which streams of an account feed which.
//!
//! Streams have no common commit. If a stream's cut were older than that of the stream that feeds it, the messages that were
//! passed on in between would be in neither. So a backup cuts downstream last, and a restore promotes downstream first.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::backup::BackedUpResource;
use levee_protocol::api::{RetentionPolicy, StreamConfig, StreamSource};
use levee_protocol::subject;
use serde_json::Value;

/// Streams in a cycle, or further downstream than this, share the last level.
pub(crate) const LEVEL_MAX: usize = 6;

/// What matters here of one stream.
pub(crate) struct Node {
    pub(crate) config: StreamConfig,
    /// The dead-letter subjects of its consumers.
    pub(crate) dead_letters: Vec<String>,
}

/// Pairs of a stream and one whose cut must be later.
pub(crate) struct Flow(BTreeSet<(String, String)>);

impl Flow {
    pub(crate) fn of(streams: &BTreeMap<String, Node>, resources: &[BackedUpResource]) -> Self {
        let (mut edges, mut publishes) = (BTreeSet::new(), BTreeSet::new());
        for (name, Node { config, dead_letters }) in streams {
            edges.extend(
                config.sources.iter().filter_map(local).map(|origin| (origin.to_owned(), name.clone())),
            );
            if let Some((origin, node)) =
                config.mirror.as_ref().and_then(local).and_then(|one| streams.get_key_value(one))
            {
                // A restore cuts a mirror back to its origin's last sequence, which would lose the keys that were overwritten.
                let has_keys = config.max_msgs_per_subject > 0 || config.allow_rollup_hdrs;
                let is_first = has_keys && node.config.retention == RetentionPolicy::Limits;
                edges.insert(if is_first {
                    (name.clone(), origin.clone())
                } else {
                    (origin.clone(), name.clone())
                });
            }
            let subjects = config.republish.iter().map(|republish| &republish.dest).chain(dead_letters);
            publishes.extend(subjects.map(|subject| (name.as_str(), as_filter(subject))));
        }
        for trigger in resources.iter().filter(|one| one.path.get(2).is_some_and(|kind| kind == "triggers")) {
            let document: Value = serde_json::from_str(&trigger.body).unwrap_or_default();
            let (from, spec) = (trigger.stream.as_str(), &document["spec"]);
            edges.insert((from.to_owned(), format!("DEAD_{}", trigger.path[1])));
            for sink in
                [&spec["sink"], &spec["delivery"]["deadLetterSink"]].into_iter().filter_map(Value::as_str)
            {
                publishes.extend(sink.strip_prefix("subject:").map(|subject| (from, as_filter(subject))));
                let bus = sink
                    .strip_prefix("bus:")
                    .and_then(|bus| resources.iter().find(|one| one.path == ["buses", bus]));
                edges.extend(bus.map(|bus| (from.to_owned(), bus.stream.clone())));
            }
        }
        for (from, filter) in publishes {
            let captures = |own: &String| subject::collides(own.as_bytes(), filter.as_bytes());
            let targets = streams.iter().filter(|(_, node)| node.config.subjects.iter().any(captures));
            edges.extend(targets.map(|(to, _)| (from.to_owned(), to.clone())));
        }
        // A trigger may name a partitioned stream.
        let mut members: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for (name, node) in streams {
            members.entry(name).or_default().insert(name);
            if let Some(partition) = node.config.partition() {
                members.entry(partition.stream).or_default().insert(name);
            }
        }
        let mut between_members = BTreeSet::new();
        for (from, to) in
            edges.iter().filter_map(|(from, to)| members.get(from.as_str()).zip(members.get(to.as_str())))
        {
            let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
            between_members
                .extend(pairs.filter(|(from, to)| from != to).map(|(from, to)| (from.clone(), to.clone())));
        }
        Self(between_members)
    }

    /// How far downstream each stream is. One that nothing feeds is absent.
    pub(crate) fn levels(&self) -> BTreeMap<&str, usize> {
        let mut levels = BTreeMap::new();
        for _ in 0..LEVEL_MAX {
            for (from, to) in &self.0 {
                let after = LEVEL_MAX.min(levels.get(from.as_str()).map_or(1, |level| level + 1));
                let level = levels.entry(to.as_str()).or_insert(after);
                *level = after.max(*level);
            }
        }
        levels
    }

    /// The streams that feed this one, or that it feeds.
    pub(crate) fn neighbors<'a>(&'a self, stream: &'a str) -> impl Iterator<Item = &'a str> {
        let both = self.0.iter().flat_map(|(from, to)| [(from, to), (to, from)]);
        both.filter(move |(one, _)| *one == stream).map(|(_, other)| other.as_str())
    }
}

/// The name of an origin, if it is in the same account and site.
pub(crate) fn local(origin: &StreamSource) -> Option<&str> {
    origin.external.is_none().then_some(origin.name.as_str())
}

/// A filter for all subjects that a destination or template can give.
fn as_filter(template: &str) -> String {
    let is_variable = |token: &str| {
        token.contains('{') || token.strip_prefix('$').is_some_and(|number| number.parse::<u32>().is_ok())
    };
    let mut tokens: Vec<&str> = template.split('.').collect();
    if let Some(at) = tokens.iter().position(|token| is_variable(token)) {
        tokens.splice(at.., [">"]);
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_stream_comes_after_those_that_feed_it() {
        let configs = json!({
            "A": {"subjects": ["a.*"], "republish": {"src": "a.*", "dest": "b.{{wildcard(1)}}"}},
            "B": {"subjects": ["b.x"]},
            "C": {"sources": [{"name": "B"}]},
            "BUS_out": {"subjects": ["bus.out.>"]},
            "KV": {"subjects": ["kv.>"]},
            "KV_COPY": {"mirror": {"name": "KV"}, "max_msgs_per_subject": 1},
        });
        let configs: BTreeMap<String, StreamConfig> = serde_json::from_value(configs).unwrap();
        let streams =
            configs.into_iter().map(|(name, config)| (name, Node { config, dead_letters: Vec::new() }));
        let resource = |path: &str, stream: &str, spec: Value| BackedUpResource {
            path: path.split('/').map(str::to_owned).collect(),
            stream: stream.to_owned(),
            body: json!({ "spec": spec }).to_string(),
        };
        let resources = [
            resource("buses/out", "BUS_out", json!({})),
            resource("buses/in/triggers/t", "C", json!({"sink": "bus:out"})),
        ];

        let flow = Flow::of(&streams.collect(), &resources);

        assert_eq!(flow.levels(), [("B", 1), ("C", 2), ("BUS_out", 3), ("KV", 1)].into());
    }
}
