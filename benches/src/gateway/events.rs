//! Requests that carry events. An event's id is its number.

use std::io::Write as _;
use std::ops::Range;
use std::sync::LazyLock;

use super::testbed::BUS_PATH;
use crate::messages::mix;

pub(super) const TYPE: &str = "order.created";
const DATA_BYTES: usize = 1024;
const DATA_START: &[u8] = b"{\"note\":\"";
const DATA_END: &[u8] = b"\"}";

/// Random letters and digits, so that compression gains little.
static TEXT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let alphabet = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    (0..4 << 20).map(|n| alphabet[mix(n) as usize % alphabet.len()]).collect()
});

/// Builds requests in buffers that it reuses.
pub(super) struct Requests {
    text: &'static [u8],
    body: Vec<u8>,
    request: Vec<u8>,
}

impl Requests {
    pub(super) fn new() -> Self {
        Self { text: &TEXT, body: Vec::new(), request: Vec::new() }
    }

    /// A request in binary mode for one event, and in batch mode for more.
    pub(super) fn post(&mut self, ids: Range<u64>) -> std::io::Result<&[u8]> {
        self.body.clear();
        self.request.clear();
        write!(self.request, "POST {BUS_PATH} HTTP/1.1\r\nhost: 127.0.0.1\r\n")?;
        if ids.end - ids.start == 1 {
            self.append_data(ids.start);
            write!(
                self.request,
                "content-type: application/json\r\nce-specversion: 1.0\r\nce-source: /shop\r\nce-type: {TYPE}\r\nce-id: {}\r\n",
                ids.start
            )?;
        } else {
            for id in ids {
                self.body.push(if self.body.is_empty() { b'[' } else { b',' });
                write!(
                    self.body,
                    r#"{{"specversion":"1.0","source":"/shop","type":"{TYPE}","id":"{id}","datacontenttype":"application/json","data":"#
                )?;
                self.append_data(id);
                self.body.push(b'}');
            }
            self.body.push(b']');
            self.request.extend_from_slice(b"content-type: application/cloudevents-batch+json\r\n");
        }
        write!(self.request, "content-length: {}\r\n\r\n", self.body.len())?;
        self.request.extend_from_slice(&self.body);
        Ok(&self.request)
    }

    fn append_data(&mut self, id: u64) {
        let bytes = DATA_BYTES - DATA_START.len() - DATA_END.len();
        let start = mix(id) as usize % (self.text.len() - bytes);
        self.body.extend_from_slice(DATA_START);
        self.body.extend_from_slice(&self.text[start..start + bytes]);
        self.body.extend_from_slice(DATA_END);
    }
}
