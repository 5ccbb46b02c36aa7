//! Splits an expression into tokens.

use super::ParseError;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Token<'a> {
    /// A keyword, a name or an unsigned number.
    Word(&'a str),
    Symbol(&'static str),
    Text(String),
    End,
}

/// Longer symbols come before their prefixes.
const SYMBOLS: [&str; 15] = ["<=", ">=", "<>", "!=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")", ","];

/// The tokens with their offsets. The last one is [`Token::End`].
pub(super) fn tokens(text: &str) -> Result<Vec<(usize, Token<'_>)>, ParseError> {
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let at = text.len() - rest.len();
        let is_word = |char: char| char.is_ascii_alphanumeric() || char == '_';
        let (token, length) = if is_word(first) {
            let length = rest.find(|char| !is_word(char)).unwrap_or(rest.len());
            (Token::Word(&rest[..length]), length)
        } else if matches!(first, '\'' | '"') {
            string(rest, first).ok_or_else(|| ParseError::new(text, at, "unterminated string"))?
        } else {
            let symbol = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol));
            let symbol = symbol.ok_or_else(|| ParseError::new(text, at, format!("unexpected {first:?}")))?;
            (Token::Symbol(symbol), symbol.len())
        };
        tokens.push((at, token));
        rest = rest[length..].trim_start();
    }
    tokens.push((text.len(), Token::End));
    Ok(tokens)
}

/// Reads a string literal. Its quote is escaped by a backslash or by doubling; other backslashes stay, for `LIKE`.
fn string(rest: &str, quote: char) -> Option<(Token<'static>, usize)> {
    let (mut value, mut chars) = (String::new(), rest.char_indices().skip(1).peekable());
    loop {
        let (at, char) = chars.next()?;
        if (char == '\\' || char == quote) && chars.next_if(|(_, next)| *next == quote).is_some() {
            value.push(quote);
        } else if char == quote {
            return Some((Token::Text(value), at + 1));
        } else {
            value.push(char);
            if char == '\\' {
                value.push(chars.next()?.1);
            }
        }
    }
}
