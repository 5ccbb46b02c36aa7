//! Where the entries of one file are, so that a tool can change one and keep all other bytes. Includes and variables are not
//! followed.

use std::ops::Range;

use super::{Inside, Parser, Problem, Session, Source, Value, parse_file};

/// An entry of a block, or a value of a list.
#[derive(Clone, Debug)]
pub struct Item {
    /// Empty in a list.
    pub key: String,
    /// The offset of the key, or in a list of the value.
    pub start: usize,
    /// The bytes of the value, with its quotes or brackets.
    pub span: Range<usize>,
    /// The value.
    pub shape: Shape,
}

/// A value as it is written.
#[derive(Clone, Debug)]
pub enum Shape {
    /// `{ .. }`
    Block(Vec<Item>),
    /// `[ .. ]`
    List(Vec<Item>),
    /// A string, a number or a boolean.
    Text(String),
    /// A variable or an include.
    Elsewhere,
}

/// The entries of the file `path`, which holds `text`. Repeated keys are all there.
pub fn parse(path: &str, text: &[u8]) -> Result<Vec<Item>, Problem> {
    let source = Alone { path, text };
    // This reports all mistakes and bounds the depth, so the walk below sees only well-formed text.
    parse_file(path, &source)?;
    let mut session = Session { source: &source, files: Vec::new(), scopes: Vec::new(), values: 0 };
    let mut parser = Parser::new(&mut session, path.into(), text);
    // Offsets include a byte order mark.
    (parser.at, parser.text) = (text.len() - parser.text.len(), text);
    parser.skip_blank()?;
    let mut items = Vec::new();
    if parser.peek() == Some(b'{') {
        items = parser.enclosed_items(Inside::Block)?;
    }
    items.extend(parser.items(Inside::File)?);
    Ok(items)
}

impl Parser<'_, '_> {
    fn enclosed_items(&mut self, inside: Inside) -> Result<Vec<Item>, Problem> {
        self.advance();
        let items = self.items(inside)?;
        self.advance();
        Ok(items)
    }

    fn items(&mut self, inside: Inside) -> Result<Vec<Item>, Problem> {
        let mut items = Vec::new();
        self.skip_separators()?;
        while !matches!(self.peek(), None | Some(b'}' | b']')) {
            items.push(self.item(inside)?);
            self.skip_separators()?;
        }
        Ok(items)
    }

    fn item(&mut self, inside: Inside) -> Result<Item, Problem> {
        let start = self.at;
        let (key, is_quoted) = if inside == Inside::List { (String::new(), true) } else { self.key()? };
        let is_include =
            !is_quoted && key.eq_ignore_ascii_case("include") && matches!(self.peek(), Some(b' ' | b'\t'));
        self.skip_whitespace();
        if inside != Inside::List && matches!(self.peek(), Some(b':' | b'=')) {
            self.advance();
            self.skip_whitespace();
        }
        let value = self.at;
        let shape = match self.peek() {
            Some(quote @ (b'"' | b'\'')) => Shape::Text(self.quoted(quote)?),
            _ if is_include => Shape::Text(self.bare(self.position())?),
            Some(b'{') => Shape::Block(self.enclosed_items(Inside::Block)?),
            Some(b'[') => Shape::List(self.enclosed_items(Inside::List)?),
            Some(b'(') => match self.block_string()? {
                Value::Text(text) => Shape::Text(text),
                _ => Shape::Elsewhere,
            },
            _ => match self.bare_value(inside)? {
                (text, false) if text.starts_with('$') && !text.starts_with("$2a$") => Shape::Elsewhere,
                (text, _) => Shape::Text(text),
            },
        };
        Ok(Item {
            key,
            start,
            span: value..self.at,
            shape: if is_include { Shape::Elsewhere } else { shape },
        })
    }
}

/// One file, for which all other files and all variables are empty.
struct Alone<'a> {
    path: &'a str,
    text: &'a [u8],
}

impl Source for Alone<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        Ok(if path == self.path { self.text.to_vec() } else { Vec::new() })
    }

    fn variable(&self, _: &str) -> Option<String> {
        Some(String::new())
    }
}
