//! CloudEvents SQL 1.0.0: expressions over the attributes of an event.

mod evaluate;
mod functions;
mod lexer;
mod parser;

use std::borrow::Cow;

use self::functions::Function;
use crate::Event;
use crate::budget::{Budget, Exhausted};
use crate::glob::Glob;

/// The limit on the text of an expression.
pub(crate) const LENGTH_MAX: usize = 4096;
/// The limit on nested parentheses, calls and operators that are not chained.
pub(crate) const DEPTH_MAX: usize = 32;

/// A parsed expression.
#[derive(Clone, Debug)]
pub struct Expression {
    root: Node,
    text_bytes: usize,
}

/// A value of one of the three types.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Value<'a> {
    /// A boolean.
    Bool(bool),
    /// A 32-bit integer.
    Int(i32),
    /// A string.
    Text(Cow<'a, str>),
}

/// The kinds of errors that the specification names.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ErrorKind {
    /// The text is no expression.
    Parse,
    /// Division by zero, or overflow.
    Math,
    /// A value can not be converted.
    Cast,
    /// The event lacks an attribute.
    MissingAttribute,
    /// No function has this name and number of arguments.
    MissingFunction,
    /// A function refused its arguments.
    FunctionEvaluation,
}

/// Why a text is no expression.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{reason} at character {position}")]
pub struct ParseError {
    /// [`ErrorKind::Parse`] or [`ErrorKind::MissingFunction`].
    pub kind: ErrorKind,
    /// Counted from 1.
    pub position: usize,
    reason: String,
}

#[derive(Clone, Debug)]
enum Node {
    Literal(Value<'static>),
    Attribute(String),
    Exists(String),
    Not(Box<Self>),
    Negate(Box<Self>),
    Like {
        value: Box<Self>,
        pattern: Glob,
        is_negated: bool,
    },
    In {
        value: Box<Self>,
        set: Vec<Self>,
        is_negated: bool,
    },
    /// Operators of one precedence, applied from left to right. A list keeps a long chain shallow.
    Chain(Box<Self>, Vec<(Operator, Self)>),
    Call(Function, Vec<Self>),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Operator {
    And,
    Or,
    Xor,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Expression {
    /// Parses an expression.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        parser::parse(text).map(|root| Self { root, text_bytes: text.len() })
    }

    pub(crate) const fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// The value for the attributes that `lookup` knows, and the first error. There is a value even after an error.
    pub fn evaluate<'a>(
        &'a self,
        lookup: &dyn Fn(&str) -> Option<Value<'a>>,
    ) -> (Value<'a>, Option<ErrorKind>) {
        evaluate::evaluate(&self.root, lookup, &Budget::new(usize::MAX))
    }

    /// Whether the expression is true for an event, without an error.
    #[must_use]
    pub fn matches(&self, event: &Event) -> bool {
        self.matches_within(event, &Budget::new(usize::MAX)) == Ok(true)
    }

    /// Like [`Self::matches`], if the budget suffices to tell.
    pub fn matches_within(&self, event: &Event, budget: &Budget) -> Result<bool, Exhausted> {
        let lookup = |name: &str| Some(Value::Text(event.get(name)?.into()));
        let outcome = evaluate::evaluate(&self.root, &lookup, budget);
        budget.spend(0).map(|()| outcome == (Value::Bool(true), None))
    }
}

impl ParseError {
    /// `at` is an offset in bytes.
    fn new(text: &str, at: usize, reason: impl Into<String>) -> Self {
        let position = text.char_indices().take_while(|(offset, _)| *offset < at).count() + 1;
        Self { kind: ErrorKind::Parse, position, reason: reason.into() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn error(text: &str) -> String {
        Expression::parse(text).unwrap_err().to_string()
    }

    fn event() -> Event {
        let mut event = Event::new("1", "/shop", "order.created", bytes::Bytes::new()).unwrap();
        event.add("amount", "120").unwrap();
        event
    }

    #[test]
    fn only_true_without_an_error_matches() {
        let matches = |text| Expression::parse(text).unwrap().matches(&event());

        assert!(matches("type LIKE 'order.%' AND amount > 100"));
        assert!(matches("amount = 120 OR missing = 1"));
        assert!(!matches("NOT (missing = 1)"));
        assert!(!matches("amount + 1"));
        assert!(!matches("2147483647 + 1 < 0"));
    }

    #[test]
    fn an_error_has_its_position() {
        assert_eq!(error("'é' = = 1"), "expected an expression at character 7");
        assert_eq!(error("type = 'open"), "unterminated string at character 8");
        assert_eq!(error("1 + NOPE(1)"), "there is no function NOPE with 1 arguments at character 5");
    }

    #[test]
    fn length_and_depth_are_limited_but_chains_are_not() {
        for deep in
            ["(".repeat(2000), "NOT ".repeat(1000), "-".repeat(4000), format!("a{}", " IN (1)".repeat(500))]
        {
            assert!(error(&deep).contains("nested deeper"), "{}", error(&deep));
        }
        assert!(error(&" ".repeat(LENGTH_MAX + 1)).contains("longer than"));
        let chain = format!("{}TRUE", "id = '' OR ".repeat(300));
        assert!(Expression::parse(&chain).unwrap().matches(&event()));
    }

    #[test]
    fn a_string_can_not_grow_without_bound() {
        let text =
            (0..30).fold("type".to_owned(), |inner, _| format!("CONCAT_WS({inner},id,id,id,id,id,id,id,id)"));

        assert!(!Expression::parse(&format!("{text} != ''")).unwrap().matches(&event()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn token_soup_is_refused_at_a_position_or_evaluates(tokens in prop::collection::vec(prop::sample::select(vec![
            "(", ")", ",", "NOT", "-", "+", "/", "%", "*", "=", "<>", "<", "AND", "XOR", "LIKE", "IN", "EXISTS", "type", "x",
            "0", "1", "-2147483648", "2147483648", "'é%'", "'\\", "\"", "TRUE", "SUBSTRING(", "LEFT(", "ABS(", "INT(", "é",
        ]), 0..10)) {
            let text = tokens.join(" ");
            match Expression::parse(&text) {
                Ok(expression) => drop(expression.matches(&event())),
                Err(error) => prop_assert!((1..=text.chars().count() + 1).contains(&error.position)),
            }
        }

        #[test]
        fn substrings_never_split_a_character(text in "[aé€]{0,5}", start in any::<i32>(), small in -7..7, count in -2..7) {
            for start in [start, small] {
                let call = format!("SUBSTRING('{text}', {start}, {count})");
                let expression = Expression::parse(&call).unwrap();
                let (Value::Text(part), _) = expression.evaluate(&|_| None) else { panic!("{call}") };
                prop_assert!(text.contains(&*part));
            }
        }
    }
}
