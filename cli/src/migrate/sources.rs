//! How far a stream on the source has got with the streams that it sources.
//!
//! The `Nats-Stream-Source` headers of the copied messages cannot tell the target: the stream may have removed those messages, and
//! the headers identify the origin as nats-server does.

use levee_protocol::api::{StreamInfo, StreamSource, StreamSourceInfo, SubjectTransform, call};
use levee_protocol::feed::SourcePosition;
use levee_protocol::time::Nanos;

use super::copy::readable_seq;
use super::side::Side;

/// An origin sends a heartbeat every second. After a longer silence, a lag of 0 may be out of date.
const CONTACT_MAX: Nanos = Nanos::from_secs(3);

/// The positions that are known. The source must be idle.
pub(super) async fn positions(source: &Side, info: &StreamInfo) -> anyhow::Result<Vec<SourcePosition>> {
    let names_domain = info.config.sources.iter().any(|origin| origin.site().is_some());
    let domain = if names_domain { source.call(call::account_info()).await?.domain } else { String::new() };
    let mut positions = Vec::new();
    for configured in &info.config.sources {
        let Some(state) = info.sources.iter().find(|state| describes(state, configured)) else { continue };
        let has_caught_up =
            state.lag == 0 && state.error.is_none() && (0..=CONTACT_MAX.0).contains(&state.active);
        // Only nats-server 2.15.1 and later report the sequence.
        let seq = if state.seq == 0 && has_caught_up && configured.is_near(&domain) {
            source.stream_info(&configured.name).await?.as_ref().map_or(0, readable_seq)
        } else {
            state.seq
        };
        positions.extend((seq > 0).then(|| SourcePosition {
            key: configured.key(),
            seq,
            ..SourcePosition::default()
        }));
    }
    Ok(positions)
}

fn describes(state: &StreamSourceInfo, configured: &StreamSource) -> bool {
    let filters = |transforms: &[SubjectTransform]| {
        transforms.iter().map(|transform| transform.src.clone()).collect::<Vec<_>>()
    };
    state.name == configured.name
        && state.external.as_ref().map(|external| &external.api)
            == configured.external.as_ref().map(|external| &external.api)
        && state.filter_subject == configured.filter_subject
        && filters(&state.subject_transforms) == filters(&configured.subject_transforms)
}
