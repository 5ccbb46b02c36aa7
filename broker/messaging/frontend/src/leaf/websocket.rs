//! Upgrades a connection to a hub's WebSocket port.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Buf as _;
use levee_config::LeafUrl;
use levee_runtime::net::tcp;

use crate::server_link::connection::Connection;
use crate::server_link::decode::Dialect;
use crate::server_link::error::HandshakeError;
use crate::websocket::accept_key;

const HEADERS_MAX: usize = 100;

/// Sends the upgrade request and checks the response. No extension is offered.
pub(super) async fn upgrade(mut connection: Connection, url: &LeafUrl) -> Result<Connection, HandshakeError> {
    let key = BASE64.encode(rand::random::<[u8; 16]>());
    let request = format!(
        "GET {}/leafnode HTTP/1.1\r\nHost: {}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\r\n",
        url.path, url.address
    );
    connection.send(request.as_bytes()).await?;
    let len = loop {
        connection.fill().await?;
        if let Some(len) = check_response(&connection.buf, &key)? {
            break len;
        }
    };
    // The hub's first frame may have arrived with the response.
    connection.buf.advance(len);
    let Connection { reader, writer, buf, address, .. } = connection;
    Ok(Connection::new(tcp::websocket_to_server(reader, writer, buf), address, Dialect::Leaf))
}

/// The length of a complete response that accepts `key`.
fn check_response(received: &[u8], key: &str) -> Result<Option<usize>, HandshakeError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(received).map_err(HandshakeError::NotWebSocket)?;
    let httparse::Status::Complete(len) = parsed else { return Ok(None) };
    if response.code != Some(101) {
        return Err(HandshakeError::UpgradeRefused(response.code.unwrap_or_default()));
    }
    let accepted =
        response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("Sec-WebSocket-Accept"));
    if accepted.is_none_or(|header| header.value != accept_key(key).as_bytes()) {
        return Err(HandshakeError::UpgradeKey);
    }
    Ok(Some(len))
}
