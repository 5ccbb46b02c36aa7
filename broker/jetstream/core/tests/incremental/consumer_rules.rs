//! The rules between the consumers of a work queue decide as a pass over all of them would.

use levee_protocol::api::{ApiError, ConsumerConfig, RetentionPolicy};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::subject::collides;
use proptest::prelude::*;

use crate::stream::{Stream, durable, name};

const FILTERS: [&str; 9] = ["", "s.a", "s.b", "s.*", "s.a.a", "s.b.a", "s.c.c", "s.*.a", "s.a.>"];
const LIMIT: usize = 3;

fn expected_error(stream: &Stream, new: &ConsumerConfig) -> Option<ApiError> {
    let all = stream.machine.consumers().map(|(_, ledger)| ledger.config());
    let others: Vec<&str> = all
        .filter(|other| !other.sourcing && other.name != new.name)
        .map(|other| &*other.filter_subject)
        .collect();
    let overlaps =
        |other: &&str| other.is_empty() || collides(other.as_bytes(), new.filter_subject.as_bytes());
    if new.sourcing {
        None
    } else if others.len() >= LIMIT && stream.machine.consumer(&name(&new.name)).is_none() {
        Some(ApiError::maximum_consumers_reached())
    } else if new.filter_subject.is_empty() && !others.is_empty() {
        Some(ApiError::workqueue_multiple_unfiltered())
    } else {
        others.iter().any(overlaps).then(ApiError::workqueue_filter_not_unique)
    }
}

proptest! {
    #[test]
    fn the_limit_and_the_overlap_of_filters_follow_creates_updates_and_deletes(
        steps in prop::collection::vec((0..7_u8, prop::option::weighted(0.7, 0..FILTERS.len()), any::<bool>()), 1..60),
    ) {
        let mut stream = Stream::new(FeatureLevel(4), RetentionPolicy::WorkQueue, 0);
        for (number, filter, restarts) in steps {
            let consumer = format!("c{number}");
            if let Some(filter) = filter {
                let config = ConsumerConfig { filter_subject: FILTERS[filter].into(), sourcing: number == 0, ..durable(&consumer) };
                let expected = expected_error(&stream, &config).map(|error| error.err_code);
                prop_assert_eq!(stream.put_consumer(config, LIMIT as i64), expected);
            } else {
                stream.delete_consumer(&consumer);
            }
            if restarts {
                stream.checkpoint();
                stream.machine = stream.loaded().unwrap();
            }
            prop_assert_eq!(stream.machine.state().consumer_count, stream.machine.consumers().count() as u64);
        }
    }
}
