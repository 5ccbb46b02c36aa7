//! The failures of AWS services. Their statuses say little: throttling and expired credentials are often a 400, and a function's error
//! or a failed entry of a batch is a 200.

use std::borrow::Cow;

use quick_xml::Reader;
use quick_xml::events::Event;
use serde_json::Value;

use crate::dispatch::Cause;

/// What botocore retries as throttling, apart from the names that contain [`THROTTLED_PART`].
const THROTTLED: [&str; 8] = [
    "BandwidthLimitExceeded",
    "LimitExceededException",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "SlowDown",
    "TooManyRequestsException",
    "TransactionInProgressException",
];
const THROTTLED_PART: [&str; 2] = ["Throttl", "ThroughputExceeded"];
/// The beginnings of the names of errors that pass by themselves.
const TRANSIENT: [&str; 6] = [
    "EFSIO",
    "InternalError",
    "InternalException",
    "InternalFailure",
    "RequestTimeout",
    "ServiceUnavailable",
];
/// Those of credentials that AWS does not accept.
const CREDENTIALS: [&str; 9] = [
    "ExpiredToken",
    "IncompleteSignature",
    "InvalidAccessKeyId",
    "InvalidClientTokenId",
    "InvalidSignature",
    "InvalidToken",
    "RequestExpired",
    "SignatureDoesNotMatch",
    "UnrecognizedClient",
];
/// Those of a target that is missing or forbidden.
const TARGET: [&str; 6] = [
    "AWS.SimpleQueueService.NonExistentQueue",
    "AccessDenied",
    "KMS",
    "Kms",
    "QueueDoesNotExist",
    "ResourceNotFound",
];
/// For each service with batches, the list of their results, and the field that a failed entry has.
const BATCHES: [(&str, &str, &str); 4] = [
    ("events", "Entries", "ErrorCode"),
    ("firehose", "RequestResponses", "ErrorCode"),
    ("kinesis", "Records", "ErrorCode"),
    ("sqs", "Failed", "Code"),
];
const NAME_BYTES_MAX: usize = 80;

/// The response to a signed request.
pub struct Response<'a> {
    /// The service that the request was signed for.
    pub service: &'a str,
    /// The HTTP status.
    pub status: u16,
    /// The header `x-amzn-errortype`.
    pub error_type: Option<&'a str>,
    /// Whether it has the header `x-amz-function-error`.
    pub has_function_error: bool,
    /// Its body.
    pub body: &'a [u8],
}

/// A failure that AWS has named.
#[derive(Debug, Eq, PartialEq)]
pub struct Error {
    /// The status that a webhook would have given it.
    pub status: u16,
    /// What it is about.
    pub cause: Cause,
    /// Whether other credentials could succeed.
    pub is_of_credentials: bool,
    /// A sentence with the error's type.
    pub reason: String,
}

impl Response<'_> {
    /// `None` if the status says all that is known.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        let json: Value = serde_json::from_slice(self.body).unwrap_or_default();
        if self.has_function_error {
            let name = json["errorType"].as_str().and_then(name).map(|name| format!(" with {name}"));
            let reason = format!("the function has failed{}", name.unwrap_or_default());
            return Some(Error { status: 502, cause: Cause::Ambiguous, is_of_credentials: false, reason });
        }
        if (200..300).contains(&self.status) {
            let errors = self.failed_entries(&json).into_iter().map(|code| {
                let name = name(&code).unwrap_or("an error");
                Error::new(name, 400, format!("AWS has refused an entry with {name}"))
            });
            // A retry is worth it if any entry can succeed.
            return errors.max_by_key(|error| error.status);
        }
        let in_json = ["__type", "code", "Code"].into_iter().find_map(|field| json[field].as_str());
        let code = self.error_type.or(in_json).map(Cow::from).or_else(|| xml_codes(self.body).next())?;
        let name = name(&code)?;
        Some(Error::new(name, self.status, format!("AWS responded with {} {name}", self.status)))
    }

    fn failed_entries<'a>(&'a self, json: &'a Value) -> Vec<Cow<'a, str>> {
        if json.is_null() && matches!(self.service, "sns" | "sqs") {
            // In the XML of their results, only a failed entry has a code.
            return xml_codes(self.body).collect();
        }
        let batches = BATCHES.iter().filter(|(service, ..)| *service == self.service);
        let codes = batches.flat_map(|(_, list, field)| {
            json[*list].as_array().into_iter().flatten().filter_map(move |entry| entry[*field].as_str())
        });
        codes.filter(|code| !code.is_empty()).map(Cow::from).collect()
    }
}

impl Error {
    fn new(name: &str, status: u16, reason: String) -> Self {
        let is_among = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
        let is_of_credentials = is_among(&CREDENTIALS);
        let (status, cause) =
            if THROTTLED.contains(&name) || THROTTLED_PART.iter().any(|part| name.contains(part)) {
                (429, Cause::Throttled)
            } else if is_among(&TRANSIENT) && status != 503 {
                (status.max(500), Cause::Unavailable)
            } else if is_of_credentials || is_among(&TARGET) {
                (status, Cause::Unavailable)
            } else {
                (status, Cause::of_status(status))
            };
        Self { status, cause, is_of_credentials, reason }
    }
}

/// An error's name without the namespace before it and the URL after it. Other text is not repeated in logs.
fn name(text: &str) -> Option<&str> {
    let name = text.split(':').next()?.rsplit('#').next()?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte));
    (is_name && (1..=NAME_BYTES_MAX).contains(&name.len())).then_some(name)
}

/// The contents of each `Code` element, up to where the body is cut off.
fn xml_codes(body: &[u8]) -> impl Iterator<Item = Cow<'_, str>> {
    let mut reader = Reader::from_reader(body);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) if tag.local_name().as_ref() == "Code" => {
                    return Some(reader.read_text(tag.name()).ok()?.into_inner());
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

    fn response<'a>(service: &'a str, status: u16, body: &'a str) -> Response<'a> {
        Response { service, status, error_type: None, has_function_error: false, body: body.as_bytes() }
    }

    fn judged(response: &Response<'_>) -> Option<(u16, Cause)> {
        response.error().map(|error| (error.status, error.cause))
    }

    #[test]
    fn the_name_of_an_error_is_found_in_each_protocol() {
        let in_header = Response { error_type: Some("SlowDown:http://internal/"), ..response("s", 400, "") };
        let in_json = response("s", 400, r#"{"__type": "com.amazonaws.s#SlowDown"}"#);
        let in_xml =
            response("s", 400, "<ErrorResponse><Error><Code>SlowDown</Code></Error></ErrorResponse>");

        for response in [in_header, in_json, in_xml] {
            assert_eq!(judged(&response), Some((429, Cause::Throttled)));
            assert_eq!(response.error().unwrap().reason, "AWS responded with 400 SlowDown");
        }
        assert_eq!(judged(&response("s", 400, r#"{"__type": "two\nlines"}"#)), None);
    }

    #[test]
    fn the_name_decides_before_the_status() {
        for (name, status, expected) in [
            ("EC2ThrottledException", 502, (429, Cause::Throttled)),
            ("EFSIOException", 410, (500, Cause::Unavailable)),
            ("ExpiredTokenException", 400, (400, Cause::Unavailable)),
            ("ValidationException", 400, (400, Cause::Ambiguous)),
            ("RequestTooLargeException", 413, (413, Cause::Invalid)),
        ] {
            assert_eq!(
                judged(&Response { error_type: Some(name), ..response("s", status, "") }),
                Some(expected)
            );
        }
    }

    #[test]
    fn a_failed_entry_fails_its_request() {
        let mixed = r#"{"Entries": [{"EventId": "1"}, {"ErrorCode": "InternalFailure"}, {"ErrorCode": "MalformedDetail"}]}"#;
        let sns = "<Failed><member><Code>InvalidParameter</Code></member></Failed>";

        assert_eq!(judged(&response("events", 200, mixed)), Some((500, Cause::Unavailable)));
        assert_eq!(judged(&response("sns", 200, sns)), Some((400, Cause::Ambiguous)));
        assert_eq!(judged(&response("kinesis", 200, r#"{"Records": [{"ShardId": "1"}]}"#)), None);
        assert_eq!(judged(&response("lambda", 200, mixed)), None, "a function may return anything");
    }

    #[test]
    fn the_error_of_a_function_may_be_the_events() {
        let failed =
            Response { has_function_error: true, ..response("lambda", 200, r#"{"errorType": "KeyError"}"#) };

        assert_eq!(judged(&failed), Some((502, Cause::Ambiguous)));
        assert_eq!(failed.error().unwrap().reason, "the function has failed with KeyError");
    }

    #[test]
    fn codes_are_found_in_xml_that_is_cut_off_and_not_in_comments() {
        let body = "<R xmlns='aws'><!-- <Code>No</Code> --><Code>A</Code><Code >B</Code><Code>C";

        assert_eq!(xml_codes(body.as_bytes()).collect::<Vec<_>>(), ["A", "B"]);
    }
}
