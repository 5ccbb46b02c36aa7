//! Evaluates expressions. An operator whose operand failed returns the zero value of its type. A failed cast yields the
//! zero value too, but the operator goes on with it.

use std::borrow::Cow;

use super::{ErrorKind, Node, Operator, Value};
use crate::budget::{Budget, STEP};

/// The result means nothing if the budget has run out.
pub(super) fn evaluate<'a>(
    node: &'a Node,
    lookup: &dyn Fn(&str) -> Option<Value<'a>>,
    budget: &Budget,
) -> (Value<'a>, Option<ErrorKind>) {
    let mut errors = Errors(None);
    let value = value_of(node, lookup, &mut errors, budget);
    (value, errors.0)
}

/// The first error of an evaluation, and the casts that can raise one.
pub(super) struct Errors(Option<ErrorKind>);

impl Errors {
    pub(super) fn raise<T>(&mut self, kind: ErrorKind, value: T) -> T {
        self.0.get_or_insert(kind);
        value
    }

    fn any(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn int(&mut self, value: &Value<'_>) -> i32 {
        match value {
            Value::Bool(value) => i32::from(*value),
            Value::Int(value) => *value,
            Value::Text(text) => text.parse().unwrap_or_else(|_| self.raise(ErrorKind::Cast, 0)),
        }
    }

    /// The implicit cast. Only `BOOL` converts integers.
    pub(super) fn bool(&mut self, value: &Value<'_>) -> bool {
        match value {
            Value::Bool(value) => *value,
            Value::Text(text) if text.eq_ignore_ascii_case("true") => true,
            Value::Text(text) if text.eq_ignore_ascii_case("false") => false,
            Value::Text(_) | Value::Int(_) => self.raise(ErrorKind::Cast, false),
        }
    }

    /// Compares `value` with `other` in the type of `other`.
    fn equals(&mut self, value: &Value<'_>, other: &Value<'_>) -> bool {
        match other {
            Value::Bool(other) => self.bool(value) == *other,
            Value::Int(other) => self.int(value) == *other,
            Value::Text(other) => text(value) == *other,
        }
    }
}

pub(super) fn text<'a>(value: &'a Value<'_>) -> Cow<'a, str> {
    match value {
        Value::Bool(value) => value.to_string().into(),
        Value::Int(value) => value.to_string().into(),
        Value::Text(text) => Cow::Borrowed(text),
    }
}

/// Charges for a node, and for the operator or function that will read its value.
fn value_of<'a>(
    node: &'a Node,
    lookup: &dyn Fn(&str) -> Option<Value<'a>>,
    errors: &mut Errors,
    budget: &Budget,
) -> Value<'a> {
    if budget.spend(4 * STEP).is_err() {
        return Value::Bool(false);
    }
    match compute(node, lookup, errors, budget) {
        Value::Text(text) if budget.spend(4 * text.len()).is_err() => Value::Bool(false),
        value => value,
    }
}

fn compute<'a>(
    node: &'a Node,
    lookup: &dyn Fn(&str) -> Option<Value<'a>>,
    errors: &mut Errors,
    budget: &Budget,
) -> Value<'a> {
    match node {
        Node::Literal(Value::Text(text)) => Value::Text(Cow::Borrowed(text)),
        Node::Literal(value) => value.clone(),
        Node::Attribute(name) => {
            lookup(name).unwrap_or_else(|| errors.raise(ErrorKind::MissingAttribute, Value::Bool(false)))
        }
        Node::Exists(name) => Value::Bool(lookup(name).is_some()),
        Node::Not(operand) => {
            let operand = value_of(operand, lookup, errors, budget);
            Value::Bool(!errors.any() && !errors.bool(&operand))
        }
        Node::Negate(operand) => {
            let operand = value_of(operand, lookup, errors, budget);
            apply(Operator::Subtract, &Value::Int(0), &operand, errors)
        }
        Node::Like { value, pattern, is_negated } => {
            let value = value_of(value, lookup, errors, budget);
            Value::Bool(!errors.any() && pattern.matches(&text(&value), budget) == Ok(!*is_negated))
        }
        Node::In { value, set, is_negated } => {
            let value = value_of(value, lookup, errors, budget);
            let is_member = set.iter().any(|member| {
                let member = value_of(member, lookup, errors, budget);
                errors.equals(&member, &value)
            });
            Value::Bool(!errors.any() && is_member != *is_negated)
        }
        Node::Chain(first, rest) => {
            let first = value_of(first, lookup, errors, budget);
            rest.iter().fold(first, |left, (operator, right)| match operator {
                Operator::And if errors.any() || !errors.bool(&left) => Value::Bool(false),
                Operator::Or if !errors.any() && errors.bool(&left) => Value::Bool(true),
                _ => apply(*operator, &left, &value_of(right, lookup, errors, budget), errors),
            })
        }
        Node::Call(function, arguments) => {
            let arguments: Vec<Value<'a>> =
                arguments.iter().map(|node| value_of(node, lookup, errors, budget)).collect();
            if errors.any() { function.zero() } else { function.call(&arguments, errors) }
        }
    }
}

fn apply(operator: Operator, left: &Value<'_>, right: &Value<'_>, errors: &mut Errors) -> Value<'static> {
    let arithmetic: fn(i32, i32) -> Option<i32> = match operator {
        Operator::Add => i32::checked_add,
        Operator::Subtract => i32::checked_sub,
        Operator::Multiply => i32::checked_mul,
        Operator::Divide => i32::checked_div,
        Operator::Remainder => i32::checked_rem,
        _ if errors.any() => return Value::Bool(false),
        // The left operand has already decided otherwise.
        Operator::And | Operator::Or => return Value::Bool(errors.bool(right)),
        Operator::Xor => return Value::Bool(errors.bool(left) != errors.bool(right)),
        Operator::Equal => return Value::Bool(errors.equals(left, right)),
        Operator::NotEqual => return Value::Bool(!errors.equals(left, right)),
        Operator::Less => return Value::Bool(errors.int(left) < errors.int(right)),
        Operator::LessOrEqual => return Value::Bool(errors.int(left) <= errors.int(right)),
        Operator::Greater => return Value::Bool(errors.int(left) > errors.int(right)),
        Operator::GreaterOrEqual => return Value::Bool(errors.int(left) >= errors.int(right)),
    };
    if errors.any() {
        return Value::Int(0);
    }
    let result = arithmetic(errors.int(left), errors.int(right));
    Value::Int(result.unwrap_or_else(|| errors.raise(ErrorKind::Math, 0)))
}
