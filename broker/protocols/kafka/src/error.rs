//! Kafka's error codes for the broker's errors.

use std::fmt::Display;

pub(crate) use kafka_protocol::ResponseError as Code;
use kafka_protocol::protocol::StrBytes;
use levee_protocol::api::{ApiError, code};

/// A message can quote a client's text, and has a 16-bit length.
const MESSAGE_CHARS_MAX: usize = 1000;

/// Why a request fails for one topic or partition.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    /// For the responses that have room for one.
    pub(crate) message: Option<StrBytes>,
}

impl Refusal {
    pub(crate) fn new(code: Code, why: impl Display) -> Self {
        Self {
            code,
            message: Some(why.to_string().chars().take(MESSAGE_CHARS_MAX).collect::<String>().into()),
        }
    }

    /// The error code and message in the response to an operation.
    pub(crate) fn fields<T>(outcome: &Result<T, Self>) -> (i16, Option<StrBytes>) {
        outcome.as_ref().err().map_or((0, None), |refusal| (refusal.code.code(), refusal.message.clone()))
    }

    /// Producers retry the codes for conditions that can pass, until their delivery timeout.
    pub(crate) fn of_append(error: &ApiError) -> Self {
        let code = match error.err_code {
            code::NOT_AVAILABLE | code::STREAM_FENCED | code::STREAM_NOT_FOUND => Code::NotLeaderOrFollower,
            code::PUBLISH_OUTCOME_UNKNOWN | code::SYNC_SITE_UNCONFIRMED => Code::RequestTimedOut,
            code::STREAM_IS_STANDBY | code::SYNC_SITE_UNREACHABLE | code::TOO_MANY_REQUESTS => {
                Code::NotEnoughReplicas
            }
            code::INSUFFICIENT_RESOURCES | code::ACCOUNT_RESOURCES_EXCEEDED | code::STREAM_STORE_FAILED => {
                Code::KafkaStorageError
            }
            code::MESSAGE_EXCEEDS_MAXIMUM | code::HEADER_EXCEEDS_MAXIMUM => Code::MessageTooLarge,
            code::PRODUCER_OUT_OF_ORDER => Code::OutOfOrderSequenceNumber,
            // A transaction ends before its batches only if the coordinator has aborted it, and has fenced the epoch.
            code::PRODUCER_EPOCH_STALE | code::TRANSACTION_ENDED => Code::InvalidProducerEpoch,
            code::TRANSACTION_REQUIRED => Code::InvalidTxnState,
            _ => Code::InvalidRecord,
        };
        Self::new(code, &error.description)
    }

    /// The coordinator's refusal of a partition, with a code that producers expect of Produce.
    pub(crate) fn of_enlistment(error: Code) -> Self {
        let (code, why) = match error {
            Code::ProducerFenced => (
                Code::InvalidProducerEpoch,
                "the transaction was aborted, or another producer has its transactional id",
            ),
            Code::InvalidTxnState => (error, "the partition was not added to an ongoing transaction"),
            Code::PolicyViolation => (error, "the transaction or the account's transactions are too large"),
            Code::InvalidProducerIdMapping
            | Code::InvalidRequest
            | Code::TransactionalIdAuthorizationFailed => {
                return error.into();
            }
            _ => {
                return Self::new(
                    Code::NotEnoughReplicas,
                    format_args!("the coordinator is not ready: {error}"),
                );
            }
        };
        Self::new(code, why)
    }
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        Self { code, message: None }
    }
}

/// Of a management request.
impl From<levee_stream_handle::Error> for Refusal {
    fn from(error: levee_stream_handle::Error) -> Self {
        let error = match error {
            levee_stream_handle::Error::Api(error) => error,
            levee_stream_handle::Error::Forbidden(_) => {
                return Self::new(Code::TopicAuthorizationFailed, error);
            }
            _ => return Self::new(Code::RequestTimedOut, error),
        };
        let code = match error.err_code {
            code::STREAM_NAME_EXISTS => Code::TopicAlreadyExists,
            code::STREAM_NOT_FOUND => Code::UnknownTopicOrPartition,
            code::STREAM_INVALID_CONFIG => Code::InvalidConfig,
            code::NO_SUITABLE_PEERS | code::REPLICAS_NOT_SUPPORTED => Code::InvalidReplicationFactor,
            code::NOT_AVAILABLE => Code::RequestTimedOut,
            _ => Code::PolicyViolation,
        };
        Self::new(code, error.description)
    }
}
