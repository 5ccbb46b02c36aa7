//! The options that have no field in [`Config`]. Programs build that struct and its blocks by their fields, so they cannot grow.

use std::time::Duration;

use levee_protocol::api::envelope::Strictness;

use crate::Config;
use crate::default_jetstream::JetStreamChoice;
use crate::levee::{AccountGrant, AwsCredentials, FsyncPolicy};

/// Kept in [`Config::frontends`], which has private fields.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct LaterOptions {
    /// `levee { account_access }`: the users of the system account that may act in other accounts. Default: none.
    pub account_access: Vec<AccountGrant>,
    /// `levee { default_fsync, require_fsync }`. Default: a stream syncs before each ack unless it has the option, and any
    /// stream may have it. Set them equally on all nodes, because the meta leader decides.
    pub fsync: FsyncPolicy,
    /// Whether the file gives `jetstream { sync_interval }` a duration.
    pub(crate) has_sync_interval: bool,
    pub(crate) jetstream_choice: JetStreamChoice,
    /// `levee { event_gateway { aws_credentials } }`: the renewed AWS credentials that triggers may use. Default: none.
    pub aws_credentials: Vec<AwsCredentials>,
    /// `levee { low_memory_refuses_subjects }`: whether leaders refuse new subjects while the streams' state is near the limit of
    /// the server's memory. Default: no.
    pub low_memory_refuses_subjects: bool,
    /// `levee { require_store_marker }`: whether the server refuses to start without a marker in `store_dir`. Set it if the store
    /// has its own volume. Default: no.
    pub require_store_marker: bool,
    /// `levee { settings_grace_period }`: how long servers may differ in a shared setting before that is a problem. Set it above
    /// one step of a rolling change. Default: none, five minutes.
    pub settings_grace_period: Option<Duration>,
    /// `levee { unencrypted_ports }`: the keys of the ports that lack TLS on purpose, as behind a proxy. Default: none.
    pub unencrypted_ports: Vec<String>,
    /// `jetstream { strict }`: whether API requests with unknown fields are refused. Default: they are. Set it equally on all
    /// nodes, because the leader that handles a request decides.
    pub strictness: Strictness,
}

impl Config {
    /// The options that have no field here.
    #[must_use]
    pub fn later(&self) -> &LaterOptions {
        &self.frontends.later
    }

    pub(crate) fn later_mut(&mut self) -> &mut LaterOptions {
        &mut self.frontends.later
    }
}
