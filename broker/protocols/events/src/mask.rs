//! Removes a trigger's credentials from what its sink has said. Error pages often repeat the request's URL and headers, escaped for
//! JSON, HTML or a URL, and sometimes for several of those in turn.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::resource::secrets::{self, PLACEHOLDER};
use crate::sink::split_url;

/// Shorter values would be found in any text.
const SECRET_BYTES_MIN: usize = 4;
/// A shorter segment of a path is masked only with the whole path, because it is usually a word.
const SEGMENT_BYTES_MIN: usize = 16;
/// How often a text is unescaped.
const ESCAPES_MAX: usize = 3;
/// The most characters between `&` and `;` in an HTML character reference.
const REFERENCE_BYTES_MAX: usize = 10;

/// A trigger's secrets. One may itself look escaped, so each is kept in all its unescaped forms too.
pub struct Secrets(Vec<Vec<u8>>);

impl Secrets {
    /// The secrets in a trigger's document, and the path and the parameters in the URL of its sink.
    #[must_use]
    pub fn of(spec: &Value) -> Self {
        let mut all = Vec::new();
        collect(spec, &secrets::redacted(spec), &mut all);
        let basic = &spec["auth"]["basic"];
        if let Some((user, password)) = basic["username"].as_str().zip(basic["password"].as_str()) {
            all.push(STANDARD.encode(format!("{user}:{password}")));
        }
        let (_, rest) = spec["sink"].as_str().and_then(split_url).unwrap_or_default();
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let segments = path.split('/').filter(|segment| segment.len() >= SEGMENT_BYTES_MIN);
        all.extend(segments.chain([path]).map(str::to_owned));
        let mut short = Vec::new();
        for pair in query.split(['&', '#']) {
            match pair.split_once('=') {
                // It is recognized only with its name.
                Some((_, value)) if value.len() < SECRET_BYTES_MIN => {
                    short.push(pair.bytes().map(fold).collect())
                }
                found => all.push(found.map_or(pair, |(_, value)| value).to_owned()),
            }
        }
        Self(all.iter().flat_map(|secret| forms(secret)).chain(short).collect())
    }

    /// The start of a text, with a placeholder for each secret, and for the `token` that the request had.
    #[must_use]
    pub fn mask(&self, text: &[u8], token: Option<&str>, bytes_max: usize) -> Vec<u8> {
        let of_token = token.map(forms).unwrap_or_default();
        let secrets = || self.0.iter().chain(&of_token);
        let layers = if secrets().next().is_some() { Layer::all(text) } else { Vec::new() };
        let (mut masked, mut at) = (Vec::new(), 0);
        while at < text.len() && masked.len() < bytes_max {
            let end = layers.iter().filter_map(|layer| layer.end_of_secret(at, secrets())).max();
            masked.extend_from_slice(if end.is_some() { PLACEHOLDER.as_bytes() } else { &text[at..=at] });
            at = end.unwrap_or(0).max(at + 1);
        }
        masked.truncate(bytes_max);
        masked
    }
}

/// Adds the strings that clients cannot read back.
fn collect(spec: &Value, redacted: &Value, all: &mut Vec<String>) {
    match spec {
        Value::String(secret) if spec != redacted => {
            all.push(secret.clone());
            // A header may have a scheme before its key.
            all.extend(secret.split_once(' ').map(|(_, key)| key.to_owned()));
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(at, item)| collect(item, &redacted[at], all))
        }
        Value::Object(members) => {
            members.iter().for_each(|(key, member)| collect(member, &redacted[key], all))
        }
        _ => {}
    }
}

fn forms(secret: &str) -> Vec<Vec<u8>> {
    let forms = Layer::all(secret.as_bytes()).into_iter().map(|layer| layer.bytes);
    forms.filter(|form| form.len() >= SECRET_BYTES_MIN).collect()
}

/// A text after some rounds of unescaping. A plus sign is a space here, as in a form.
struct Layer {
    bytes: Vec<u8>,
    /// Where each byte begins in the original, and where that ends.
    origins: Vec<usize>,
}

impl Layer {
    fn all(text: &[u8]) -> Vec<Self> {
        let first =
            Self { bytes: text.iter().copied().map(fold).collect(), origins: (0..=text.len()).collect() };
        std::iter::successors(Some(first), Self::unescaped).take(1 + ESCAPES_MAX).collect()
    }

    /// `None` if nothing is escaped.
    fn unescaped(&self) -> Option<Self> {
        let (mut bytes, mut origins, mut at) = (Vec::new(), Vec::new(), 0);
        while at < self.bytes.len() {
            let length = unescape(&self.bytes[at..], &mut bytes).unwrap_or_else(|| {
                bytes.push(self.bytes[at]);
                1
            });
            origins.resize(bytes.len(), self.origins[at]);
            at += length;
        }
        origins.push(self.origins[at]);
        bytes.iter_mut().for_each(|byte| *byte = fold(*byte));
        (bytes.len() < self.bytes.len()).then_some(Self { bytes, origins })
    }

    /// Where the longest secret ends that begins at this place of the original.
    fn end_of_secret<'a>(&self, at: usize, secrets: impl Iterator<Item = &'a Vec<u8>>) -> Option<usize> {
        let start = self.origins.partition_point(|origin| *origin < at);
        let rest = self.bytes.get(start..).filter(|_| self.origins[start] == at)?;
        let length = secrets.filter(|secret| rest.starts_with(secret)).map(Vec::len).max()?;
        Some(self.origins[start + length])
    }
}

fn fold(byte: u8) -> u8 {
    if byte == b'+' { b' ' } else { byte }
}

/// If the text begins with an escape sequence, appends what it stands for, and returns its length.
fn unescape(text: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let (character, length) = match text {
        [b'%', ..] | [b'\\', b'x', ..] => {
            let start = if text[0] == b'%' { 1 } else { 2 };
            out.push(u8::try_from(number(text.get(start..start + 2)?, 16)?).ok()?);
            return Some(start + 2);
        }
        [b'\\', b'u', ..] => {
            let unit = |at: usize| u16::try_from(number(text.get(at..at + 4)?, 16)?).ok();
            let character = char::decode_utf16([unit(2)?, unit(8).unwrap_or(0)]).next()?.ok()?;
            (character, 6 * character.len_utf16())
        }
        [b'\\', b'n', ..] => ('\n', 2),
        [b'\\', b'r', ..] => ('\r', 2),
        [b'\\', b't', ..] => ('\t', 2),
        [b'\\', sign, ..] if sign.is_ascii_punctuation() => (char::from(*sign), 2),
        [b'&', rest @ ..] => {
            let end = rest.iter().take(REFERENCE_BYTES_MAX + 1).position(|byte| *byte == b';')?;
            (reference(&rest[..end])?, end + 2)
        }
        _ => return None,
    };
    out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    Some(length)
}

/// The character of an HTML reference. The names are those of XML, and of the signs in Base64.
fn reference(name: &[u8]) -> Option<char> {
    match name {
        [b'#', b'x' | b'X', digits @ ..] => char::from_u32(number(digits, 16)?),
        [b'#', digits @ ..] => char::from_u32(number(digits, 10)?),
        b"amp" => Some('&'),
        b"lt" => Some('<'),
        b"gt" => Some('>'),
        b"quot" => Some('"'),
        b"apos" => Some('\''),
        b"plus" => Some('+'),
        b"sol" => Some('/'),
        b"equals" => Some('='),
        _ => None,
    }
}

fn number(digits: &[u8], radix: u32) -> Option<u32> {
    u32::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn masked(spec: &Value, text: &str) -> String {
        String::from_utf8(Secrets::of(spec).mask(text.as_bytes(), Some("t0ken/="), 100)).unwrap()
    }

    #[test]
    fn a_secret_is_masked_however_it_is_escaped() {
        let spec = json!({"auth": {"basic": {"username": "u", "password": "a/b+c=&\"ü😀%41"}}});
        for text in [
            "a/b+c=&\"ü😀%41",
            r#"a\/b+c=&\"ü😀%41"#,
            r#"a/b\u002Bc\u003d\u0026\"\u00fc\ud83d\ude00%41"#,
            r#"a\\\/b+c=&\\\"ü😀%41"#,
            "a%2Fb%2bc%3D%26%22%C3%BC%F0%9F%98%80%2541",
            "a&#x2F;b&#43;c&equals;&amp;&quot;&#252;😀%41",
            r#"a/b+c=\u0026amp;\u0026quot;ü😀%41"#,
            "t0ken%252F%253D",
        ] {
            assert_eq!(masked(&spec, &format!("<{text}&gt; 100%")), "<[redacted]&gt; 100%", "{text}");
        }
    }

    #[test]
    fn all_kinds_of_credentials_are_masked() {
        let spec = json!({
            "sink": "https://example.com/?v=1&pin=12&key=in%2Fquery",
            "auth": {"basic": {"username": "shop", "password": "pw"}, "headers": {"x-key": "Key in-header"}},
        });

        let text = masked(&spec, "Basic c2hvcDpwdw== in-header in/query pin=12 t0ken/= 12 shop");

        assert_eq!(text, "Basic [redacted] [redacted] [redacted] [redacted] [redacted] 12 shop");
    }

    #[test]
    fn a_path_and_its_long_segments_are_masked() {
        let spec = json!({"sink": "https://example.com/hooks/0123456789abcdef"});

        let text = masked(&spec, "POST /hooks/0123456789abcdef: no hooks with 0123456789abcdef");

        assert_eq!(text, "POST [redacted]: no hooks with [redacted]");
    }

    #[test]
    fn a_secret_across_the_limit_is_not_shown_in_part() {
        let text = masked(&json!({"auth": {"bearer": "hush-hush"}}), &(".".repeat(96) + "hush-hush"));

        assert_eq!(text, ".".repeat(96) + "[red");
    }
}
