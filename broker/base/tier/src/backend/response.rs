//! What the responses of an S3 server mean. A proxy in front of it may have sent them instead.

use std::fmt;
use std::ops::Range;

use http::{HeaderMap, StatusCode};
use levee_protocol::time::Timestamp;
use object_store::path::Path;
use quick_xml::Reader;
use quick_xml::events::Event;

/// The characters of the store's explanation that an error shows.
const TEXT_CHARS_MAX: usize = 400;
/// The codes with which S3 reports a request that was damaged or delayed on its way, although their status is 400.
const TRANSIENT_CODES: [&str; 4] =
    ["RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch"];
/// The storage classes whose objects can not be read at once. `GLACIER_IR` is not one of them.
const ARCHIVE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];
/// Replaces the `ETag` of such an object in a listing, because `object_store` drops the storage class.
pub(super) const ARCHIVED: &str = "archived";

/// How a bucket keeps an object, as the response to a read shows it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Retention {
    /// Whether a deletion only hides it, because the bucket keeps versions.
    pub is_versioned: bool,
    /// When its Object Lock ends. S3 shows that only with the permission `s3:GetObjectRetention`.
    pub locked_until: Option<Timestamp>,
    /// When a lifecycle rule deletes it, in the store's words.
    pub expires: Option<String>,
}

impl Retention {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let expiry_date =
            |text: &str| Some(text.split_once("expiry-date=\"")?.1.split_once('"')?.0.to_owned());
        Self {
            is_versioned: header("x-amz-version-id").is_some_and(|id| !matches!(id, "" | "null")),
            locked_until: header("x-amz-object-lock-retain-until-date")
                .and_then(|text| Timestamp::parse(text).ok()),
            expires: header("x-amz-expiration").and_then(expiry_date),
        }
    }
}

/// A response with another status than 2xx.
#[derive(Debug, thiserror::Error)]
pub(super) struct Rejection {
    /// The method and the path.
    request: String,
    pub(super) status: StatusCode,
    /// Empty unless the body is an error document of S3.
    code: String,
    message: String,
}

impl Rejection {
    /// Keeps only the code and the message of an error document. The rest of it may quote the request's session `token`.
    pub(super) fn new(request: String, status: StatusCode, body: &str, token: Option<&str>) -> Self {
        let shown = |text: &str| {
            let text = text.trim();
            let text = token.map_or_else(|| text.to_owned(), |token| text.replace(token, "[token]"));
            let printable = text.chars().map(|char| if char.is_control() { ' ' } else { char });
            printable.take(TEXT_CHARS_MAX).collect::<String>()
        };
        let message = text_of(body, "Message").or_else(|| body.split('<').next().map(str::to_owned));
        let [code, message] = [text_of(body, "Code"), message].map(|text| shown(&text.unwrap_or_default()));
        Self { request, status, code, message }
    }

    /// Whether the store itself says that it has no such object.
    pub(super) fn is_no_such_key(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.code == "NoSuchKey"
    }

    /// Whether a checksum may cure it. Each store has its own code for that, but all use the status 400.
    pub(super) fn may_lack_checksum(&self) -> bool {
        self.status == StatusCode::BAD_REQUEST && self.is_permanent()
    }

    /// Whether the same request would fail again. A proxy responds with a plain 404 while it has no backend.
    pub(super) fn is_permanent(&self) -> bool {
        match self.status.as_u16() {
            404 => !self.code.is_empty(),
            408 | 409 | 429 => false,
            300..=499 | 501 => !TRANSIENT_CODES.contains(&self.code.as_str()),
            _ => false,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.request, self.status)?;
        let mut details = [&self.code, &self.message].into_iter().filter(|text| !text.is_empty());
        details.try_for_each(|text| write!(out, ": {text}"))
    }
}

/// A response with the status 200 that `object_store` would accept, although it does not answer the request.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum FalseSuccess {
    #[error("the response to an upload is not from an S3 server")]
    NoReceipt,
    #[error("the response to a listing is not from an S3 server")]
    NoListing,
    #[error("a listing is truncated and has no continuation token; the store must support ListObjectsV2")]
    PartialListing,
}

/// S3 confirms an upload without a body. A proxy's maintenance page has the status 200 and an `ETag` too.
pub(super) fn check_receipt(body: &str) -> Result<(), FalseSuccess> {
    if body.trim().is_empty() { Ok(()) } else { Err(FalseSuccess::NoReceipt) }
}

/// Corrects a page of a listing for `object_store`. That takes any document for an empty listing, takes the folder object
/// `a/` for an object `a`, and fails on a key such as `a//b`. Levee writes no such keys, so they are left out. Archived
/// objects get the tag [`ARCHIVED`].
pub(super) fn clean_listing(page: &str) -> Result<String, FalseSuccess> {
    if elements(page, |name| name.starts_with("ListBucket") || name == "IsTruncated").next().is_none() {
        return Err(FalseSuccess::NoListing);
    }
    // It would pass for the last page, and a prune would delete the parts of the backups after it.
    if text_of(page, "IsTruncated").is_some_and(|text| text.trim() == "true")
        && text_of(page, "NextContinuationToken").is_none_or(|token| token.is_empty())
    {
        return Err(FalseSuccess::PartialListing);
    }
    let (mut cleaned, mut copied) = (String::new(), 0);
    for entry in elements(page, |name| matches!(name, "Contents" | "CommonPrefixes")) {
        let text = &page[entry.clone()];
        if let Some(replacement) = if is_foreign(text) { Some(String::new()) } else { tag_if_archived(text) }
        {
            cleaned.push_str(&page[copied..entry.start]);
            cleaned.push_str(&replacement);
            copied = entry.end;
        }
    }
    Ok(cleaned + &page[copied..])
}

fn tag_if_archived(entry: &str) -> Option<String> {
    text_of(entry, "StorageClass").filter(|class| ARCHIVE_CLASSES.contains(&class.trim()))?;
    let kept: String =
        ["Key", "Size", "LastModified"].into_iter().filter_map(|name| element(entry, name)).collect();
    Some(format!("<Contents>{kept}<ETag>{ARCHIVED}</ETag></Contents>"))
}

/// Whether an entry of a listing has a name that Levee cannot have written.
fn is_foreign(entry: &str) -> bool {
    let has = |name, fails: fn(&str) -> bool| {
        element(entry, name).is_some_and(|element| text(element).is_none_or(|text| fails(&text)))
    };
    has("Key", |key| key.ends_with('/') || Path::parse(key).is_err())
        || has("Prefix", |prefix| Path::parse(prefix).is_err())
}

fn text_of(document: &str, name: &str) -> Option<String> {
    text(element(document, name)?)
}

fn text(element: &str) -> Option<String> {
    quick_xml::de::from_str(element).ok()
}

/// The first element of this name, with its tags.
fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(&document[elements(document, |found| found == name).next()?])
}

/// Where the elements with a wanted name are, up to the first syntax error.
fn elements(document: &str, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = Range<usize>> {
    let mut reader = Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().allow_dangling_amp = true;
    // The reader's own positions do not count a byte order mark.
    let position = |reader: &Reader<&[u8]>| document.len() - reader.get_ref().len();
    std::iter::from_fn(move || {
        loop {
            let start = position(&reader);
            match reader.read_event().ok()? {
                Event::Start(tag) if is_wanted(tag.local_name().as_ref()) => {
                    reader.read_to_end(tag.name()).ok()?;
                    return Some(start..position(&reader));
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(status: u16, body: &str) -> Rejection {
        Rejection::new("GET /b/a".to_owned(), StatusCode::from_u16(status).unwrap(), body, Some("secret"))
    }

    #[test]
    fn an_error_has_the_explanation_of_the_store_and_no_token() {
        let document = "<?xml?><Error><Code>InvalidToken</Code><Message>&quot;secret&quot; is\nold</Message>\
                        <Request>secret</Request></Error>";

        let texts = [(400, document), (404, "no page\n"), (502, "<html>secret</html>")]
            .map(|(status, body)| rejection(status, body).to_string());

        assert_eq!(
            texts,
            [
                "GET /b/a: 400 Bad Request: InvalidToken: \"[token]\" is old",
                "GET /b/a: 404 Not Found: no page",
                "GET /b/a: 502 Bad Gateway"
            ]
        );
    }

    #[test]
    fn only_a_refusal_is_permanent() {
        let is_permanent =
            |(status, code): (u16, &str)| rejection(status, &format!("<Code>{code}</Code>")).is_permanent();
        let permanent = [(403, "AccessDenied"), (404, "NoSuchBucket"), (301, "PermanentRedirect"), (413, "")];
        let transient = [(404, ""), (400, "RequestTimeout"), (429, ""), (503, "SlowDown")];

        assert_eq!((permanent.map(is_permanent), transient.map(is_permanent)), ([true; 4], [false; 4]));
    }

    #[test]
    fn a_listing_loses_only_the_keys_that_levee_cannot_have_written() {
        let page = |keys: &[&str], prefixes: &[&str]| {
            let keys = keys.iter().map(|key| format!("<Contents><Key>{key}</Key></Contents>"));
            let prefixes = prefixes
                .iter()
                .map(|name| format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"));
            format!("<ListBucketResult>{}</ListBucketResult>", keys.chain(prefixes).collect::<String>())
        };

        let cleaned =
            clean_listing(&page(&["a/", "a//b", "a/b", "a/../b", "a/&#x9;", "a/c"], &["a//", "a/d/"]));

        assert_eq!(cleaned.unwrap(), page(&["a/b", "a/c"], &["a/d/"]));
    }

    #[test]
    fn only_a_listing_that_is_whole_or_continues_is_accepted() {
        let truncated = "<IsTruncated>true</IsTruncated>";
        let continued = format!("{truncated}<NextContinuationToken>a</NextContinuationToken>");

        let errors = ["<html>Back soon</html>", truncated, &continued].map(|page| clean_listing(page).err());

        assert_eq!(errors, [Some(FalseSuccess::NoListing), Some(FalseSuccess::PartialListing), None]);
    }

    #[test]
    fn any_spelling_of_xml_is_read() {
        let error = "<Error><!-- <Code>No</Code> --><Code a='b'>Slow</Code><Message>s&#x65;cret <![CDATA[<&>]]></Message></Error>";
        let page = |entry: &str| {
            format!(
                "\u{feff}<?xml version='1.0'?>\n<ListBucketResult xmlns='s3'>\n <Prefix/>\n {entry}\n \
                 <Contents><Key>r&amp;d/\u{fc}</Key></Contents></ListBucketResult>"
            )
        };

        assert_eq!(rejection(400, error).to_string(), "GET /b/a: 400 Bad Request: Slow: [token] <&>");
        for key in ["a&#47;", "a&#0;", "<![CDATA[a//b]]>"] {
            assert_eq!(
                clean_listing(&page(&format!("<Contents >\n<Key>{key}</Key></Contents>"))),
                Ok(page(""))
            );
        }
    }

    #[test]
    fn empty_elements_and_mentions_of_a_listing_do_not_mislead() {
        let pages = [
            "<ListBucketResult/>",
            "<Error><Message>s3:ListBucket is denied</Message></Error>",
            "<ListBucketResult><IsTruncated> true </IsTruncated><NextContinuationToken/></ListBucketResult>",
        ];

        let errors = pages.map(|page| clean_listing(page).err());

        assert_eq!(errors, [None, Some(FalseSuccess::NoListing), Some(FalseSuccess::PartialListing)]);
    }
}
