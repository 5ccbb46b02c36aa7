//! Passes the credentials of a CONNECT to the port's authenticator.

use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_auth::{ClientDetails, ConnectionType, Credentials, Identity, QuickCheck, Rejection, TlsDetails};
use levee_protocol::wire::ConnectOptions;
use levee_router::closing::CloseReason;
use levee_runtime::clock;

use crate::nats::registry::until_first_ping;
use crate::nats::{ListenerConfig, SessionHandle};

/// The user as which a client authenticated, and the listener settings at that time.
pub(super) struct PreviousAuth<'a> {
    pub(super) before: &'a ListenerConfig,
    pub(super) user: &'a str,
}

/// Verifies the credentials of a CONNECT. Hashes are checked on a blocking thread, with limited concurrency, and not for
/// a client that was closed while it waited. The check is skipped for a `known` client whose secret is unchanged, and
/// for any secret that was verified before. An already admitted client keeps receiving messages meanwhile, so it is
/// closed if it gets no permit within the authentication timeout.
pub(super) async fn identify(
    listener: &ListenerConfig,
    known: Option<PreviousAuth<'_>>,
    options: &ConnectOptions,
    handle: &SessionHandle,
) -> Result<Identity, Rejection> {
    let authenticator = &listener.authenticator;
    let given = credentials(options, handle);
    if authenticator.config().is_external() {
        // Boxed, because it would enlarge every session's future.
        return without_pings(
            listener,
            handle,
            Box::pin(authenticator.authenticate(given, handle.certificate())),
        )
        .await;
    }
    let identity = identify_configured(listener, known, given, handle).await?;
    authenticator.require_proof(identity, given, handle.certificate())
}

async fn identify_configured(
    listener: &ListenerConfig,
    known: Option<PreviousAuth<'_>>,
    given: Credentials<'_>,
    handle: &SessionHandle,
) -> Result<Identity, Rejection> {
    let authenticator = &listener.authenticator;
    let given = authenticator.with_cert_user(given, handle.certificate()).ok_or(Rejection::Credentials)?;
    if let QuickCheck::Decided(outcome) = authenticator.check_quickly(given) {
        return outcome;
    }
    let is_admitted = known.is_some() || !handle.subscriber.subscriptions.lock().is_empty();
    if let Some(PreviousAuth { before, user }) = known
        && let Some(identity) = authenticator.check_unchanged(&before.authenticator, user, given)
    {
        return Ok(identity);
    }
    let timeout = if is_admitted { listener.auth_timeout } else { Duration::MAX };
    let check = async {
        let Ok(permit) = tokio::time::timeout(timeout, authenticator.hashing_permit()).await else {
            // The secret may be right, and a client that receives a violation may not reconnect.
            handle.outbound.end(CloseReason::AuthenticationTimeout, &[]);
            return None;
        };
        if handle.outbound.ended().is_some() {
            return None;
        }
        authenticator.check_hash(given, permit).await
    };
    without_pings(listener, handle, check).await.ok_or(Rejection::Credentials)
}

/// Awaits a slow check. A client that awaits the response to its CONNECT would mistake a PING for it.
pub(super) async fn without_pings<T>(
    listener: &ListenerConfig,
    handle: &SessionHandle,
    check: impl Future<Output = T>,
) -> T {
    handle.liveness.next_ping.store(u64::MAX, Ordering::Relaxed);
    let outcome = check.await;
    handle.liveness.next_ping.store(clock::ticks() + until_first_ping(listener), Ordering::Relaxed);
    outcome
}

pub(super) fn credentials<'a>(options: &'a ConnectOptions, handle: &'a SessionHandle) -> Credentials<'a> {
    let websocket = handle.websocket();
    let client = ClientDetails {
        connection: if websocket.is_some() { ConnectionType::WebSocket } else { ConnectionType::Standard },
        address: Some(handle.remote.ip().to_canonical()),
        id: handle.cid,
        name: &options.name,
        lang: &options.lang,
        version: &options.version,
        protocol: options.protocol,
        tls: handle.encryption().map(|tls| TlsDetails {
            version: tls.version,
            cipher_suite: &tls.cipher_suite,
            certificates: &tls.certificates,
        }),
        ..ClientDetails::default()
    };
    let given = Credentials {
        user: &options.user,
        password: &options.pass,
        token: &options.auth_token,
        nkey: &options.nkey,
        jwt: &options.jwt,
        signature: &options.signature,
        nonce: handle.nonce.get().map_or("", String::as_str),
        client,
    };
    websocket.map_or(given, |websocket| websocket.cookies.complete(given))
}
