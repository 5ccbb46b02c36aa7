//! Finds a text in headers and payloads: in any case, and also where JSON has written it with escapes.

use memchr::memmem::Finder;

#[derive(Clone)]
pub(super) struct Text {
    /// In lowercase.
    finder: Finder<'static>,
    /// Both buffers are reused for each message.
    lowercase: Vec<u8>,
    unescaped: Vec<u8>,
}

impl Text {
    pub(super) fn new(text: &str) -> Self {
        let lowercase: String = text.chars().flat_map(char::to_lowercase).collect();
        Self { finder: Finder::new(&lowercase).into_owned(), lowercase: Vec::new(), unescaped: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.finder.needle().is_empty()
    }

    pub(super) fn is_in(&mut self, bytes: &[u8]) -> bool {
        if self.is_empty() || contains(bytes, &self.finder, &mut self.lowercase) {
            return true;
        }
        if memchr::memchr(b'\\', bytes).is_none() {
            return false;
        }
        unescape(bytes, &mut self.unescaped);
        contains(&self.unescaped, &self.finder, &mut self.lowercase)
    }
}

fn contains(bytes: &[u8], part: &Finder<'_>, lowercase: &mut Vec<u8>) -> bool {
    lowercase.clear();
    if part.needle().is_ascii() || bytes.is_ascii() {
        lowercase.extend_from_slice(bytes);
        lowercase.make_ascii_lowercase();
    } else {
        for chunk in bytes.utf8_chunks() {
            chunk.valid().chars().flat_map(char::to_lowercase).for_each(|char| push(lowercase, char));
            lowercase.extend_from_slice(chunk.invalid());
        }
    }
    part.find(lowercase).is_some()
}

/// Replaces JSON's escapes. Any other backslash stays, because the bytes need not be JSON.
fn unescape(mut rest: &[u8], out: &mut Vec<u8>) {
    out.clear();
    while let Some(at) = memchr::memchr(b'\\', rest) {
        out.extend_from_slice(&rest[..at]);
        let (char, length) = escape(&rest[at..]).unwrap_or(('\\', 1));
        push(out, char);
        rest = &rest[at + length..];
    }
    out.extend_from_slice(rest);
}

/// The character that the escape at the start of `bytes` stands for, and the escape's length.
fn escape(bytes: &[u8]) -> Option<(char, usize)> {
    let short = match *bytes.get(1)? {
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        same @ (b'"' | b'\\' | b'/') => char::from(same),
        _ => {
            let units = bytes.as_chunks().0.iter().take(2).map_while(code_unit);
            let char = char::decode_utf16(units).next()?.ok()?;
            return Some((char, char.len_utf16() * UNIT_BYTES));
        }
    };
    Some((short, 2))
}

/// The length of `\uXXXX`.
const UNIT_BYTES: usize = 6;

fn code_unit(escape: &[u8; UNIT_BYTES]) -> Option<u16> {
    let digits = escape.strip_prefix(b"\\u").filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

fn push(out: &mut Vec<u8>, char: char) {
    out.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
}
