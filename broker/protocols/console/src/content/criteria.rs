//! What a search looks for in the headers and payload of a message. ASCII letters match in either case.

use levee_gateway::Problem;
use levee_protocol::wire::headers::HeaderBlock;
use memchr::memmem::Finder;
use serde::Deserialize;

const TEXT_BYTES_MAX: usize = 1024;

/// The query parameters of a search. An empty one matches everything.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Wanted {
    /// A part of the payload.
    payload: String,
    /// The name of a header.
    header: String,
    /// A part of that header's value, or of any header's.
    value: String,
}

#[derive(Clone)]
pub(super) struct Criteria {
    payload: Finder<'static>,
    header: String,
    value: Finder<'static>,
    /// Reused for the text that is searched, in lowercase.
    lowercase: Vec<u8>,
}

impl Criteria {
    /// `None` if every message matches.
    pub(super) fn of(Wanted { payload, header, value }: Wanted) -> Result<Option<Self>, Problem> {
        let texts = [("payload", &payload), ("header", &header), ("value", &value)];
        if let Some((name, _)) = texts.iter().find(|(_, text)| text.len() > TEXT_BYTES_MAX) {
            return Err(Problem::bad_request(format_args!(
                "{name}: expected at most {TEXT_BYTES_MAX} bytes"
            )));
        }
        if header.contains(':') {
            return Err(Problem::bad_request("header: a name has no colon; give the rest as the value"));
        }
        if texts.iter().all(|(_, text)| text.is_empty()) {
            return Ok(None);
        }
        let finder = |text: &str| Finder::new(&text.to_ascii_lowercase()).into_owned();
        Ok(Some(Self { payload: finder(&payload), header, value: finder(&value), lowercase: Vec::new() }))
    }

    pub(super) fn matches(&mut self, header_block: &[u8], payload: &[u8]) -> bool {
        let Self { header, value, lowercase, .. } = self;
        let is_any_header = header.is_empty();
        let has_header = (is_any_header && value.needle().is_empty())
            || HeaderBlock(header_block).iter().any(|(name, text)| {
                (is_any_header || name.eq_ignore_ascii_case(header.as_bytes()))
                    && contains(text, value, lowercase)
            });
        has_header && contains(payload, &self.payload, &mut self.lowercase)
    }
}

fn contains(text: &[u8], part: &Finder<'_>, lowercase: &mut Vec<u8>) -> bool {
    if part.needle().is_empty() {
        return true;
    }
    lowercase.clear();
    lowercase.extend_from_slice(text);
    lowercase.make_ascii_lowercase();
    part.find(lowercase).is_some()
}
