//! The subject of an event, from a template such as `bus.orders.{type}`.

use levee_protocol::subject::is_valid_literal;
use percent_encoding::percent_encode_byte;

use crate::{Event, Invalid, event};

/// The limit on a template.
const LENGTH_MAX: usize = 256;
/// The token for an attribute that the event lacks.
const ABSENT: &str = "_";

/// A validated template.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Template(Vec<Token>);

#[derive(Clone, Debug, Eq, PartialEq)]
enum Token {
    Literal(String),
    Attribute(String),
}

impl Template {
    /// Parses a template. Its first token is fixed, so that an event can not choose a system subject.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.len() > LENGTH_MAX {
            return Err(Invalid::new(format_args!("the template is longer than {LENGTH_MAX} bytes")));
        }
        if text.starts_with(['{', '$', '_']) {
            return Err(Invalid::new(
                "the template has to start with a fixed token that does not start with $ or _",
            ));
        }
        let token = |token: &str| match token.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
            Some(name) => event::check_name(name).map(|()| Token::Attribute(name.to_owned())),
            None if is_valid_literal(token.as_bytes()) && !token.contains(['{', '}']) => {
                Ok(Token::Literal(token.to_owned()))
            }
            None => Err(Invalid::new(format_args!(
                "{token:?} is neither a subject token nor an attribute in braces"
            ))),
        };
        text.split('.').map(token).collect::<Result<_, _>>().map(Self)
    }

    /// The narrowest filter that matches all of its subjects.
    #[must_use]
    pub fn filter(&self) -> String {
        let mut tokens = Vec::new();
        for token in &self.0 {
            let Token::Literal(text) = token else {
                // An attribute may give several tokens.
                tokens.push(">");
                break;
            };
            tokens.push(text);
        }
        tokens.join(".")
    }

    /// The subject of an event.
    #[must_use]
    pub fn subject(&self, event: &Event) -> String {
        let mut subject = String::with_capacity(64);
        for token in &self.0 {
            if !subject.is_empty() {
                subject.push('.');
            }
            match token {
                Token::Literal(text) => subject.push_str(text),
                Token::Attribute(name) => put_tokens(
                    event.get(name).filter(|value| !value.is_empty()).unwrap_or(ABSENT),
                    &mut subject,
                ),
            }
        }
        subject
    }
}

/// Appends a value whose dots separate tokens, except those that would leave one empty.
fn put_tokens(value: &str, subject: &mut String) {
    for (at, char) in value.char_indices() {
        let leaves_empty_token = char == '.' && (subject.ends_with('.') || at + 1 == value.len());
        if leaves_empty_token || matches!(char, '*' | '>') || char.is_whitespace() || char.is_control() {
            subject.extend(char.encode_utf8(&mut [0; 4]).bytes().map(percent_encode_byte));
        } else {
            subject.push(char);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn subject(template: &str, kind: &str) -> String {
        Template::parse(template).unwrap().subject(&Event::new("1", "s", kind, bytes::Bytes::new()).unwrap())
    }

    #[test]
    fn dots_separate_tokens_and_the_rest_stays_text() {
        assert_eq!(subject("bus.b.{type}", "order.created"), "bus.b.order.created");
        assert_eq!(subject("bus.b.{type}", ".a..* >."), "bus.b.%2Ea.%2E%2A%20%3E%2E");
        assert_eq!(subject("in.{tenant}.x.{type}", "t"), "in._.x.t");
    }

    #[test]
    fn a_template_has_a_fixed_start_and_whole_tokens() {
        assert_eq!(Template::parse("in.{tenant}.x").unwrap().filter(), "in.>");
        assert_eq!(Template::parse("in.all").unwrap().filter(), "in.all");
        for refused in ["{type}", "$JS.API.{type}", "a.x{type}", "a.*", "a..b", "a.{Type}", ""] {
            assert!(Template::parse(refused).is_err(), "{refused}");
        }
    }

    proptest! {
        #[test]
        fn every_subject_is_a_literal_within_the_filter(kind in "[a.*> \u{a0}é%]{1,8}") {
            let subject = subject("bus.b.{type}.end", &kind);
            prop_assert!(is_valid_literal(subject.as_bytes()) && subject.starts_with("bus.b.") && subject.ends_with(".end"));
        }
    }
}
