//! `/filter`: tests a trigger's filters against events, with the code that triggers use.

use axum::Json;
use axum::body::Body;
use levee_events::Invalid;
use levee_events::budget::Budget;
use levee_events::codec::structured;
use levee_events::filter::{Candidate, Filter};
use levee_gateway::Problem;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::User;
use crate::console::blocking;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Test {
    filters: Vec<Value>,
    events: Vec<Sample>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    event: Value,
    #[serde(default)]
    subject: String,
}

pub(crate) async fn post(_: User, body: Body) -> Result<Json<Value>, Problem> {
    let test: Test = input::json(body, BODY_BYTES_MAX).await?;
    if test.events.len() > LIMIT_MAX {
        return Err(Problem::bad_request(format_args!("a test has at most {LIMIT_MAX} events")));
    }
    let matches = blocking(move || test.run()).await??;
    Ok(Json(json!({ "matches": matches })))
}

/// The `filters` of a request, within the limits of a trigger.
pub(crate) fn parse(filters: &[Value]) -> Result<Filter, Invalid> {
    Filter::parse(filters)
        .and_then(|filter| filter.check_size().map(|()| filter))
        .map_err(|invalid| invalid.within("filters"))
}

impl Test {
    fn run(&self) -> Result<Vec<bool>, Problem> {
        let filter = parse(&self.filters)?;
        // One budget for all events, so that a request is bounded like a delivery.
        let budget = Budget::for_event(BODY_BYTES_MAX);
        let outcomes = self.events.iter().enumerate().map(|(at, sample)| {
            let event = structured::decode(&sample.event.to_string().into())
                .map_err(|invalid| invalid.within("event").within(at).within("events"))?;
            let is_match = filter.evaluate(&Candidate::new(&event, &sample.subject), &budget);
            Ok(is_match.map_err(|exhausted| Invalid::at(at, exhausted).within("events"))?)
        });
        outcomes.collect()
    }
}
