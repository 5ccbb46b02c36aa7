//! The conformance kit of CloudEvents SQL, from the folder that `LEVEE_CESQL_TCK` names. The kit is
//! `cesql/cesql_tck` in the repository `cloudevents/spec`.
#![allow(clippy::unwrap_used)]

use levee_events::cesql::{ErrorKind, Expression, Value};
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

#[derive(Deserialize)]
struct Suite {
    tests: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    expression: String,
    result: Option<Json>,
    error: Option<String>,
    event: Option<Map<String, Json>>,
    #[serde(default, rename = "eventOverrides")]
    overrides: Map<String, Json>,
}

fn value(json: &Json) -> Value<'_> {
    match json {
        Json::Bool(value) => Value::Bool(*value),
        Json::Number(number) => Value::Int(number.as_i64().unwrap().try_into().unwrap()),
        other => Value::Text(other.as_str().unwrap().into()),
    }
}

fn name(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::Parse => "parse",
        ErrorKind::Math => "math",
        ErrorKind::Cast => "cast",
        ErrorKind::MissingAttribute => "missingAttribute",
        ErrorKind::MissingFunction => "missingFunction",
        ErrorKind::FunctionEvaluation => "functionEvaluation",
    }
}

fn failure(case: &Case) -> Option<String> {
    let default =
        json!({"specversion": "1.0", "id": "id", "source": "http://localhost/source", "type": "type"});
    let mut event = case.event.clone().unwrap_or_else(|| default.as_object().unwrap().clone());
    event.extend(case.overrides.clone());
    let parsed = Expression::parse(&case.expression);
    let (result, error) = match &parsed {
        Ok(expression) => expression.evaluate(&|name| event.get(name).map(value)),
        Err(error) => (Value::Bool(false), Some(error.kind)),
    };
    let passes = error.map(name) == case.error.as_deref()
        && case.result.as_ref().is_none_or(|wanted| value(wanted) == result);
    (!passes).then(|| format!("{}: {} gave {result:?} and {error:?}", case.name, case.expression))
}

#[test]
#[ignore = "needs the kit: deploy/test runs it when LEVEE_CESQL_TCK is set"]
fn every_case_of_the_kit_passes() {
    let folder = std::env::var("LEVEE_CESQL_TCK").expect("LEVEE_CESQL_TCK names the folder of the kit");
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let cases: Vec<Case> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "yaml"))
        .flat_map(|path| {
            serde_saphyr::from_str::<Suite>(&std::fs::read_to_string(path).unwrap()).unwrap().tests
        })
        .collect();

    let failures: Vec<String> = cases.iter().filter_map(failure).collect();

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(cases.len() >= 275, "only {} cases", cases.len());
}
