//! A connection up to its login: ApiVersions, and SASL with PLAIN or SCRAM. A client that sends anything else logs in without
//! credentials, or with its certificate.

use bytes::Bytes;
use kafka_protocol::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use levee_frontend::client::{Client, Denial};
use levee_kafka_wire::request::{Body, Header, Request};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_runtime::clock;
use tokio::time::timeout_at;

use super::frames::Frames;
use super::scram::{Hash, Scram};
use super::{Closed, Decoded, Reply, decode};
use crate::Settings;
use crate::error::Code;

const MECHANISMS: [(&str, Option<Hash>); 3] =
    [("PLAIN", None), ("SCRAM-SHA-256", Some(Hash::Sha256)), ("SCRAM-SHA-512", Some(Hash::Sha512))];
/// A client sends one more ApiVersions for each version that it tries.
const EARLY_REQUESTS_MAX: usize = 16;
const CLIENT_ID_CHARS_MAX: usize = 256;

struct Login<'a> {
    client: &'a mut Client<Settings>,
    frames: &'a mut Frames,
    client_id: String,
    /// After SaslHandshake version 0, tokens are bare frames.
    is_bare: bool,
    /// The request that brought the last token.
    awaited: Option<Header>,
}

/// Returns the client's first ordinary request, if that has arrived.
pub(super) async fn run(
    client: &mut Client<Settings>,
    frames: &mut Frames,
) -> Result<Option<Request>, Closed> {
    // A client without SASL takes a broker for up once it has its versions, and returns to its bootstrap servers only when all
    // brokers are down.
    if client.is_refused_before_login() {
        return Err(CloseReason::Kicked.into());
    }
    let timeout = client.connect_timeout();
    let mut login = Login { client, frames, client_id: String::new(), is_bare: false, awaited: None };
    // Clients open connections before they need them, so a silent one is anonymous.
    let first = timeout_at(clock::monotonic() + timeout, login.first_request()).await.unwrap_or(Ok(None))?;
    let rest = async {
        match first {
            Some(Request { header, body: Body::SaslHandshake(request) }) => {
                login.sasl(&header, &request.mechanism).await.map(|()| None)
            }
            first => login.authenticate("", "").await.map(|()| first),
        }
    };
    timeout_at(clock::monotonic() + timeout, rest).await.map_err(|_| CloseReason::AuthenticationTimeout)?
}

impl Login<'_> {
    async fn first_request(&mut self) -> Result<Option<Request>, Closed> {
        for _ in 0..EARLY_REQUESTS_MAX {
            let frame = match self.frames.next(None).await {
                Err(_) if self.frames.has_large_frame() => break,
                frame => frame?,
            };
            let decoded = decode(frame.bytes)?;
            let (Decoded::Request(Request { header, .. }) | Decoded::Answered(header, _)) = &decoded;
            self.client_id = header.client_id.chars().take(CLIENT_ID_CHARS_MAX).collect();
            match decoded {
                Decoded::Request(request) => return Ok(Some(request)),
                Decoded::Answered(_, reply) => reply.send(self.client),
            }
        }
        Ok(None)
    }

    async fn sasl(&mut self, header: &Header, mechanism: &str) -> Result<(), Closed> {
        let offered =
            SaslHandshakeResponse::default().with_mechanisms(MECHANISMS.map(|(name, _)| name.into()).into());
        let Some((_, hash)) = MECHANISMS.into_iter().find(|(name, _)| *name == mechanism) else {
            Reply::new(header, &offered.with_error_code(Code::UnsupportedSaslMechanism.code()))?
                .send(self.client);
            return Err(Closed::because(
                CloseReason::AuthenticationFailure,
                format_args!("unsupported SASL mechanism {mechanism:?}"),
            ));
        };
        Reply::new(header, &offered)?.send(self.client);
        self.is_bare = header.version == 0;
        let outcome = match hash {
            Some(hash) => self.scram(hash).await,
            None => self.plain().await,
        };
        match outcome {
            Ok(last) => self.send_token(last),
            Err(closed) => {
                // Clients give up after this error, and retry after a mere disconnect.
                if let Some(header) =
                    self.awaited.take().filter(|_| closed.reason == CloseReason::AuthenticationFailure)
                {
                    let response = SaslAuthenticateResponse::default()
                        .with_error_code(Code::SaslAuthenticationFailed.code())
                        .with_error_message(Some(
                            "Authentication failed: the server's log has the cause".into(),
                        ));
                    Reply::new(&header, &response)?.send(self.client);
                }
                Err(closed)
            }
        }
    }

    async fn plain(&mut self) -> Result<String, Closed> {
        match self.token().await?.splitn(3, '\0').collect::<Vec<_>>()[..] {
            [acts_as, user, password] if acts_as.is_empty() || acts_as == user => {
                self.authenticate(user, password).await.map(|()| String::new())
            }
            _ => Err(malformed()),
        }
    }

    async fn scram(&mut self, hash: Hash) -> Result<String, Closed> {
        let (salt, nonce) = (rand::random::<[u8; 16]>(), format!("{:032x}", rand::random::<u128>()));
        let scram = Scram::begin(hash, &self.token().await?, &salt, &nonce).ok_or_else(malformed)?;
        self.send_token(scram.challenge.clone())?;
        let (proof, user) = (self.token().await?, &scram.user);
        let password = self.client.password_of(user);
        // An unknown user costs as much as a wrong password.
        let cause = match (scram.finish(&proof, password.as_deref().unwrap_or_default()), password) {
            (Some(last), Some(password)) => return self.authenticate(user, &password).await.map(|()| last),
            (None, Some(_)) => "wrong password",
            (_, None) => "SCRAM needs a configured user whose password is not hashed",
        };
        Err(Closed::because(
            CloseReason::AuthenticationFailure,
            format_args!("authentication error - User {user:?}: {cause}"),
        ))
    }

    async fn token(&mut self) -> Result<String, Closed> {
        let mut token = self.frames.next(None).await?.bytes;
        if !self.is_bare {
            let Decoded::Request(Request { header, body: Body::SaslAuthenticate(request) }) = decode(token)?
            else {
                return Err(malformed());
            };
            (self.awaited, token) = (Some(header), request.auth_bytes);
        }
        String::from_utf8(token.into()).map_err(|_| malformed())
    }

    fn send_token(&mut self, token: String) -> Result<(), Closed> {
        if let Some(header) = self.awaited.take() {
            let response = SaslAuthenticateResponse::default()
                .with_error_message(None)
                .with_auth_bytes(Bytes::from(token));
            Reply::new(&header, &response)?.send(self.client);
        } else {
            self.client.send(
                &mut [&(token.len() as u32).to_be_bytes(), token.as_bytes()].concat(),
                TrafficCount::default(),
            );
        }
        Ok(())
    }

    async fn authenticate(&mut self, user: &str, password: &str) -> Result<(), Closed> {
        let outcome = self.client.authenticate(&self.client_id, user, password).await;
        Ok(outcome.map_err(|denial| match denial {
            Denial::Unauthorized => CloseReason::AuthenticationFailure,
            Denial::AccountFull if self.client.site_refusal().is_some() => CloseReason::Kicked,
            Denial::AccountFull => CloseReason::MaximumAccountConnectionsExceeded,
        })?)
    }
}

fn malformed() -> Closed {
    Closed::because(
        CloseReason::AuthenticationFailure,
        "a SASL message is malformed, or asks to act as another user",
    )
}
