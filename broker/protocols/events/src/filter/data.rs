//! The `data` dialect: patterns over JSON data, with the meaning that Amazon EventBridge gives them.

use std::cmp::Ordering;

use serde_json::Value;

use super::only_member;
use crate::Invalid;
use crate::budget::{Budget, Exhausted};
use crate::glob::Glob;

/// The limit on a wildcard pattern, whose cost grows with its length.
const WILDCARD_BYTES_MAX: usize = 256;

/// Conditions on an object, all of which must hold.
#[derive(Clone, Debug)]
pub(super) struct Pattern(Vec<Condition>);

#[derive(Clone, Debug)]
enum Condition {
    Nested(String, Pattern),
    /// One of the alternatives accepts the field, or one of its elements.
    Field(String, Vec<Matcher>),
    Or(Vec<Pattern>),
}

#[derive(Clone, Debug)]
enum Matcher {
    Equals(Value),
    Prefix(String),
    Suffix(String),
    /// The inner matcher has lower-case text.
    IgnoringCase(Box<Self>),
    Wildcard(Glob),
    AnythingBut(Vec<Self>),
    /// For each bound, the accepted results of comparing with it.
    Numeric(Vec<(&'static [Ordering], f64)>),
    Exists(bool),
}

impl Pattern {
    pub(super) fn parse(pattern: &Value) -> Result<Self, Invalid> {
        let members = pattern.as_object().filter(|members| !members.is_empty());
        let members = members.ok_or_else(|| Invalid::new("a pattern is an object that is not empty"))?;
        let condition = |name: &String, value: &Value| match value {
            _ if name == "$or" => each(value, Self::parse).map(Condition::Or),
            Value::Object(_) => Self::parse(value).map(|pattern| Condition::Nested(name.clone(), pattern)),
            _ => each(value, Matcher::parse).map(|matchers| Condition::Field(name.clone(), matchers)),
        };
        let conditions =
            members.iter().map(|(name, value)| condition(name, value).map_err(|error| error.within(name)));
        conditions.collect::<Result<_, _>>().map(Self)
    }

    /// The number of its fields, values and operators, and of the characters of its wildcards.
    pub(super) fn size(&self) -> usize {
        let size = |condition: &Condition| match condition {
            Condition::Nested(_, pattern) => pattern.size(),
            Condition::Field(_, matchers) => matchers.iter().map(Matcher::size).sum(),
            Condition::Or(patterns) => patterns.iter().map(Self::size).sum(),
        };
        self.0.iter().map(|condition| 1 + size(condition)).sum()
    }

    pub(super) fn matches(&self, data: &Value, budget: &Budget) -> Result<bool, Exhausted> {
        if let Value::Array(elements) = data
            && !elements.is_empty()
        {
            return budget.any(elements, |element| self.matches(element, budget));
        }
        let member = |name: &str| budget.spend(name.len()).map(|()| data.get(name));
        budget.all(&self.0, |condition| match condition {
            Condition::Nested(name, pattern) => {
                pattern.matches(member(name)?.unwrap_or(&Value::Null), budget)
            }
            Condition::Field(name, matchers) => {
                let field = member(name)?;
                budget.any(matchers, |matcher| matcher.matches_field(field, budget))
            }
            Condition::Or(patterns) => budget.any(patterns, |pattern| pattern.matches(data, budget)),
        })
    }
}

fn each<T>(list: &Value, parse: impl Fn(&Value) -> Result<T, Invalid>) -> Result<Vec<T>, Invalid> {
    let list = list
        .as_array()
        .filter(|list| !list.is_empty())
        .ok_or_else(|| Invalid::new("expected a list of alternatives"))?;
    list.iter().enumerate().map(|(at, value)| parse(value).map_err(|error| error.within(at))).collect()
}

/// Whether the value, or an element of it, is a scalar that passes.
fn any_leaf(
    value: &Value,
    budget: &Budget,
    passes: &impl Fn(&Value) -> Result<bool, Exhausted>,
) -> Result<bool, Exhausted> {
    match value {
        Value::Array(elements) => budget.any(elements, |element| any_leaf(element, budget, passes)),
        Value::Object(_) => Ok(false),
        leaf => passes(leaf),
    }
}

impl Matcher {
    fn parse(value: &Value) -> Result<Self, Invalid> {
        if !value.is_object() && !value.is_array() {
            return Ok(Self::Equals(value.clone()));
        }
        let (operator, argument) =
            only_member(value).ok_or_else(|| Invalid::new("expected a value or one operator"))?;
        Self::operator(operator, argument).map_err(|error| error.within(operator))
    }

    fn operator(operator: &str, argument: &Value) -> Result<Self, Invalid> {
        let text = |value: &Value| {
            value.as_str().map(str::to_owned).ok_or_else(|| Invalid::new("expected a string"))
        };
        let affix = |matcher: fn(String) -> Self| match only_member(argument) {
            Some(("equals-ignore-case", value)) => {
                Ok(Self::IgnoringCase(matcher(text(value)?.to_lowercase()).into()))
            }
            _ => text(argument).map(matcher),
        };
        match operator {
            "prefix" => affix(Self::Prefix),
            "suffix" => affix(Self::Suffix),
            "equals-ignore-case" => {
                Ok(Self::IgnoringCase(Self::Equals(text(argument)?.to_lowercase().into()).into()))
            }
            "wildcard" => match text(argument)? {
                long if long.len() > WILDCARD_BYTES_MAX => {
                    Err(Invalid::new(format_args!("longer than {WILDCARD_BYTES_MAX} bytes")))
                }
                pattern => Ok(Self::Wildcard(Glob::new(&pattern, '*', None))),
            },
            "anything-but" => Self::excluded(argument).map(Self::AnythingBut),
            "numeric" => Self::numeric(argument),
            "exists" => {
                argument.as_bool().map(Self::Exists).ok_or_else(|| Invalid::new("expected true or false"))
            }
            _ => Err(Invalid::new(
                "the operators are prefix, suffix, equals-ignore-case, wildcard, anything-but, numeric and exists",
            )),
        }
    }

    /// A value, a list of values, or an operator with one argument or a list of them.
    fn excluded(argument: &Value) -> Result<Vec<Self>, Invalid> {
        match only_member(argument) {
            Some((operator, list @ Value::Array(_))) if operator != "numeric" => {
                each(list, |argument| Self::operator(operator, argument))
                    .map_err(|error| error.within(operator))
            }
            _ if argument.is_array() => each(argument, Self::parse),
            _ => Ok(vec![Self::parse(argument)?]),
        }
    }

    fn numeric(argument: &Value) -> Result<Self, Invalid> {
        use Ordering::{Equal, Greater, Less};
        let bound = |pair: &[Value]| {
            let accepted: &[Ordering] = match pair[0].as_str()? {
                "<" => &[Less],
                "<=" => &[Less, Equal],
                "=" => &[Equal],
                ">=" => &[Greater, Equal],
                ">" => &[Greater],
                _ => return None,
            };
            Some((accepted, pair[1].as_f64()?))
        };
        let list = argument.as_array().filter(|list| matches!(list.len(), 2 | 4));
        let bounds = list.and_then(|list| list.chunks(2).map(bound).collect());
        bounds
            .map(Self::Numeric)
            .ok_or_else(|| Invalid::new(r#"expected one or two comparisons, such as [">", 0, "<=", 5]"#))
    }

    fn size(&self) -> usize {
        1 + match self {
            Self::Wildcard(pattern) => pattern.len(),
            Self::AnythingBut(excluded) => excluded.iter().map(Self::size).sum(),
            _ => 0,
        }
    }

    fn matches_field(&self, field: Option<&Value>, budget: &Budget) -> Result<bool, Exhausted> {
        let Some(field) = field else { return Ok(matches!(self, Self::Exists(false))) };
        match self {
            Self::Exists(wanted) => Ok(any_leaf(field, budget, &|_| Ok(true))? == *wanted),
            _ => any_leaf(field, budget, &|leaf| self.matches(leaf, budget)),
        }
    }

    fn matches(&self, leaf: &Value, budget: &Budget) -> Result<bool, Exhausted> {
        if let Self::Equals(Value::String(text)) | Self::Prefix(text) | Self::Suffix(text) = self {
            budget.spend(text.len())?;
        }
        Ok(match (self, leaf) {
            (Self::Equals(Value::Number(wanted)), Value::Number(found))
                if wanted.is_f64() || found.is_f64() =>
            {
                wanted.as_f64() == found.as_f64()
            }
            (Self::Equals(wanted), _) => wanted == leaf,
            (Self::Prefix(prefix), Value::String(text)) => text.starts_with(prefix),
            (Self::Suffix(suffix), Value::String(text)) => text.ends_with(suffix),
            (Self::IgnoringCase(inner), Value::String(text)) => {
                // Outside ASCII, each character is looked up in a table.
                budget.spend(16 * text.len())?;
                inner.matches(&text.to_lowercase().into(), budget)?
            }
            (Self::Wildcard(pattern), Value::String(text)) => pattern.matches(text, budget)?,
            (Self::AnythingBut(excluded), _) => {
                !budget.any(excluded, |matcher| matcher.matches(leaf, budget))?
            }
            (Self::Numeric(bounds), Value::Number(number)) => bounds.iter().all(|(accepted, bound)| {
                number
                    .as_f64()
                    .and_then(|number| number.partial_cmp(bound))
                    .is_some_and(|order| accepted.contains(&order))
            }),
            (Self::Exists(wanted), _) => *wanted,
            _ => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn patterns_match_as_in_eventbridge() {
        let data = json!({
            "state": "Shipped", "total": 120.0, "coupon": null, "tags": ["gift", "eu"], "file": "dir/a.png",
            "customer": {"tier": "gold"}, "items": [{"sku": "A1"}, {"sku": "B2"}],
        });
        for (pattern, expected) in [
            (json!({"state": ["New", "Shipped"], "total": [120]}), true),
            (json!({"state": ["shipped"]}), false),
            (json!({"state": [{"equals-ignore-case": "shipped"}]}), true),
            (
                json!({"state": [{"prefix": {"equals-ignore-case": "SHIP"}}], "file": [{"suffix": ".png"}]}),
                true,
            ),
            (json!({"file": [{"wildcard": "dir/*.png"}]}), true),
            (json!({"tags": ["eu"], "customer": {"tier": ["gold"]}, "items": {"sku": ["B2"]}}), true),
            (json!({"coupon": [null]}), true),
            (json!({"missing": [null]}), false),
            (json!({"total": [{"numeric": [">", 100, "<=", 120]}]}), true),
            (json!({"total": [{"numeric": ["<", 120]}]}), false),
            (json!({"state": [{"anything-but": ["New", "Shipped"]}]}), false),
            (json!({"state": [{"anything-but": {"prefix": ["N", "C"]}}]}), true),
            (json!({"missing": [{"anything-but": "x"}]}), false),
            (json!({"missing": {"deep": [{"exists": false}]}, "state": [{"exists": true}]}), true),
            (json!({"$or": [{"state": ["New"]}, {"customer": {"tier": ["gold"]}}]}), true),
        ] {
            assert_eq!(
                Pattern::parse(&pattern).unwrap().matches(&data, &Budget::new(1000)),
                Ok(expected),
                "{pattern}"
            );
        }
    }

    #[test]
    fn an_invalid_pattern_is_refused_with_its_position() {
        let pointer = |pattern: Value| Pattern::parse(&pattern).unwrap_err().pointer;

        assert_eq!(pointer(json!({"a": {"b": "scalar"}})), "/a/b");
        assert_eq!(pointer(json!({"a": [1, {"numeric": [">"]}]})), "/a/1/numeric");
        assert_eq!(pointer(json!({"$or": [{"a": [{"regex": "x"}]}]})), "/$or/0/a/0/regex");
    }
}
