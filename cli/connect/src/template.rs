//! Text with a record's fields in braces, such as `orders.{topic}`.

use std::borrow::Cow;

use anyhow::{Context as _, ensure};
use levee_protocol::subject::is_valid_literal;
use percent_encoding::percent_encode_byte;

/// The subject token for a field that is missing or empty.
const ABSENT: &str = "_";

/// Looks up a field of a record.
pub(crate) type Fields<'a> = dyn Fn(&str) -> Option<Cow<'a, str>> + 'a;

#[derive(Clone, Debug)]
pub(crate) struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Field(String),
}

impl Template {
    pub(crate) fn parse(mut text: &str) -> anyhow::Result<Self> {
        let mut parts = Vec::new();
        while let Some((before, rest)) = text.split_once('{') {
            let (field, rest) = rest.split_once('}').context("a brace is not closed")?;
            ensure!(!field.is_empty() && !field.contains('{'), "braces must contain the name of a field");
            parts.extend([Part::Text(before.to_owned()), Part::Field(field.to_owned())]);
            text = rest;
        }
        parts.push(Part::Text(text.to_owned()));
        Ok(Self(parts))
    }

    /// Parses the template of a subject. Its start is fixed, so that a record can not choose a system subject.
    pub(crate) fn parse_subject(text: &str) -> anyhow::Result<Self> {
        let template = Self::parse(text)?;
        ensure!(!text.starts_with(['{', '$', '_']), "a subject must not start with a field, $ or _");
        ensure!(
            is_valid_literal(template.subject(&|_| None).as_bytes()),
            "{text:?} is not a subject without wildcards"
        );
        Ok(template)
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Text(_) => None,
            Part::Field(name) => Some(name.as_str()),
        })
    }

    /// Its field, if it has nothing else.
    pub(crate) fn sole_field(&self) -> Option<&str> {
        match &self.0[..] {
            [Part::Text(before), Part::Field(name), Part::Text(after)]
                if before.is_empty() && after.is_empty() =>
            {
                Some(name.as_str())
            }
            _ => None,
        }
    }

    /// The text, in which a missing field is empty.
    pub(crate) fn text(&self, fields: &Fields<'_>) -> String {
        self.render(fields, |value, text| text.push_str(value))
    }

    /// The subject. The dots of a field separate tokens, unless that would leave one empty.
    pub(crate) fn subject(&self, fields: &Fields<'_>) -> String {
        self.render(fields, |value, subject| {
            let value = if value.is_empty() { ABSENT } else { value };
            let has_empty_token = value.split('.').any(str::is_empty);
            for char in value.chars() {
                let is_special = matches!(char, '*' | '>') || char.is_whitespace() || char.is_control();
                if is_special || (char == '.' && has_empty_token) {
                    subject.extend(char.encode_utf8(&mut [0; 4]).bytes().map(percent_encode_byte));
                } else {
                    subject.push(char);
                }
            }
        })
    }

    fn render(&self, fields: &Fields<'_>, put: impl Fn(&str, &mut String)) -> String {
        let mut out = String::with_capacity(64);
        for part in &self.0 {
            match part {
                Part::Text(text) => out.push_str(text),
                Part::Field(name) => put(&fields(name).unwrap_or_default(), &mut out),
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_field_makes_an_invalid_subject() {
        let template = Template::parse_subject("in.{key}.x").unwrap();
        for (value, expected) in [
            ("a.b", "in.a.b.x"),
            ("", "in._.x"),
            (">", "in.%3E.x"),
            ("a b\r\n", "in.a%20b%0D%0A.x"),
            (".a..", "in.%2Ea%2E%2E.x"),
        ] {
            assert_eq!(template.subject(&|_| Some(value.into())), expected);
        }
    }

    #[test]
    fn invalid_subject_templates_are_refused() {
        for text in ["", "{topic}.a", "$JS.API.x", "a.*", "a..b", "a.{b", "a.{}", "a b"] {
            assert!(Template::parse_subject(text).is_err(), "{text}");
        }
    }
}
