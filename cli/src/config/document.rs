//! A configuration file that is edited in place. Comments, layout and all bytes outside the changed entry stay.

use std::ops::Range;

use levee_config::grammar::outline::{self, Item, Shape};

/// Each edit parses the file again, so items from before it must not be used after it.
#[derive(Clone)]
pub(super) struct Document {
    name: String,
    bytes: Vec<u8>,
    items: Vec<Item>,
}

impl Document {
    pub(super) fn parse(name: String, bytes: Vec<u8>) -> anyhow::Result<Self> {
        Ok(Self { items: outline::parse(&name, &bytes)?, name, bytes })
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    pub(super) fn items(&self) -> &[Item] {
        &self.items
    }

    /// The entry at a path of keys.
    pub(super) fn find(&self, keys: &[&str]) -> Option<&Item> {
        let (first, rest) = keys.split_first()?;
        rest.iter().try_fold(entry(&self.items, &[first])?, |item, key| entry(children(item), &[key]))
    }

    /// Adds an item at the end of a block or list, on a line of its own if the closing bracket has one.
    pub(super) fn append(&self, parent: &Item, text: &str) -> anyhow::Result<Self> {
        let (close, last) = (parent.span.end - 1, children(parent).last());
        let Some(outer) = self.indent_of(close) else {
            return match last {
                Some(last) => self.splice(last.span.end..last.span.end, &format!(", {text}")),
                None => self.splice(close..close, text),
            };
        };
        let indent = last.and_then(|last| self.indent_of(last.start));
        let indent = indent.map_or_else(|| format!("{outer}  "), str::to_owned);
        let at = close - outer.len();
        let newline = ["\r\n", "\r"].into_iter().find(|ending| self.bytes[..at].ends_with(ending.as_bytes()));
        self.splice(at..at, &format!("{indent}{text}{}", newline.unwrap_or("\n")))
    }

    /// Removes an item with its separator, and its line if nothing else is on it.
    pub(super) fn remove(&self, item: &Item) -> anyhow::Result<Self> {
        let blanks_from =
            |at: usize| at + self.bytes[at..].iter().take_while(|byte| is_blank(**byte)).count();
        let (mut start, mut end) = (item.start, item.span.end);
        let has_separator = matches!(self.bytes.get(blanks_from(end)), Some(b',' | b';'));
        if has_separator {
            end = blanks_from(end) + 1;
        }
        let next = blanks_from(end);
        let newline =
            ["\r\n", "\n", "\r"].into_iter().find(|ending| self.bytes[next..].starts_with(ending.as_bytes()));
        match (self.indent_of(start), newline) {
            (Some(indent), Some(newline)) => (start, end) = (start - indent.len(), next + newline.len()),
            (Some(_), None) => end = next,
            (None, _) if has_separator => end = next,
            (None, _) => {
                let comma = self.bytes[..start].iter().rposition(|byte| !is_blank(*byte));
                start = comma.filter(|at| self.bytes[*at] == b',').unwrap_or(start);
            }
        }
        self.splice(start..end, "")
    }

    /// Replaces the values of items, which are in the order of the file, with strings.
    pub(super) fn set(&self, values: &[(&Item, String)]) -> anyhow::Result<Self> {
        let mut bytes = self.bytes.clone();
        for (item, value) in values.iter().rev() {
            bytes.splice(item.span.clone(), quoted(value).bytes());
        }
        Self::parse(self.name.clone(), bytes)
    }

    fn splice(&self, range: Range<usize>, text: &str) -> anyhow::Result<Self> {
        let mut bytes = self.bytes.clone();
        bytes.splice(range, text.bytes());
        Self::parse(self.name.clone(), bytes)
    }

    /// What precedes this offset on its line, if that is only white space.
    fn indent_of(&self, at: usize) -> Option<&str> {
        let line = self.bytes[..at].rsplit(|byte| matches!(byte, b'\n' | b'\r')).next()?;
        std::str::from_utf8(line).ok().filter(|line| line.chars().all(char::is_whitespace))
    }
}

/// The last entry with one of these keys, which is the one that counts.
pub(super) fn entry<'a>(items: &'a [Item], keys: &[&str]) -> Option<&'a Item> {
    items.iter().rfind(|item| keys.iter().any(|key| item.key.eq_ignore_ascii_case(key)))
}

pub(super) fn children(item: &Item) -> &[Item] {
    match &item.shape {
        Shape::Block(items) | Shape::List(items) => items,
        Shape::Text(_) | Shape::Elsewhere => &[],
    }
}

pub(super) fn text(item: &Item) -> Option<&str> {
    match &item.shape {
        Shape::Text(text) => Some(text),
        Shape::Block(_) | Shape::List(_) | Shape::Elsewhere => None,
    }
}

/// A string of the configuration format.
pub(super) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}
