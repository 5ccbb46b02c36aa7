//! Typed RPCs between nodes.
//!
//! The module that handles an RPC defines it by implementing [`Rpc`], and registers its handler. Encodings are part of
//! the wire protocol and differ between kinds, so each request and response type states its own through [`Body`]. New
//! kinds should use [`Proto`], which allows fields to be added.

use std::fmt::Display;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::FutureExt;
use levee_protocol::ids::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::calls::Call;
use crate::{CallError, Peers};

/// The encoding of `true`.
pub const YES: &[u8] = b"yes";
/// The encoding of `false`.
pub const NO: &[u8] = b"no";

/// One kind of RPC, implemented by a unit struct.
pub trait Rpc: Send + 'static {
    /// The kind, whose number is sent on the wire.
    const CALL: Call;
    /// The response to a request that does not decode. The handler is not called then.
    const IF_MALFORMED: &'static [u8] = b"";
    /// The caller's message.
    type Request: Body;
    /// The handler's message.
    type Response: Body;
}

/// A request or response with its wire encoding.
pub trait Body: Sized + Send + 'static {
    /// Encodes the body.
    fn into_wire(self) -> Bytes;
    /// Decodes a body that a peer sent.
    fn from_wire(bytes: Bytes) -> Result<Self, Malformed>;
}

/// The reason why a body does not decode.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(String);

impl Malformed {
    /// Wraps a decoder's error.
    pub fn because(reason: impl Display) -> Self {
        Self(reason.to_string())
    }
}

impl Peers {
    /// Calls a node's handler for an RPC and waits for the response. For this node, the handler is called directly.
    pub async fn call<R: Rpc>(
        &self,
        node: NodeId,
        _rpc: R,
        request: R::Request,
        timeout: Duration,
    ) -> Result<R::Response, CallError> {
        let response = self.call_raw(node, R::CALL as u8, request.into_wire(), timeout).await?;
        R::Response::from_wire(response).map_err(CallError::Malformed)
    }

    /// Registers the handler for an RPC. It receives the caller's id, and its future runs on its own task.
    pub fn on_call<R: Rpc, F>(
        &self,
        _rpc: R,
        handler: impl Fn(NodeId, R::Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = R::Response> + Send + 'static,
    {
        self.on_decoded_call::<R, F>(move |from, request| Some(handler(from, request)));
    }

    /// Like [`Self::on_call`], for a handler that needs `owner` but must not keep it alive. Once `owner` is dropped,
    /// responses are empty.
    pub fn serve<R: Rpc, T, F>(&self, _rpc: R, owner: &Arc<T>, handler: fn(Arc<T>, R::Request) -> F)
    where
        T: Send + Sync + 'static,
        F: Future<Output = R::Response> + Send + 'static,
    {
        let owner = Arc::downgrade(owner);
        self.on_decoded_call::<R, F>(move |_, request| Some(handler(owner.upgrade()?, request)));
    }

    fn on_decoded_call<R: Rpc, F>(
        &self,
        handler: impl Fn(NodeId, R::Request) -> Option<F> + Send + Sync + 'static,
    ) where
        F: Future<Output = R::Response> + Send + 'static,
    {
        self.on_call_raw(
            R::CALL as u8,
            Arc::new(move |from, request| {
                match R::Request::from_wire(request).map(|request| handler(from, request)) {
                    Ok(Some(response)) => response.map(Body::into_wire).boxed(),
                    Ok(None) => ready(Bytes::new()).boxed(),
                    Err(_) => ready(Bytes::from_static(R::IF_MALFORMED)).boxed(),
                }
            }),
        );
    }
}

/// A protobuf body.
#[derive(Debug)]
pub struct Proto<T>(pub T);

impl<T: prost::Message + Default + 'static> Body for Proto<T> {
    fn into_wire(self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        T::decode(bytes).map(Self).map_err(Malformed::because)
    }
}

/// A JSON body.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<T: Serialize + DeserializeOwned + Send + 'static> Body for Json<T> {
    fn into_wire(self) -> Bytes {
        serde_json::to_vec(&self.0).expect("plain data encodes").into()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        serde_json::from_slice(&bytes).map(Self).map_err(Malformed::because)
    }
}

/// Empty. Any content is ignored.
impl Body for () {
    fn into_wire(self) -> Bytes {
        Bytes::new()
    }

    fn from_wire(_: Bytes) -> Result<Self, Malformed> {
        Ok(())
    }
}

/// [`YES`] or [`NO`]. Anything else decodes as false.
impl Body for bool {
    fn into_wire(self) -> Bytes {
        Bytes::from_static(if self { YES } else { NO })
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(bytes == YES)
    }
}

/// Opaque bytes.
impl Body for Bytes {
    fn into_wire(self) -> Bytes {
        self
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(bytes)
    }
}

/// UTF-8 without a length.
impl Body for String {
    fn into_wire(self) -> Bytes {
        self.into()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Self::from_utf8(bytes.into()).map_err(Malformed::because)
    }
}

/// `None` is empty. A value whose own encoding is empty therefore arrives as `None`.
impl<T: Body> Body for Option<T> {
    fn into_wire(self) -> Bytes {
        self.map(T::into_wire).unwrap_or_default()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        (!bytes.is_empty()).then(|| T::from_wire(bytes)).transpose()
    }
}

/// Encodes two little-endian numbers, for a hand-packed [`Body`].
pub fn pack_pair(first: u64, second: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(16);
    bytes.put_u64_le(first);
    bytes.put_u64_le(second);
    bytes.freeze()
}

/// The inverse of [`pack_pair`].
pub fn unpack_pair(mut bytes: Bytes) -> Result<(u64, u64), Malformed> {
    if bytes.len() != 16 {
        return Err(Malformed::because("expected 16 bytes"));
    }
    Ok((bytes.get_u64_le(), bytes.get_u64_le()))
}

/// Asserts that `body` and `wire` convert into each other.
#[cfg(any(test, feature = "testing"))]
#[track_caller]
pub fn assert_encoding<T: Body + Clone + PartialEq + std::fmt::Debug>(body: T, wire: &'static [u8]) {
    assert_eq!(body.clone().into_wire(), wire);
    assert_eq!(T::from_wire(Bytes::from_static(wire)), Ok(body));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_pinned() {
        assert_encoding((), b"");
        assert_encoding(true, b"yes");
        assert_encoding(false, b"no");
        assert_encoding(Some(true), b"yes");
        assert_encoding(None::<bool>, b"");
        assert_encoding("uid".to_owned(), b"uid");
        assert_eq!(Proto(2_u32).into_wire(), &b"\x08\x02"[..]);
        assert_eq!(Json([1, 2]).into_wire(), "[1,2]");
    }

    #[test]
    fn an_empty_response_is_not_a_yes() {
        assert_eq!(bool::from_wire(Bytes::new()), Ok(false));
    }

    #[test]
    fn a_pair_of_another_length_is_malformed() {
        assert!(unpack_pair(vec![0; 15].into()).is_err());
        assert!(unpack_pair(vec![0; 17].into()).is_err());
    }
}
