//! Where a file describes something. The text is parsed again only for the line of an error, or to tell `null` from no value.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use levee_events::Invalid;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// A YAML file, or one document of a JSON file.
#[derive(Debug)]
pub(super) struct Source {
    file: String,
    /// The lines of the file before `text`.
    lines_before: usize,
    text: String,
    /// The places without a value, by document and pointer.
    omitted: OnceCell<BTreeSet<(usize, String)>>,
}

/// A key, a value or an element in a source.
struct Node {
    /// As in [`Origin`].
    document: usize,
    pointer: String,
    line: usize,
    /// Whether nothing is written there, which YAML reads as `null`.
    is_omitted: bool,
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

impl Source {
    pub(super) fn new(file: &str, lines_before: usize, text: String) -> Rc<Self> {
        Rc::new(Self { file: file.to_owned(), lines_before, text, omitted: OnceCell::new() })
    }

    /// The nodes in the order of the text. Aliases are not followed.
    fn nodes(&self) -> impl Iterator<Item = Node> {
        let (mut open, mut mappings) = (Vec::<Open>::new(), 0_usize);
        Parser::new_from_str(&self.text).map_while(Result::ok).filter_map(move |(event, span)| {
            let (text, inner) = match &event {
                Event::Scalar { value, .. } => (&**value, None),
                Event::Alias { .. } => ("", None),
                Event::MappingStart { .. } => ("", Some(Next::Key)),
                Event::SequenceStart { .. } => ("", Some(Next::Element(0))),
                Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                    open.pop();
                    return None;
                }
                _ => return None,
            };
            mappings += usize::from(open.is_empty() && matches!(inner, Some(Next::Key)));
            let pointer = open.last_mut().map(|parent| parent.advance(text)).unwrap_or_default();
            open.extend(inner.map(|next| Open { pointer: pointer.clone(), next }));
            let is_omitted =
                matches!(event, Event::Scalar { style: ScalarStyle::Plain { implicit: true, .. }, .. });
            let line = self.lines_before + span.start.line();
            Some(Node { document: mappings.checked_sub(1)?, pointer, line, is_omitted })
        })
    }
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
        let Source { file, lines_before, text, .. } = &*self.source;
        let options = serde_saphyr::options! { with_snippet: false };
        match serde_saphyr::from_str_with_options::<serde_json::Value>(text, options) {
            Err(serde_saphyr::Error::DuplicateMappingKey { key, location }) => {
                let line = *lines_before as u64 + location.line();
                anyhow::bail!("{file}:{line}: the key {:?} is written twice", key.unwrap_or_default())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether no value is written here.
    pub(super) fn is_omitted(&self) -> bool {
        let omitted = self.source.omitted.get_or_init(|| {
            self.source
                .nodes()
                .filter(|node| node.is_omitted)
                // The members of a merge key belong to the mapping around it.
                .map(|node| (node.document, node.pointer.replace("/<</", "/")))
                .collect()
        });
        omitted.contains(&(self.document, self.pointer.clone()))
    }

    /// The line of the deepest key or element on the way to the pointer.
    fn line(&self) -> Option<usize> {
        let wanted = format!("{}/", self.pointer);
        let on_the_way = self.source.nodes().filter(|node| {
            node.document == self.document
                && wanted.strip_prefix(&node.pointer).is_some_and(|rest| rest.starts_with('/'))
        });
        on_the_way.min_by_key(|node| Reverse(node.pointer.len())).map(|node| node.line)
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
