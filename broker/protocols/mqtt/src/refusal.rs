//! Refusals that a retry cannot cure. They end one message, and its connection goes on.

use levee_protocol::api::{ApiError, code};

use crate::packet::reason;
use crate::store::StoreError;

/// Why a message is refused.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct Refusal {
    /// The reason code of its PUBACK or PUBREC. MQTT 3.1.1 has none.
    pub(crate) code: u8,
    pub(crate) cause: String,
    /// A transform should have masked the message, so its payload must not be kept.
    pub(crate) is_unmasked: bool,
}

impl Refusal {
    /// `None` if the error is about the stream, so that the client has to send the message again.
    pub(crate) fn of(error: &StoreError) -> Option<Self> {
        let StoreError::Refused(error) = error else { return None };
        let code = match error.err_code {
            code::MESSAGE_EXCEEDS_MAXIMUM | code::HEADER_EXCEEDS_MAXIMUM => reason::QUOTA_EXCEEDED,
            // They have the status 400, but any other message would get them too.
            code::ACCOUNT_RESOURCES_EXCEEDED | code::STREAM_SEALED => return None,
            other if error.code == 400 || other == ApiError::rollup_failed("").err_code => {
                reason::IMPLEMENTATION_SPECIFIC_ERROR
            }
            _ => return None,
        };
        let is_unmasked = error.err_code == code::BUS_REFUSED_UNMASKED;
        Some(Self { code, cause: error.reportable().to_owned(), is_unmasked })
    }

    pub(crate) fn over_max_payload(bytes: usize, max: usize) -> Self {
        Self {
            code: reason::QUOTA_EXCEEDED,
            cause: format!("{bytes} bytes exceed the max_payload of {max}"),
            is_unmasked: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_about_the_message_ends_it() {
        let code = |error| Refusal::of(&StoreError::Refused(error)).map(|refusal| refusal.code);

        assert_eq!(code(ApiError::message_exceeds_maximum()), Some(0x97));
        assert_eq!(code(ApiError::stream_not_match()), Some(0x83));
        assert_eq!(code(ApiError::rollup_failed("not permitted")), Some(0x83));
        for error in [
            ApiError::account_resources_exceeded(),
            ApiError::stream_sealed(),
            ApiError::stream_store_failed("maximum messages exceeded"),
            ApiError::too_many_requests(),
            ApiError::not_available(),
        ] {
            assert_eq!(code(error), None);
        }
    }
}
