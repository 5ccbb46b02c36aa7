//! The JetStream API: endpoints, errors, documents, publish headers and acks.
//!
//! Everything a client may send or receive on `$JS.>` subjects has its shape here, with the field names,
//! order and omission rules of NATS 2.15. The documents carry no rules beyond syntax, defaults and what one
//! document says about itself; what depends on other streams, consumers or nodes is decided elsewhere.
//!
//! | file | is |
//! |---|---|
//! | [`endpoints`] | the table of `$JS.API` subjects, and the codec of requests that share one |
//! | [`error`] | the table of API errors |
//! | [`call`] | typed requests for clients: subject, body and decoded response |
//! | [`envelope`] | the JSON around every answer, and how requests are read |
//! | [`level`] | which API level a configuration needs, and the reserved metadata keys |
//! | [`stream_config`], [`stream_check`] | a stream's configuration; its defaults and rules |
//! | `options`, `kept_options` | the table of `levee.` keys; which of them a request keeps |
//! | [`stream_metadata`] | mistyped `levee.` keys of a stream |
//! | [`stream_source`] | what a mirrored or sourced stream is called, and which messages are meant |
//! | [`consumer_config`], [`consumer_check`] | a consumer's configuration; its defaults and rules |
//! | [`consumer_extension`] | what Levee's consumers can do beyond NATS's, asked for in metadata |
//! | `consumer_policy` | the options in effect for a consumer: its own, and its stream's defaults |
//! | `dead_letter_request` | the dead-letter subject that a request sets, and the mark of one that its user may not write |
//! | [`consumer_span`] | consumers that span the partitions of a stream |
//! | [`stream_info`], [`consumer_info`], [`account_info`] | what info calls answer |
//! | [`stream_request`], [`consumer_request`], [`message`] | bodies of requests |
//! | [`response`] | bodies of answers that are made of the above |
//! | [`duration_text`], [`size_text`] | durations such as `1h30m`, and sizes such as `1GB` |
//! | [`publish`] | publish headers, and the answer to a publish |
//! | [`pull`] | the next-message request |
//! | [`ack`] | ack payloads and ack subjects |
//! | [`fast_batch`] | reply subjects of fast batches, and what is said on them |
//! | [`advisory`] | events |
//! | [`audit`] | records of who changed or removed what |
//! | [`site`] | standbys, promotion and rejoin between sites |
//! | [`consumer_conflict`] | consumers that a promotion can not keep as they are |
//! | [`backup`], `removal_log` | what `levee backup` reads and restores; the purges and deletes that it repeats |
//! | [`erasure`] | what `levee erase` requests, and a stream's list of its erasures |
//! | [`lanes`] | the largest lanes of a consumer, and why it waits |
//! | [`leader_tags`] | a stream's preference for the servers that lead it |
//! | [`rebalance`] | plans and moves that even out the servers' replicas |
//! | [`recovery`] | recovery from a lost quorum |
//! | [`scrub`] | passes that verify stored data, and the corruption that they find |
//! | [`tiering`] | which messages of a stream stay on local disks, and where its messages are |
//! | [`upgrade`] | the status and result of a rolling upgrade |

pub mod account_info;
pub(crate) mod ack;
pub mod advisory;
pub mod audit;
pub mod backup;
pub mod bucket;
pub mod call;
mod compiled_once;
pub mod compression;
pub mod confirmation;
pub mod consumer_check;
pub(crate) mod consumer_config;
pub(crate) mod consumer_conflict;
pub(crate) mod consumer_extension;
pub mod consumer_info;
pub mod consumer_policy;
pub(crate) mod consumer_request;
pub mod consumer_return;
pub mod consumer_span;
pub mod dead_letter_request;
mod decimal;
pub mod dry_run;
pub mod duration_text;
pub mod endpoints;
pub mod envelope;
pub mod erasure;
pub(crate) mod error;
pub mod fast_batch;
pub mod fsync;
mod json_syntax;
pub mod kept_options;
pub mod key_token;
pub mod lanes;
pub mod leader_tags;
pub mod level;
pub mod message;
pub mod options;
pub mod publish;
pub mod pull;
pub mod rebalance;
pub mod recovery;
pub mod removal_log;
pub mod replicas;
pub mod republish;
pub mod response;
pub mod schedule;
pub mod scrub;
pub mod site;
pub mod size_text;
pub mod skip;
pub mod stream_check;
pub mod stream_config;
pub mod stream_info;
pub mod stream_metadata;
pub(crate) mod stream_request;
pub mod stream_source;
pub mod tiering;
pub mod upgrade;

pub use account_info::{AccountInfo, AccountLimits, ApiStats};
pub use ack::{AckKind, AckReply};
pub use bucket::BucketKind;
pub use call::{Call, ResponseError, Target};
pub use consumer_config::{AckPolicy, ConsumerConfig, DeliverPolicy, PriorityPolicy, ReplayPolicy};
pub use consumer_conflict::{ConflictEffect, ConsumerConflict};
pub use consumer_extension::{Extensions, KeySource};
pub use consumer_info::{ConsumerInfo, PriorityGroupState, SequenceInfo};
pub use consumer_request::{
    ConsumerCreateAction, ConsumerCreateRequest, ConsumerPauseRequest, ConsumerResetRequest, ResetPosition,
    UnpinRequest,
};
pub use consumer_span::SpanState;
pub use endpoints::{Endpoint, Request, Scope};
pub use envelope::{Strictness, parse_request};
pub use error::{ApiError, code};
pub use message::{
    DirectGet, DirectStatus, GetRequest, MessageDeleteRequest, MessageSelector, StoredMessage, UpTo,
};
pub use publish::{PubAck, PublishIntent, RareIntent, Rollup, Ttl, stored_header};
pub use pull::{MalformedPull, PullRequest};
pub use stream_check::{Adjust, ServerLimits, validate_create, validate_update};
pub use stream_config::{
    Compression, ConsumerLimits, DiscardPolicy, ExternalStream, PersistMode, Placement, Republish,
    RetentionPolicy, SourceConsumer, StorageType, StreamConfig, StreamSource, SubjectTransform,
};
pub use stream_info::{
    ClusterInfo, DesiredCluster, DesiredOrigin, DesiredPeer, DesiredStatus, LostMessages, PeerInfo,
    StreamAlternate, StreamInfo, StreamSourceInfo, StreamState,
};
pub use stream_request::{
    MoveRequest, NamesRequest, PeerRequest, PurgeRequest, RestoreRequest, ServerPeerRequest, SnapshotRequest,
    StepDownRequest, StreamConfigRequest, StreamInfoRequest,
};
