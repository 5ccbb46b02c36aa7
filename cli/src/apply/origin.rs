//! Where a file describes something. The line is looked up only for an error, by parsing the text again.

use std::fmt;
use std::rc::Rc;

use levee_events::Invalid;
use serde_saphyr::granit_parser::{Event, Parser};

/// A YAML file, or one document of a JSON file.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) file: String,
    /// The lines of the file before `text`.
    pub(super) lines_before: usize,
    pub(super) text: String,
}

/// A place in a source.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    source: Rc<Source>,
    /// The number of documents before this one that are mappings.
    document: usize,
    /// A JSON pointer.
    pointer: String,
}

/// A mapping or a sequence that the parser is in.
struct Open {
    pointer: String,
    next: Next,
}

enum Next {
    Key,
    /// The value of the key with this pointer.
    Value(String),
    Element(usize),
}

impl Origin {
    pub(super) fn new(source: &Rc<Source>, document: usize) -> Self {
        Self { source: Rc::clone(source), document, pointer: String::new() }
    }

    /// The place of a member or an element.
    pub(super) fn child(&self, key: impl fmt::Display) -> Self {
        Self { pointer: joined(&self.pointer, key), ..self.clone() }
    }

    /// Whether it is below this key of its document.
    pub(super) fn is_in_section(&self, section: &str) -> bool {
        self.pointer.split('/').nth(1) == Some(section)
    }

    /// Puts the file, the line and `what` before an error. An [`Invalid`] gets the line of its field.
    pub(super) fn explain(&self, what: impl fmt::Display, error: impl Into<anyhow::Error>) -> anyhow::Error {
        let error = error.into();
        let field = error.downcast_ref::<Invalid>().map_or("", |invalid| invalid.pointer.as_str());
        let place = Self { pointer: format!("{}{field}", self.pointer), ..self.clone() };
        error.context(format!("{place}: {what}"))
    }

    /// Fails if a mapping in the source has a key twice. The JSON parser takes the last one without a word.
    pub(super) fn check_unique_keys(&self) -> anyhow::Result<()> {
        let Source { file, lines_before, text } = &*self.source;
        let options = serde_saphyr::options! { with_snippet: false };
        match serde_saphyr::from_str_with_options::<serde_json::Value>(text, options) {
            Err(serde_saphyr::Error::DuplicateMappingKey { key, location }) => {
                let line = *lines_before as u64 + location.line();
                anyhow::bail!("{file}:{line}: the key {:?} is written twice", key.unwrap_or_default())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The line of the deepest key or element on the way to the pointer. Aliases are not followed.
    fn line(&self) -> Option<usize> {
        let (mut open, mut mappings, mut found) = (Vec::<Open>::new(), 0, None::<(usize, usize)>);
        let wanted = format!("{}/", self.pointer);
        for (event, span) in Parser::new_from_str(&self.source.text).map_while(Result::ok) {
            let (text, inner) = match &event {
                Event::Scalar { value, .. } => (&**value, None),
                Event::Alias { .. } => ("", None),
                Event::MappingStart { .. } => ("", Some(Next::Key)),
                Event::SequenceStart { .. } => ("", Some(Next::Element(0))),
                Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                    open.pop();
                    continue;
                }
                _ => continue,
            };
            mappings += usize::from(open.is_empty() && matches!(inner, Some(Next::Key)));
            let pointer = open.last_mut().map(|parent| parent.advance(text)).unwrap_or_default();
            let is_on_the_way = wanted.strip_prefix(&pointer).is_some_and(|rest| rest.starts_with('/'));
            if mappings == self.document + 1
                && is_on_the_way
                && found.is_none_or(|(depth, _)| pointer.len() > depth)
            {
                found = Some((pointer.len(), span.start.line()));
            }
            open.extend(inner.map(|next| Open { pointer, next }));
        }
        found.map(|(_, line)| self.source.lines_before + line)
    }
}

/// `file:line`.
impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.source.file)?;
        self.line().map_or(Ok(()), |line| write!(out, ":{line}"))
    }
}

impl Open {
    /// The pointer of the next node, whose text is `scalar`. A key has the pointer of its value.
    fn advance(&mut self, scalar: &str) -> String {
        match std::mem::replace(&mut self.next, Next::Key) {
            Next::Key => {
                let pointer = joined(&self.pointer, scalar);
                self.next = Next::Value(pointer.clone());
                pointer
            }
            Next::Value(pointer) => pointer,
            Next::Element(index) => {
                self.next = Next::Element(index + 1);
                joined(&self.pointer, index)
            }
        }
    }
}

fn joined(pointer: &str, key: impl fmt::Display) -> String {
    format!("{pointer}{}", Invalid::at(key, "").pointer)
}
