//! Error responses, as `application/problem+json` (RFC 9457).

use std::fmt::Display;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use levee_auth::rate_limits::Throttled;
use levee_events::Invalid;
use levee_events::codec::DecodeError;
use levee_protocol::api::{ApiError, code};
use levee_router::local_client::{Refusal, RequestError};
use levee_stream_handle::Error;
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) const MEDIA_TYPE: &str = "application/problem+json";

/// Why a request failed.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Problem {
    /// The name of the status.
    title: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// The cause.
    pub detail: String,
    /// The fields that are wrong.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    errors: Vec<Invalid>,
    /// JetStream's error code, if that is the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub err_code: Option<u16>,
    /// The `Retry-After` of the response.
    #[serde(skip)]
    pub retry_after: Option<Duration>,
}

impl Problem {
    /// A problem with this status.
    pub fn new(status: StatusCode, detail: impl Display) -> Self {
        let is_temporary = matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        Self {
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            detail: detail.to_string(),
            errors: Vec::new(),
            err_code: None,
            retry_after: is_temporary.then_some(Duration::from_secs(1)),
        }
    }

    /// A problem with one or more fields. The detail repeats the first.
    pub(crate) fn of_fields(status: StatusCode, mut errors: Vec<Invalid>) -> Self {
        let problem = Self::new(status, errors.first().map(Invalid::to_string).unwrap_or_default());
        errors.retain(|error| !error.pointer.is_empty());
        Self { errors, ..problem }
    }

    /// 400.
    pub fn bad_request(detail: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    /// 404, for a named thing.
    pub fn not_found(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format_args!("there is no {kind} {name:?}"))
    }

    /// 503: the request may be sent again.
    pub fn unavailable(detail: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    }

    pub(crate) fn conflict(invalid: Invalid) -> Self {
        Self::of_fields(StatusCode::CONFLICT, vec![invalid])
    }

    /// 409: the stream is a standby of one in `site`.
    pub(crate) fn standby(stream: &str, site: &str) -> Self {
        let description = format!("{stream} is a standby in this site; send the request to site {site}");
        ApiError { description, ..ApiError::stream_is_standby(site) }.into()
    }

    /// Whether the stream is fenced or a standby, as it is for a moment during a switchover.
    pub(crate) fn is_elsewhere(&self) -> bool {
        matches!(self.err_code, Some(code::STREAM_FENCED | code::STREAM_IS_STANDBY))
    }

    /// Whether it has this status.
    pub fn is(&self, status: StatusCode) -> bool {
        self.status == status.as_u16()
    }
}

impl From<Invalid> for Problem {
    fn from(invalid: Invalid) -> Self {
        Self::of_fields(StatusCode::BAD_REQUEST, vec![invalid])
    }
}

impl From<DecodeError> for Problem {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Invalid(invalid) => invalid.into(),
            DecodeError::UnknownFormat => Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, error),
            DecodeError::BatchTooLong => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
        }
    }
}

impl From<Throttled> for Problem {
    fn from(throttled: Throttled) -> Self {
        match throttled {
            Throttled::For(wait) => Self {
                retry_after: Some(wait),
                ..Self::new(StatusCode::TOO_MANY_REQUESTS, "the rate limit is exceeded")
            },
            Throttled::BeyondBurst => Self::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the request is larger than the burst of its rate limit; split it",
            ),
        }
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Refused(Refusal::Subject | Refusal::Reply) => {
                Self::new(StatusCode::FORBIDDEN, error)
            }
            RequestError::Refused(Refusal::InvalidSubject) => Self::bad_request(error),
            RequestError::Refused(Refusal::MaxPayload) => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
            RequestError::NoResponders => Self::unavailable("the stream has no leader, or does not exist"),
            RequestError::Closed => Self::unavailable(error),
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error {
            Error::Forbidden(_) => Self::new(StatusCode::FORBIDDEN, error),
            Error::Request(error) => error.into(),
            Error::Api(error) => error.into(),
            Error::Status { .. } | Error::Timeout | Error::Malformed(_) => Self::unavailable(error),
        }
    }
}

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Self {
        let status = match error.err_code {
            code::WRONG_LAST_SEQUENCE | code::WRONG_LAST_SEQUENCE_CONSTANT => StatusCode::PRECONDITION_FAILED,
            code::MESSAGE_EXCEEDS_MAXIMUM | code::ATOMIC_TOO_LARGE => StatusCode::PAYLOAD_TOO_LARGE,
            code::HEADER_EXCEEDS_MAXIMUM => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            // A retry can succeed. A leader change leaves a batch incomplete.
            code::ACCOUNT_RESOURCES_EXCEEDED
            | code::ATOMIC_INCOMPLETE
            | code::ATOMIC_TOO_MANY_INFLIGHT
            | code::MSG_ID_IN_PROCESS => StatusCode::SERVICE_UNAVAILABLE,
            code::BUS_REFUSED | code::BUS_REFUSED_UNMASKED => StatusCode::UNPROCESSABLE_ENTITY,
            code::STREAM_SEALED | code::STREAM_SUBJECT_OVERLAP => StatusCode::CONFLICT,
            // JetStream reports an invalid configuration as 500.
            code::STREAM_INVALID_CONFIG | code::CONSUMER_CREATE_FAILED | code::REPLICAS_NOT_SUPPORTED => {
                StatusCode::BAD_REQUEST
            }
            _ => StatusCode::from_u16(error.code)
                .ok()
                .filter(StatusCode::is_client_error)
                .unwrap_or(StatusCode::SERVICE_UNAVAILABLE),
        };
        Self { err_code: Some(error.err_code), ..Self::new(status, error.description) }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, axum::Json(&self)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        if let Some(wait) = self.retry_after {
            headers.insert(
                header::RETRY_AFTER,
                (wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).max(1).into(),
            );
        }
        if status == StatusCode::UNAUTHORIZED {
            headers
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="levee", Bearer"#));
        }
        response
    }
}
