//! The filters of a trigger: the dialects of the CloudEvents Subscriptions API, NATS wildcards and data patterns.

mod data;

use std::cell::OnceCell;

use serde_json::Value;

use self::data::Pattern;
use crate::budget::{Budget, Exhausted, STEP};
use crate::cesql::Expression;
use crate::{Event, Invalid, event, json};

/// The limit on the filters of a trigger, nested ones and each attribute included.
pub(crate) const FILTERS_MAX: usize = 256;
/// The limit on nested `all`, `any` and `not`.
pub(crate) const DEPTH_MAX: usize = 16;
/// The limit on the size of a trigger's filters. Each filter, field, value and operator counts one, and so does each
/// character of a wildcard and each byte of CESQL.
pub(crate) const SIZE_MAX: usize = 16_384;
/// The cost of parsing one byte of JSON.
const PARSE_UNITS: usize = 8;

/// A validated filter.
#[derive(Clone, Debug)]
pub struct Filter(Node);

#[derive(Clone, Debug)]
enum Node {
    Attribute { name: String, test: Test, value: String },
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    Cesql(Expression),
    Subject(levee_protocol::subject::Filter),
    Data(Pattern),
}

#[derive(Clone, Copy, Debug)]
enum Test {
    Exact,
    Prefix,
    Suffix,
}

/// An event that filters are applied to. Its data is parsed at most once.
pub struct Candidate<'a> {
    event: &'a Event,
    subject: &'a str,
    data: OnceCell<Option<Value>>,
}

impl<'a> Candidate<'a> {
    /// An event, and the subject that it is stored on.
    #[must_use]
    pub fn new(event: &'a Event, subject: &'a str) -> Self {
        Self { event, subject, data: OnceCell::new() }
    }

    fn data(&self, budget: &Budget) -> Result<Option<&Value>, Exhausted> {
        if self.data.get().is_none() {
            budget.spend(self.event.data.len().saturating_mul(PARSE_UNITS))?;
        }
        Ok(self
            .data
            .get_or_init(|| self.event.may_have_json().then(|| json::parse(&self.event.data).ok())?)
            .as_ref())
    }
}

impl Filter {
    /// Parses a list of filters, all of which must match.
    pub fn parse(filters: &[Value]) -> Result<Self, Invalid> {
        Parser { count: 0 }.list(filters, 0).map(|all| Self(Node::All(all)))
    }

    /// Refuses a filter above [`SIZE_MAX`]. [`Self::parse`] accepts one, because an earlier release may have stored it.
    pub fn check_size(&self) -> Result<(), Invalid> {
        match self.0.size() {
            ..=SIZE_MAX => Ok(()),
            size => Err(Invalid::new(format_args!(
                "the filters have {size} fields, values, operators and characters of wildcards and CESQL; the limit is {SIZE_MAX}"
            ))),
        }
    }

    /// Whether an event passes, however long that takes. A server uses [`Self::evaluate`].
    #[must_use]
    pub fn matches(&self, candidate: &Candidate<'_>) -> bool {
        self.evaluate(candidate, &Budget::new(usize::MAX)) == Ok(true)
    }

    /// Whether an event passes, if the budget suffices to tell.
    pub fn evaluate(&self, candidate: &Candidate<'_>, budget: &Budget) -> Result<bool, Exhausted> {
        budget.spend(STEP)?;
        self.0.matches(candidate, budget)
    }

    /// False if no event of this type can pass. It rules out many events at the cost of one.
    pub fn evaluate_type(&self, kind: &str, budget: &Budget) -> Result<bool, Exhausted> {
        budget.spend(STEP)?;
        self.0.may_match_type(kind, budget)
    }
}

impl Test {
    fn passes(self, found: &str, wanted: &str) -> bool {
        match self {
            Self::Exact => found == wanted,
            Self::Prefix => found.starts_with(wanted),
            Self::Suffix => found.ends_with(wanted),
        }
    }
}

impl Node {
    fn size(&self) -> usize {
        1 + match self {
            Self::Attribute { .. } | Self::Subject(_) => 0,
            Self::All(nodes) | Self::Any(nodes) => nodes.iter().map(Self::size).sum(),
            Self::Not(node) => node.size(),
            Self::Cesql(expression) => expression.text_bytes(),
            Self::Data(pattern) => pattern.size(),
        }
    }

    fn matches(&self, candidate: &Candidate<'_>, budget: &Budget) -> Result<bool, Exhausted> {
        Ok(match self {
            Self::Attribute { name, test, value } => {
                budget.spend(4 * STEP + name.len() + value.len())?;
                candidate.event.get(name).is_some_and(|found| test.passes(found, value))
            }
            Self::All(nodes) => budget.all(nodes, |node| node.matches(candidate, budget))?,
            Self::Any(nodes) => budget.any(nodes, |node| node.matches(candidate, budget))?,
            Self::Not(node) => !node.matches(candidate, budget)?,
            Self::Cesql(expression) => expression.matches_within(candidate.event, budget)?,
            Self::Subject(filter) => {
                budget.spend(candidate.subject.len())?;
                filter.matches(candidate.subject.as_bytes())
            }
            Self::Data(pattern) => match candidate.data(budget)? {
                Some(data) => pattern.matches(data, budget)?,
                None => false,
            },
        })
    }

    fn may_match_type(&self, kind: &str, budget: &Budget) -> Result<bool, Exhausted> {
        match self {
            Self::Attribute { name, test, value } => {
                budget.spend(value.len()).map(|()| name != "type" || test.passes(kind, value))
            }
            Self::All(nodes) => budget.all(nodes, |node| node.may_match_type(kind, budget)),
            Self::Any(nodes) => budget.any(nodes, |node| node.may_match_type(kind, budget)),
            Self::Not(_) | Self::Cesql(_) | Self::Subject(_) | Self::Data(_) => Ok(true),
        }
    }
}

struct Parser {
    count: usize,
}

impl Parser {
    fn count(&mut self) -> Result<(), Invalid> {
        self.count += 1;
        if self.count > FILTERS_MAX {
            return Err(Invalid::new(format_args!("a trigger has at most {FILTERS_MAX} filters")));
        }
        Ok(())
    }

    fn list(&mut self, filters: &[Value], depth: usize) -> Result<Vec<Node>, Invalid> {
        filters
            .iter()
            .enumerate()
            .map(|(at, filter)| self.filter(filter, depth).map_err(|error| error.within(at)))
            .collect()
    }

    fn filter(&mut self, filter: &Value, depth: usize) -> Result<Node, Invalid> {
        if depth > DEPTH_MAX {
            return Err(Invalid::new(format_args!("filters are nested deeper than {DEPTH_MAX} levels")));
        }
        let (dialect, argument) =
            only_member(filter).ok_or_else(|| Invalid::new("a filter is an object with one dialect"))?;
        self.dialect(dialect, argument, depth).map_err(|error| error.within(dialect))
    }

    fn dialect(&mut self, dialect: &str, argument: &Value, depth: usize) -> Result<Node, Invalid> {
        let text = || argument.as_str().ok_or_else(|| Invalid::new("expected a string"));
        let list = || {
            argument
                .as_array()
                .filter(|list| !list.is_empty())
                .ok_or_else(|| Invalid::new("expected a list of filters"))
        };
        let node = match dialect {
            "exact" => return self.attributes(argument, Test::Exact),
            "prefix" => return self.attributes(argument, Test::Prefix),
            "suffix" => return self.attributes(argument, Test::Suffix),
            "all" => Node::All(self.list(list()?, depth + 1)?),
            "any" => Node::Any(self.list(list()?, depth + 1)?),
            "not" => Node::Not(self.filter(argument, depth + 1)?.into()),
            "cesql" => Node::Cesql(Expression::parse(text()?).map_err(Invalid::new)?),
            "subject" => {
                Node::Subject(levee_protocol::subject::Filter::parse(text()?).map_err(Invalid::new)?)
            }
            "data" => Node::Data(Pattern::parse(argument)?),
            _ => {
                return Err(Invalid::new(
                    "the dialects are exact, prefix, suffix, all, any, not, cesql, subject and data",
                ));
            }
        };
        self.count()?;
        Ok(node)
    }

    fn attributes(&mut self, argument: &Value, test: Test) -> Result<Node, Invalid> {
        let members = argument.as_object().filter(|members| !members.is_empty());
        let members = members.ok_or_else(|| Invalid::new("expected an object of attributes and strings"))?;
        let node = |(name, value): (&String, &Value)| {
            self.count()?;
            event::check_name(name).map_err(|error| error.within(name))?;
            let value = value.as_str().filter(|value| !value.is_empty());
            let value = value.ok_or_else(|| Invalid::at(name, "expected a string that is not empty"))?;
            Ok(Node::Attribute { name: name.clone(), test, value: value.to_owned() })
        };
        members.iter().map(node).collect::<Result<_, _>>().map(Node::All)
    }
}

fn only_member(value: &Value) -> Option<(&str, &Value)> {
    let members = value.as_object().filter(|members| members.len() == 1)?;
    members.iter().next().map(|(name, value)| (name.as_str(), value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn matches(filter: &Value) -> bool {
        let event = Event::new("1", "/shop/eu", "order.created", r#"{"total": 120}"#.into()).unwrap();
        let filter = Filter::parse(std::slice::from_ref(filter)).unwrap();
        let matches = filter.matches(&Candidate::new(&event, "bus.orders.order.created"));
        assert!(!matches || filter.evaluate_type("order.created", &Budget::new(usize::MAX)) != Ok(false));
        matches
    }

    #[test]
    fn each_dialect_selects() {
        for (filter, expected) in [
            (json!({"exact": {"type": "order.created", "source": "/shop/eu"}}), true),
            (json!({"exact": {"type": "order.created", "missing": "x"}}), false),
            (json!({"prefix": {"type": "order."}}), true),
            (json!({"suffix": {"source": "/us"}}), false),
            (json!({"any": [{"exact": {"type": "x"}}, {"exact": {"id": "1"}}]}), true),
            (json!({"all": [{"exact": {"type": "x"}}, {"exact": {"id": "1"}}]}), false),
            (json!({"not": {"exact": {"type": "x"}}}), true),
            (json!({"cesql": "source LIKE '%eu'"}), true),
            (json!({"subject": "bus.*.order.>"}), true),
            (json!({"subject": "bus.other.>"}), false),
            (json!({"data": {"total": [{"numeric": [">", 100]}]}}), true),
        ] {
            assert_eq!(matches(&filter), expected, "{filter}");
        }
    }

    #[test]
    fn every_part_counts_against_the_size() {
        let fits = |filter: Value| Filter::parse(&[filter]).unwrap().check_size().is_ok();
        let values = |count: usize| (0..count).collect::<Vec<_>>();

        assert!(fits(json!({"data": {"id": values(10_000)}})));
        assert!(!fits(json!({"data": {"id": values(SIZE_MAX)}})));
        assert!(!fits(json!({"data": {"id": [{"anything-but": values(SIZE_MAX)}]}})));
        assert!(!fits(json!({"data": {"$or": vec![json!({"a": {"b": [1]}}); SIZE_MAX / 3]}})));
        assert!(!fits(json!({"not": {"data": {"s": vec![json!({"wildcard": "a".repeat(250)}); 70]}}})));
        assert!(!fits(json!({"any": vec![json!({"cesql": "id = '' OR ".repeat(300) + "TRUE"}); 5]})));
    }

    #[test]
    fn every_kind_of_work_counts_against_the_budget() {
        let long = "a".repeat(10_000);
        let data = json!({"text": long, "numbers": vec![0; 5000], "objects": vec![json!({}); 5000]});
        let event = Event::new("1", &long, "t", data.to_string().into()).unwrap();
        let slow_pattern = |run: &str| format!("{run}{}b", "a".repeat(200));
        for filter in [
            json!({"data": {"text": [{"wildcard": slow_pattern("*")}]}}),
            json!({"data": {"text": vec![json!({"equals-ignore-case": "b"}); 100]}}),
            json!({"data": {"numbers": vec![1; 100]}}),
            json!({"data": {"objects": {"$or": vec![json!({"a": [1]}); 100]}}}),
            json!({"cesql": format!("source LIKE '{}'", slow_pattern("%"))}),
            json!({"cesql": "UPPER(source) = '' OR ".repeat(100) + "FALSE"}),
        ] {
            let (parsed, candidate) =
                (Filter::parse(std::slice::from_ref(&filter)).unwrap(), Candidate::new(&event, "s"));
            assert_eq!(parsed.evaluate(&candidate, &Budget::new(1_000_000)), Err(Exhausted), "{filter}");
            assert_eq!(parsed.evaluate(&candidate, &Budget::for_event(0)), Ok(false), "{filter}");
        }
    }

    #[test]
    fn an_invalid_filter_is_refused_with_its_position() {
        let error =
            |filter: Value| Filter::parse(&[json!({"cesql": "TRUE"}), filter]).unwrap_err().to_string();

        assert!(error(json!({"regex": "x"})).starts_with("/1/regex: the dialects are"));
        assert!(error(json!({"exact": {"a": "b"}, "cesql": "TRUE"})).starts_with("/1: a filter is"));
        assert_eq!(
            error(json!({"any": [{"not": {"cesql": "a ="}}]})),
            "/1/any/0/not/cesql: expected an expression at character 4"
        );
        assert!(error(json!({"exact": {"Type": "x"}})).starts_with("/1/exact/Type:"));
        assert!(error(json!({"any": vec![json!({"cesql": "TRUE"}); 300]})).contains("at most 256"));
        assert!(
            error((0..20).fold(json!({"cesql": "TRUE"}), |inner, _| json!({"not": inner})))
                .contains("nested deeper")
        );
    }
}
