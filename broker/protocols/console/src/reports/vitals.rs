//! What a server's process uses, and when its certificates expire.

use std::collections::BTreeSet;

use levee_auth::keyring;
use levee_monitor::http::{processor_seconds, resident_bytes};
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Vitals {
    /// Since the start.
    cpu_seconds: Option<f64>,
    cores: Option<usize>,
    memory_bytes: Option<u64>,
    /// The first to expire comes first.
    certificates: Vec<Certificate>,
}

#[derive(Deserialize, Serialize)]
struct Certificate {
    file: String,
    expires: Timestamp,
}

impl Vitals {
    pub(super) fn read() -> Self {
        // Several ports may use one file.
        let expiries = BTreeSet::from_iter(keyring::expiries().into_iter().map(|(file, time)| (time, file)));
        let certificates = expiries.into_iter().map(|(expires, file)| Certificate { file, expires });
        Self {
            cpu_seconds: processor_seconds(),
            cores: std::thread::available_parallelism().ok().map(usize::from),
            memory_bytes: resident_bytes(),
            certificates: certificates.collect(),
        }
    }
}
