//! Compresses a response if its request has `Accept-Encoding`.

use std::io::{self, Write as _};

use levee_protocol::wire::{HeaderBlock, HeaderBuilder};

/// The header block and payload of a response. It stays uncompressed if the request accepts no known encoding.
pub(super) fn encode(request_header: &[u8], body: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let accepted = HeaderBlock(request_header).get_str("Accept-Encoding").unwrap_or_default().to_lowercase();
    let (name, compressed) = if accepted.contains("snappy") || accepted.contains("s2") {
        ("snappy", snappy(&body))
    } else if accepted.contains("gzip") {
        ("gzip", gzip(&body))
    } else {
        return (Vec::new(), body);
    };
    let mut header = HeaderBuilder::new();
    header.push("Content-Encoding", name);
    compressed.map_or((Vec::new(), body), |compressed| (header.finish(), compressed))
}

fn snappy(body: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(body)?;
    encoder.into_inner().map_err(snap::write::IntoInnerError::into_error)
}

fn gzip(body: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(body)?;
    encoder.finish()
}
